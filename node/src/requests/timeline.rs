//! Notes a request's attempts in its record.

use frontend::{Attempt, SharedRecord};
use protocol::id::NodeId;
use protocol::prompt::{Cause, StreamItem};
use protocol::wire::serve::ServeAnswer;
use std::time::Duration;

/// Later attempts of a request are not noted.
const ATTEMPTS_MAX: usize = 64;
/// Nor are more sources of one attempt.
const FETCHES_MAX: usize = 16;

#[derive(Default)]
pub(super) struct Timeline {
    record: SharedRecord,
    /// The positions of its last attempt that answers and of its last prefill.
    last: [Option<usize>; 2],
}

impl Timeline {
    pub(super) fn new(record: SharedRecord) -> Self {
        Self { record, last: [None; 2] }
    }

    fn change(&self, is_prefill: bool, change: impl FnOnce(&mut Attempt, Duration)) {
        let Some(at) = self.last[usize::from(is_prefill)] else { return };
        self.record.with(|it| change(&mut it.attempts[at], it.arrived.elapsed()));
    }

    pub(super) fn open(&mut self, node: NodeId, is_prefill: bool) {
        self.close(is_prefill, None);
        let open = |record: &mut frontend::Record| {
            let (at, opened) = (
                Some(record.attempts.len()).filter(|it| *it < ATTEMPTS_MAX)?,
                record.arrived.elapsed(),
            );
            record.attempts.push(Attempt {
                node,
                is_prefill,
                opened,
                started: None,
                fetches: Vec::new(),
                closed: None,
                cause: None,
            });
            Some(at)
        };
        self.last[usize::from(is_prefill)] = self.record.with(open).flatten();
    }

    pub(super) fn close(&self, is_prefill: bool, cause: Option<Cause>) {
        self.change(is_prefill, |it, now| {
            (it.closed, it.cause) = (it.closed.or(Some(now)), it.cause.or(cause));
        });
    }

    /// Takes an answer of the attempt that answers.
    pub(super) fn note(&self, answer: &ServeAnswer) {
        match answer {
            ServeAnswer::Item(StreamItem::Started(started)) => {
                self.change(false, |it, now| {
                    it.started = Some((now, Duration::from_nanos(started.queued.0)));
                });
            }
            ServeAnswer::Item(StreamItem::Fetched(fetches)) => {
                self.change(false, |it, _| {
                    it.fetches = fetches.iter().take(FETCHES_MAX).copied().collect();
                });
            }
            _ => {}
        }
    }
}
