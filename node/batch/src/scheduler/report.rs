//! Reports of load, a few per second.

use super::Scheduler;
use crate::{Compute, Out};
use protocol::event::EngineLoad;
use protocol::op::EngineEvent;
use protocol::time::{Span, Time};

/// Shortest time between two reports.
const INTERVAL: Span = Span::millis(100);
/// The prefill rate is told for a prompt of so many tokens.
const RATE_TOKENS: u32 = 2048;

/// The last report.
#[derive(Default)]
pub(super) struct Reporter {
    /// No report before.
    next: Time,
    last: Option<EngineLoad>,
    /// Nothing happened since.
    current: bool,
}

impl Reporter {
    pub(super) fn changed(&mut self) {
        self.current = false;
    }

    /// When the next report is due, if there may be something to tell.
    pub(super) fn due(&self) -> Option<Time> {
        (!self.current).then_some(self.next)
    }
}

impl<C: Compute> Scheduler<C> {
    /// Its load now, as reports tell it.
    pub fn load(&self) -> EngineLoad {
        let sequences = self.running.values().chain(self.waiting.values());
        let uncached = sequences.map(|entry| entry.0.uncached()).sum();
        let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        let costs = self.compute.costs();
        let tokens = f64::from(RATE_TOKENS.min(self.config.prefill_chunk));
        EngineLoad {
            prefill_tokens: count(uncached),
            running: count(self.running.len()),
            waiting: count(self.waiting.len()),
            seats: self.config.max_batch,
            active_blocks: self.slots.active(),
            total_blocks: self.slots.len(),
            prefill_rate: (tokens * 1e3 / (costs.step + costs.token * tokens)).min(1e9) as f32,
            attention_ns: (costs.pair * 1e6) as f32,
            decode_ms: costs.decode as f32,
        }
    }

    /// Tells the load when it changed and the last report is old enough.
    pub(super) fn report(&mut self, now: Time, out: &mut Vec<Out>) {
        if self.reporter.due().is_none_or(|due| now < due) {
            return;
        }
        let load = self.load();
        self.reporter.current = true;
        if self.reporter.last != Some(load) {
            self.reporter.last = Some(load);
            self.reporter.next = now + INTERVAL;
            out.push(Out::Event(EngineEvent::Load(load)));
        }
    }
}
