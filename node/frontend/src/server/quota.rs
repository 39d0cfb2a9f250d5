//! Tells clients how they stand against their quotas, in the headers of OpenAI and Anthropic.

use super::models::utc;
use crate::error::{ApiError, Kind};
use axum::http::{HeaderMap, HeaderName};
use protocol::tenant::{Amounts, Standing};
use protocol::time::Span;

pub(super) type Standings = Amounts<Option<Standing>>;

const QUOTAS: Amounts<&str> = [
    "requests per minute",
    "computed prompt tokens per minute",
    "generated tokens per minute",
    "requests at once",
];

fn seconds(span: Span) -> u64 {
    span.0.div_ceil(Span::secs(1).0)
}

/// Refuses a request if a quota does, with the longest wait.
pub(super) fn check(standings: &Standings) -> Result<(), ApiError> {
    let refusals = standings.iter().zip(QUOTAS).filter_map(|(standing, what)| {
        standing.and_then(|it| Some((seconds(it.retry_after?).max(1), it.limit, what)))
    });
    let Some((wait, limit, what)) = refusals.max() else { return Ok(()) };
    let message = format!("the tenant's quota of {limit} {what} is reached; try again in {wait} s");
    Err(ApiError { retry_after: Some(wait), ..ApiError::new(Kind::RateLimited, message) })
}

pub(super) fn add_headers(standings: &Standings, now_unix: u64, headers: &mut HeaderMap) {
    let [requests, computed, generated, _] = *standings;
    let tokens = computed.into_iter().chain(generated).min_by_key(|it| it.remaining);
    let mut add = |name: String, value: String| {
        headers.extend(HeaderName::try_from(name).ok().zip(value.try_into().ok()));
    };
    let kinds = [
        ("requests", requests),
        ("tokens", tokens),
        ("input-tokens", computed),
        ("output-tokens", generated),
    ];
    for (kind, standing) in kinds {
        let Some(Standing { limit, remaining, reset, .. }) = standing else { continue };
        add(format!("anthropic-ratelimit-{kind}-limit"), limit.to_string());
        add(format!("anthropic-ratelimit-{kind}-remaining"), remaining.to_string());
        add(format!("anthropic-ratelimit-{kind}-reset"), utc(now_unix + seconds(reset)));
        if matches!(kind, "requests" | "tokens") {
            add(format!("x-ratelimit-limit-{kind}"), limit.to_string());
            add(format!("x-ratelimit-remaining-{kind}"), remaining.to_string());
            add(format!("x-ratelimit-reset-{kind}"), format!("{}s", seconds(reset)));
        }
    }
}
