//! What is known of another member's tables.

use crate::messages::Member;
use crate::replica::{Replica, covers};
use protocol::id::Incarnation;
use protocol::tables::Heads;
use protocol::time::Time;

/// What a member has confirmed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Progress {
    Heads(Heads),
    /// With wire version 6: how much of this node's log of purges it has, and how much of its own is known here.
    Purges {
        confirmed: u64,
        heard: u64,
    },
}

#[derive(Debug, Default)]
pub(crate) struct Peer {
    pub(crate) member: Member,
    /// That of an earlier incarnation still counts for receipts.
    pub(crate) confirmed: Option<(Incarnation, Progress)>,
    /// Cached: its present incarnation has all that is stored here.
    pub(crate) has_all: bool,
    /// Its last answer was not all that it has.
    pub(crate) has_more: bool,
    /// From a call until its answer is stored: the incarnation that was called, and the end of the page of purges.
    pub(crate) calling: Option<(Incarnation, u64)>,
    pub(crate) call_at: Time,
    /// Callers of [`crate::In::Share`].
    pub(crate) waiting: Vec<u64>,
}

impl Peer {
    pub(crate) fn progress(&self) -> Option<&Progress> {
        self.confirmed.as_ref().filter(|(of, _)| *of == self.member.incarnation).map(|(_, it)| it)
    }

    pub(crate) fn heads(&self) -> Option<&Heads> {
        if let Progress::Heads(heads) = self.progress()? { Some(heads) } else { None }
    }

    /// Its calls and its answers can overtake each other, so heads never fall within an incarnation.
    pub(crate) fn note(&mut self, incarnation: Incarnation, mut progress: Progress) {
        if incarnation != self.member.incarnation {
            return;
        }
        if let (Progress::Heads(new), Some(old)) = (&mut progress, self.heads()) {
            for (author, number) in old {
                new.entry(*author).and_modify(|it| *it = (*it).max(*number)).or_insert(*number);
            }
        }
        self.confirmed = Some((incarnation, progress));
    }

    pub(crate) fn compare(&mut self, replica: &Replica, own: &Heads) {
        self.has_all = match self.progress() {
            Some(Progress::Heads(heads)) => replica.carries_all() && covers(heads, own),
            Some(Progress::Purges { confirmed, .. }) => *confirmed >= replica.purges.count(),
            None => own.is_empty() && replica.purges.count() == 0,
        };
    }
}
