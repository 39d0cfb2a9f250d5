//! A planned stop: take no new work, let streams move or finish, hand over the records, say goodbye.
//!
//! Entry nodes move their streams by themselves when gossip says that this node drains, and only if
//! they have another place. The other streams run on here.

use crate::Input;
use protocol::time::{Span, Time};

#[cfg(test)]
mod tests;

/// Polling interval for the remaining work.
const POLL: Span = Span::millis(20);
/// A node stops when it has been idle for so long. In that time moved streams fetch its blocks, and
/// requests arrive that were on their way.
const QUIET: Span = Span::millis(500);
/// Longest wait for other owners to take the replicated records.
const HAND_OVER_WITHIN: Span = Span::secs(3);
/// Time for the goodbye to be sent.
const GOODBYE: Span = Span::millis(300);

/// What a node still has to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Work {
    /// Attempts that run on its engines or wait for them.
    pub attempts: u64,
    /// Open requests that entered here before the drain.
    pub earlier: u64,
    /// Open requests that entered here during it.
    pub later: u64,
    /// Bytes that peers are reading.
    pub owed_bytes: u64,
}

/// Effects of a [`Drain`].
#[derive(Debug)]
pub enum Out {
    /// Accept no more HTTP connections.
    CloseListener,
    /// Close idle connections: a request that came later might not end in time.
    CloseIdle,
    /// The wait has ended with so many requests unfinished.
    Unfinished(u64),
    /// An input for a machine of this node.
    Send(Box<Input>),
    /// Other owners have not taken all replicated records in time.
    NotHandedOver,
    /// End the process.
    Stop,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// Load balancers get time to see `/health` fail. New requests are forwarded meanwhile.
    Listening,
    /// The listener is closed. There was work at this time last.
    Finishing(Time),
    HandingOver,
    Goodbye,
}

/// A node that is stopping.
#[derive(Debug)]
pub struct Drain {
    began: Time,
    /// Longest wait for requests.
    within: Span,
    for_good: bool,
    idle_closed: bool,
    phase: Phase,
    deadline: Time,
}

impl Drain {
    /// Begins to wait for requests, for at most `within`.
    pub fn new(now: Time, within: Span) -> Self {
        let phase = Phase::Listening;
        Self { began: now, within, for_good: false, idle_closed: false, phase, deadline: now }
    }

    /// The node leaves the cluster for good, so the others will not look for it.
    pub fn withdraw(&mut self) {
        self.for_good = true;
    }

    /// Waits for no more requests.
    pub fn hurry(&mut self) {
        self.within = Span::ZERO;
    }

    /// Other owners have all replicated records.
    pub fn handed_over(&mut self, now: Time, out: &mut Vec<Out>) {
        if self.phase != Phase::HandingOver {
            return;
        }
        if self.for_good {
            out.push(Out::Send(Input::Gossip(gossip::In::Withdraw).into()));
        }
        out.push(Out::Send(Input::Gossip(gossip::In::Leave).into()));
        (self.phase, self.deadline) = (Phase::Goodbye, now + GOODBYE);
    }

    /// When to call [`Self::tick`].
    pub fn deadline(&self) -> Time {
        self.deadline
    }

    /// Goes on, if the deadline has come.
    pub fn tick(&mut self, now: Time, work: Work, out: &mut Vec<Out>) {
        if now < self.deadline {
            return;
        }
        self.deadline = now + POLL;
        let passed = now.since(self.began);
        let over = passed >= self.within;
        match self.phase {
            Phase::Listening => {
                let relays = work.earlier > 0 && passed.0 < self.within.0 / 4;
                if over || work.attempts == 0 && !relays {
                    // A proxy tries another node when its connection is refused, but not after an error response.
                    out.push(Out::CloseListener);
                    self.phase = Phase::Finishing(now);
                }
            }
            Phase::Finishing(busy) => {
                if passed.0 >= self.within.0 / 2 && !std::mem::replace(&mut self.idle_closed, true)
                {
                    out.push(Out::CloseIdle);
                }
                let busy = if work == Work::default() { busy } else { now };
                self.phase = Phase::Finishing(busy);
                if over || now.since(busy) >= QUIET {
                    let left = work.attempts.max(work.earlier);
                    out.extend((left > 0).then_some(Out::Unfinished(left)));
                    out.push(Out::Send(Input::State(state::In::Leave).into()));
                    (self.phase, self.deadline) = (Phase::HandingOver, now + HAND_OVER_WITHIN);
                }
            }
            Phase::HandingOver => {
                out.push(Out::NotHandedOver);
                self.handed_over(now, out);
            }
            Phase::Goodbye => out.push(Out::Stop),
        }
    }
}
