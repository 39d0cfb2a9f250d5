//! The settings of a tenant for the whole cluster, and what nodes tell each other of its use. Since wire version 7.

use crate::id::{Incarnation, TenantId};
use crate::time::Span;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// Longest name of a tenant in bytes.
pub const NAME_MAX: usize = 64;

/// Why an operator cannot give a tenant this name.
pub fn check_name(name: &str) -> Result<(), String> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if (1..=NAME_MAX).contains(&name.len()) && name.chars().all(plain) {
        return Ok(());
    }
    Err(format!(
        "`{name}` is not a valid tenant name: use 1 to {NAME_MAX} letters, digits, `-`, `_`, `.`"
    ))
}

/// What can be set for a tenant. [`Setting::ALL`] describes each.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
#[allow(missing_docs)]
pub enum Setting {
    Priority,
    MaxPriority,
    MaxStrictPriority,
    Share,
    KvMinPercent,
    KvMaxPercent,
    KvMaxAgeS,
    RequestsPerMinute,
    ComputedTokensPerMinute,
    GeneratedTokensPerMinute,
    Concurrency,
}

/// The settings that a tenant has.
pub type Settings = BTreeMap<Setting, i64>;

/// Shares and guaranteed parts of the cache add up to at most so many percent, so that no tenant starves.
pub const GUARANTEED_MAX: i64 = 90;

const PRIORITY: RangeInclusive<i64> = i32::MIN as i64..=i32::MAX as i64;
const COUNT: RangeInclusive<i64> = 0..=u32::MAX as i64;
const POSITIVE: RangeInclusive<i64> = 1..=u32::MAX as i64;

impl Setting {
    /// Each with its name, its range and what it means.
    #[rustfmt::skip]
    pub const ALL: [(Self, &str, RangeInclusive<i64>, &str); 11] = [
        (Self::Priority, "priority", PRIORITY, "Priority of requests that name none"),
        (Self::MaxPriority, "max_priority", PRIORITY, "Higher priorities are clipped to this"),
        (Self::MaxStrictPriority, "max_strict_priority", COUNT, "Higher strict priorities are clipped to this"),
        (Self::Share, "share", 0..=GUARANTEED_MAX, "Percent of each engine that is guaranteed"),
        (Self::KvMinPercent, "kv_min_percent", 0..=GUARANTEED_MAX, "Up to this percent of a tier, its blocks go last"),
        (Self::KvMaxPercent, "kv_max_percent", 0..=100, "Beyond this percent of a tier, its blocks go first"),
        (Self::KvMaxAgeS, "kv_max_age_s", POSITIVE, "Seconds after which its blocks are removed"),
        (Self::RequestsPerMinute, "requests_per_minute", POSITIVE, "Quota of requests"),
        (Self::ComputedTokensPerMinute, "computed_tokens_per_minute", POSITIVE, "Quota of prompt tokens that no cache has"),
        (Self::GeneratedTokensPerMinute, "generated_tokens_per_minute", POSITIVE, "Quota of generated tokens"),
        (Self::Concurrency, "concurrency", POSITIVE, "Most requests at once"),
    ];

    /// The quotas, in the order of [`Amounts`].
    pub const QUOTAS: [Self; 4] = [
        Self::RequestsPerMinute,
        Self::ComputedTokensPerMinute,
        Self::GeneratedTokensPerMinute,
        Self::Concurrency,
    ];

    /// Its name in JSON.
    pub fn name(self) -> &'static str {
        Self::ALL.iter().find(|it| it.0 == self).map_or("", |it| it.1)
    }
}

/// Requests, computed tokens and generated tokens of the last minute, and running requests.
pub type Amounts<T> = [T; 4];

/// How a tenant stands against one quota.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Standing {
    /// The quota.
    pub limit: u64,
    /// What is left of it.
    pub remaining: u64,
    /// Until all of it is left.
    pub reset: Span,
    /// If it refuses the request: until it would not.
    pub retry_after: Option<Span>,
}

/// What one tenant has used through one node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Used {
    /// Whose.
    pub tenant: TenantId,
    /// Requests that run now.
    pub running: u32,
    /// Requests, computed tokens and generated tokens, each set with the time for which it still counts.
    pub recent: Vec<(Span, [u64; 3])>,
}

/// What a node tells the others of its tenants.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Report {
    /// What an earlier run has used still counts.
    pub incarnation: Incarnation,
    /// A hash of the keys in its key file, if it has one.
    pub key_file: Option<u64>,
    /// Of those with a quota, where it has changed.
    pub used: Vec<Used>,
}
