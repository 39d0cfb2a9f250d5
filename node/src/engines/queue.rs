//! The admission queue of an engine: the pure queue machine, and those who wait in it.

use crate::clock::Clock;
use parking_lot::{Mutex, MutexGuard};
use protocol::id::RequestId;
use protocol::machine::Machine;
use protocol::time::{Span, Time};
use router::admission::{self, Arrival, In};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::mpsc;
use wiring::request::run;

const OVERLOADED: &str =
    "an engine is overloaded and refuses what would wait long; add nodes, or send less";
/// How often that is logged while it lasts.
const WARN_EVERY: Span = Span::secs(60);

/// The queue in front of an engine. The machine has no timers and its steps are short, so it runs
/// under a lock in its callers' tasks.
#[derive(Clone)]
pub(crate) struct Queue(Arc<Mutex<State>>);

struct State {
    machine: admission::Queue,
    clock: Clock,
    warn_at: Time,
    /// Each has at most one admission and one preemption unread.
    attempts: BTreeMap<RequestId, mpsc::UnboundedSender<run::In>>,
}

impl State {
    fn handle(&mut self, input: In) {
        let (mut out, now) = (Vec::new(), self.clock.now());
        self.machine.handle(now, input, &mut out);
        if now >= self.warn_at && self.machine.is_overloaded(now) {
            tracing::warn!("{OVERLOADED}");
            self.warn_at = now + WARN_EVERY;
        }
        for effect in out {
            let (id, input) = run::In::from_queue(effect);
            // A caller that went away drops its ticket, which tells the machine.
            self.attempts.get(&id).map(|attempt| attempt.send(input));
        }
    }
}

/// A place in the queue, then a batch slot, until it is dropped.
pub(crate) struct Ticket(Queue, RequestId);

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.attempts.remove(&self.1);
        state.handle(In::Cancel(self.1));
    }
}

impl Queue {
    pub(crate) fn new(config: admission::Config, clock: Clock) -> Self {
        let (machine, attempts) = (admission::Queue::new(config), BTreeMap::new());
        Self(Arc::new(Mutex::new(State { machine, clock, warn_at: Time::ZERO, attempts })))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Takes a place; the receiver tells what the queue decides.
    pub(crate) fn enter(&self, arrival: Arrival) -> (Ticket, mpsc::UnboundedReceiver<run::In>) {
        let (caller, turn) = mpsc::unbounded_channel();
        let mut state = self.lock();
        state.attempts.insert(arrival.id, caller);
        state.handle(In::Arrive(arrival));
        (Ticket(self.clone(), arrival.id), turn)
    }

    /// An admitted request has come further.
    pub(crate) fn tell(&self, input: In) {
        self.lock().handle(input);
    }

    /// What its operator should know.
    pub(crate) fn warning(&self) -> Option<&'static str> {
        let State { machine, clock, .. } = &*self.lock();
        if machine.is_overloaded(clock.now()) {
            Some(OVERLOADED)
        } else {
            (machine.stats().held > 0).then_some(
                "an engine's conversations evict each other, so uncached ones wait; add nodes, DRAM or NVMe",
            )
        }
    }

    /// What runs and what waits.
    pub(crate) fn stats(&self) -> admission::Stats {
        self.lock().machine.stats()
    }
}

#[cfg(test)]
mod tests;
