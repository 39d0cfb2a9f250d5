//! The way into the engine's thread: jobs and operations, taken in order.

#[cfg(test)]
mod tests;

use crate::api::Job;
use protocol::op::{EngineOp, Grant};
use protocol::prompt::Refusal;
use protocol::time::Span;
use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// Jobs that may wait to be taken; beyond it submitters are told to come again.
const JOBS_MAX: usize = 1024;

/// What a submitter is told when too many jobs wait.
const RETRY_AFTER: Span = Span::secs(1);

/// What the thread is asked to do.
pub(crate) enum Command {
    Job(Box<Job<Grant>>),
    Op(EngineOp),
}

/// A queue that never makes its writers wait. Jobs are bounded by [`JOBS_MAX`]; operations by the
/// block manager, which has at most a few under way for each slot and lease.
#[derive(Default)]
pub(crate) struct Inbox {
    state: Mutex<State>,
    filled: Condvar,
}

#[derive(Default)]
struct State {
    commands: VecDeque<Command>,
    /// Jobs among them.
    jobs: usize,
    /// Something happened beside the engine's thread.
    roused: bool,
    /// Set when the engine's owner left, or the engine died.
    closed: bool,
}

impl Inbox {
    fn lock(&self) -> MutexGuard<'_, State> {
        // Nothing here panics while it holds the lock; a poisoned state would still be whole.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a job, or says why not: too many wait, or the engine has gone.
    pub(crate) fn offer(&self, job: Box<Job<Grant>>) -> Result<(), Refusal> {
        if let Some(lora) = &job.controls.lora {
            return Err(Refusal::Failed(format!("it has no LoRA adapter {lora:?}")));
        }
        let mut state = self.lock();
        if state.closed {
            return Err(Refusal::Gone);
        }
        if state.jobs >= JOBS_MAX {
            return Err(Refusal::Busy { retry_after: RETRY_AFTER });
        }
        state.jobs += 1;
        state.commands.push_back(Command::Job(job));
        drop(state);
        self.filled.notify_one();
        Ok(())
    }

    /// Adds an operation; dropped when nobody listens.
    pub(crate) fn perform(&self, op: EngineOp) {
        let mut state = self.lock();
        if !state.closed {
            state.commands.push_back(Command::Op(op));
            drop(state);
            self.filled.notify_one();
        }
    }

    /// Ends a wait: something happened beside the engine's thread.
    pub(crate) fn rouse(&self) {
        self.lock().roused = true;
        self.filled.notify_one();
    }

    /// No more is taken; what lies here stays for [`Self::take`].
    pub(crate) fn close(&self) {
        self.lock().closed = true;
        self.filled.notify_one();
    }

    pub(crate) fn is_open(&self) -> bool {
        !self.lock().closed
    }

    /// How many commands lie here.
    pub(crate) fn count(&self) -> usize {
        self.lock().commands.len()
    }

    /// The oldest command.
    pub(crate) fn take(&self) -> Option<Command> {
        let mut state = self.lock();
        let command = state.commands.pop_front()?;
        state.jobs -= usize::from(matches!(command, Command::Job(_)));
        Some(command)
    }

    /// Waits until something is here or happened, or `until`.
    pub(crate) fn wait(&self, until: Option<Instant>) {
        let mut state = self.lock();
        while state.commands.is_empty() && !state.closed && !state.roused {
            let Some(until) = until else {
                state = self.filled.wait(state).unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return;
            }
            let waited = self.filled.wait_timeout(state, left);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        state.roused = false;
    }
}
