//! When a target sends a placed request back.

use protocol::event::EngineLoad;
use protocol::plan::Estimate;

/// A target bounces a request only when it is this much busier than the chooser believed,
/// in milliseconds of waiting…
const SLACK_MS: f64 = 250.0;
/// … and by this factor.
const FACTOR: f64 = 2.0;

/// Whether the target should bounce a request once, so that it is placed again with fresh load:
/// the prefill work before it takes far longer than the chooser's estimate. Placing again costs a
/// round trip, so small differences are borne.
pub fn should_bounce(estimate: &Estimate, load: &EngineLoad) -> bool {
    let rate = f64::from(load.prefill_rate);
    if rate <= 0.0 {
        return false;
    }
    let wait_ms = f64::from(load.prefill_tokens) / rate * 1e3;
    is_unexpected(estimate, wait_ms)
}

/// The same for the wait for a batch slot behind so many `requests`, which entry nodes misjudge when they place
/// in one instant. Only what exceeds the time to compute the cached tokens elsewhere counts.
pub fn lacks_a_slot(estimate: &Estimate, load: &EngineLoad, requests: u64) -> bool {
    if load.seats == 0 || load.prefill_rate <= 0.0 {
        return false;
    }
    let answers = (requests + 1).saturating_sub(load.seats.into()) as f64 / f64::from(load.seats);
    let cached_ms = f64::from(estimate.local_tokens) / f64::from(load.prefill_rate) * 1e3;
    is_unexpected(estimate, answers * f64::from(estimate.decode_ms) - cached_ms)
}

fn is_unexpected(estimate: &Estimate, wait_ms: f64) -> bool {
    let believed_ms = f64::from(estimate.queue_ms);
    wait_ms > believed_ms * FACTOR && wait_ms > believed_ms + SLACK_MS
}

#[cfg(test)]
mod tests;
