//! Runs a pure machine inside an actor: passes inputs to it, and wakes it at its deadline.

use crate::clock::Clock;
use protocol::machine::Machine;
use protocol::time::Time;
use ractor::ActorRef;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::AbortHandle;

#[cfg(test)]
mod tests;

/// A message to an actor that runs a machine.
pub(crate) enum Message<In, Call> {
    /// An input of the machine. Mailboxes are unbounded, so one from outside the node carries a permit of a
    /// bounded semaphore, which is given back when the input is handled.
    Input(In, Option<OwnedSemaphorePermit>),
    /// The machine's deadline may have come.
    Tick,
    /// For the actor itself.
    Call(Call),
}

pub(crate) struct Driver<M: Machine> {
    pub(crate) machine: M,
    clock: Clock,
    outbox: Vec<M::Out>,
    timer: Option<(Time, AbortHandle)>,
}

impl<M: Machine<In: Send + 'static>> Driver<M> {
    pub(crate) fn new(machine: M, clock: Clock) -> Self {
        Self { machine, clock, outbox: Vec::new(), timer: None }
    }

    pub(crate) fn input(&mut self, input: M::In) {
        self.machine.handle(self.clock.now(), input, &mut self.outbox);
    }

    /// Calls a method of the machine that has effects.
    pub(crate) fn change<T>(
        &mut self,
        change: impl FnOnce(&mut M, Time, &mut Vec<M::Out>) -> T,
    ) -> T {
        change(&mut self.machine, self.clock.now(), &mut self.outbox)
    }

    /// Handles a message, or returns it if it is a call.
    pub(crate) fn handle<Call>(&mut self, message: Message<M::In, Call>) -> Option<Call> {
        match message {
            Message::Input(input, _permit) => self.input(input),
            Message::Tick => {
                // Every tick sets the next timer, so one that is left running would go on for ever.
                self.timer.take().inspect(|(_, timer)| timer.abort());
                let now = self.clock.now();
                if self.machine.deadline().is_some_and(|deadline| deadline <= now) {
                    self.machine.tick(now, &mut self.outbox);
                }
            }
            Message::Call(call) => return Some(call),
        }
        None
    }

    /// Sets the timer for the machine's deadline, and returns the effects since the last time.
    pub(crate) fn finish<Call: Send + 'static>(
        &mut self,
        me: &ActorRef<Message<M::In, Call>>,
    ) -> std::vec::Drain<'_, M::Out> {
        if let Some(deadline) = self.machine.deadline()
            && self.timer.as_ref().is_none_or(|(at, _)| deadline < *at)
        {
            let timer = me.send_after(self.clock.until(deadline), || Message::Tick);
            self.timer
                .replace((deadline, timer.abort_handle()))
                .inspect(|(_, earlier)| earlier.abort());
        }
        self.outbox.drain(..)
    }
}
