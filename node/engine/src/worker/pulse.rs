//! Signs of life, shared with those who ask for health.

#[cfg(test)]
mod tests;

use crate::api::Health;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Shortest silence that counts as sick.
const SILENCE_MIN: Duration = Duration::from_secs(5);
/// Or so many times what a step may take.
const SILENCE_FACTOR: u32 = 10;

/// The engine's last signs of life.
#[derive(Debug, Default)]
pub(crate) struct Pulse(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Since when it works, and how long that may take.
    busy: Option<(Instant, Duration)>,
    died: Option<String>,
}

impl Pulse {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The thread begins work that may take `step`.
    pub(crate) fn begin(&self, now: Instant, step: Duration) {
        self.lock().busy = Some((now, step));
    }

    /// That work is done.
    pub(crate) fn rest(&self) {
        self.lock().busy = None;
    }

    pub(crate) fn die(&self, reason: String) {
        self.lock().died = Some(reason);
    }

    pub(crate) fn health(&self, now: Instant) -> Health {
        let state = self.lock();
        if let Some(reason) = &state.died {
            return Health::Died { reason: reason.clone() };
        }
        let Some((since, step)) = state.busy else { return Health::Healthy };
        let silence = now.saturating_duration_since(since);
        if silence > SILENCE_MIN.max(step.saturating_mul(SILENCE_FACTOR)) {
            let reason = format!("the engine has work but has completed no step for {silence:.1?}");
            return Health::Sick { reason };
        }
        Health::Healthy
    }
}
