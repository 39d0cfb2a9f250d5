//! The admission queue of an engine: the pure queue machine, and those who wait in it.

use crate::clock::Clock;
use protocol::id::RequestId;
use protocol::machine::Machine;
use protocol::prompt::Refusal;
use router::admission::{self, Arrival, In, Out};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::oneshot;

type Turn = Result<(), Refusal>;

/// The queue in front of an engine. The machine has no timers and its steps are short, so it runs
/// under a lock in its callers' tasks.
#[derive(Clone)]
pub(crate) struct Queue(Arc<Mutex<State>>);

struct State {
    machine: admission::Queue,
    clock: Clock,
    waiting: BTreeMap<RequestId, oneshot::Sender<Turn>>,
}

impl State {
    fn handle(&mut self, input: In) {
        let mut out = Vec::new();
        self.machine.handle(self.clock.now(), input, &mut out);
        for effect in out {
            let (id, turn) = match effect {
                Out::Admit(id) => (id, Ok(())),
                Out::Refuse(id, refusal) => (id, Err(refusal)),
            };
            // A caller that went away drops its ticket, which tells the machine.
            self.waiting.remove(&id).map(|caller| caller.send(turn));
        }
    }
}

/// A place in the queue, then a batch slot, until it is dropped.
pub(crate) struct Ticket(Queue, RequestId);

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.waiting.remove(&self.1);
        state.handle(In::Cancel(self.1));
    }
}

impl Queue {
    pub(crate) fn new(config: admission::Config, clock: Clock) -> Self {
        let (machine, waiting) = (admission::Queue::new(config), BTreeMap::new());
        Self(Arc::new(Mutex::new(State { machine, clock, waiting })))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a place; the receiver tells when it is its turn.
    pub(crate) fn enter(&self, arrival: Arrival) -> (Ticket, oneshot::Receiver<Turn>) {
        let (caller, turn) = oneshot::channel();
        let mut state = self.lock();
        state.waiting.insert(arrival.id, caller);
        state.handle(In::Arrive(arrival));
        (Ticket(self.clone(), arrival.id), turn)
    }

    /// An admitted request has its first token.
    pub(crate) fn started(&self, id: RequestId) {
        self.lock().handle(In::Started(id));
    }

    /// What runs and what waits.
    pub(crate) fn stats(&self) -> admission::Stats {
        self.lock().machine.stats()
    }
}

#[cfg(test)]
mod tests;
