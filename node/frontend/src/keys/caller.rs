//! What the holder of a key may do: its models, its priorities and its quotas.

use crate::cluster::ServedModel;
use crate::error::{ApiError, Kind};
use governor::clock::{Clock, DefaultClock};
use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use protocol::id::TenantId;
use protocol::site::Home;
use protocol::tenant::Amounts;
use std::num::NonZeroU32;
use std::sync::Arc;

/// The highest priorities that a tenant's hints can ask for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Ceiling {
    pub(crate) priority: i32,
    pub(crate) strict: u32,
}

impl Default for Ceiling {
    fn default() -> Self {
        Self { priority: i32::MAX, strict: u32::MAX }
    }
}

/// The key file's limit of prompt tokens per minute, which each node counts alone.
#[derive(Debug)]
pub(crate) struct PromptLimit {
    pub(super) tokens: NonZeroU32,
    limiter: DefaultDirectRateLimiter,
}

impl PromptLimit {
    pub(super) fn new(tokens: NonZeroU32) -> Self {
        Self { tokens, limiter: RateLimiter::direct(Quota::per_minute(tokens)) }
    }
}

/// Who sends a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Caller {
    pub(crate) id: TenantId,
    /// The id of its key; empty without one.
    pub(crate) key: String,
    /// The models that it may use; empty for all.
    pub(crate) models: Vec<String>,
    /// Of requests that name none.
    pub(crate) priority: i32,
    pub(crate) ceiling: Ceiling,
    /// This node's site, if it is bound to sites.
    pub(crate) home: Option<Home>,
    /// For the whole cluster.
    pub(crate) quotas: Amounts<Option<u64>>,
    pub(crate) limit: Option<Arc<PromptLimit>>,
}

impl Caller {
    /// Those of `models` that it may use. The others do not exist for it.
    pub(crate) fn visible(&self, models: Arc<[ServedModel]>) -> Arc<[ServedModel]> {
        if self.models.is_empty() {
            return models;
        }
        let allowed = |it: &&ServedModel| {
            it.aliases.iter().chain([&it.name]).any(|name| self.models.contains(name))
        };
        models.iter().filter(allowed).cloned().collect()
    }

    /// Takes a prompt's tokens out of the key file's limit. A larger prompt counts as a whole minute.
    pub(crate) fn charge(&self, tokens: u32) -> Result<(), ApiError> {
        let Some(PromptLimit { tokens: most, limiter }) = self.limit.as_deref() else {
            return Ok(());
        };
        let Some(tokens) = NonZeroU32::new(tokens.min(most.get())) else { return Ok(()) };
        let Ok(Err(not_until)) = limiter.check_n(tokens) else { return Ok(()) };
        let seconds =
            not_until.wait_time_from(DefaultClock::default().now()).as_secs().saturating_add(1);
        let message = format!(
            "the limit of {most} prompt tokens per minute is reached; try again in {seconds} s"
        );
        Err(ApiError { retry_after: Some(seconds), ..ApiError::new(Kind::RateLimited, message) })
    }
}
