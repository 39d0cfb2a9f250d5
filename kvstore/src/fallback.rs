//! Blocks that a fetch did not bring. They keep their slots and their deadline, and are read from NVMe or fetched
//! from the request's next source.

use crate::inbound::Source as From;
use crate::messages::Out;
use crate::ops::{Fetch, Wanted};
use crate::store::Store;
use protocol::op::{FetchOp, OpId};
use protocol::plan::Source;
use protocol::time::{Span, Time};
use std::collections::BTreeMap;

/// A source is left for a fallback when it brings no block for this part of the time that remains.
const STALL_DIVISOR: u64 = 3;

/// What a fetch needs to be tried elsewhere.
#[derive(Debug, Clone)]
pub(crate) struct Fallbacks {
    /// The source that is asked, and those after it.
    sources: Vec<Source>,
    block_bytes: u64,
    deadline: Time,
    /// The longest wait for a block and its end, if there is a fallback.
    stall: Option<(Span, Time)>,
    /// A source that was only slow is asked once more when the others have failed.
    stalled_before: bool,
}

impl Fallbacks {
    pub(crate) fn new(sources: Vec<Source>, block_bytes: u64, deadline: Time) -> Self {
        Self { sources, block_bytes, deadline, stall: None, stalled_before: false }
    }

    /// The position of the next source that has the block.
    fn next(&self, block: &Wanted) -> Option<usize> {
        let covers = |source: &Source| source.start < block.end && block.end <= source.end;
        self.sources.iter().skip(1).position(covers).map(|at| at + 1)
    }

    pub(crate) fn progressed(&mut self, now: Time) {
        self.stall = self.stall.map(|(patience, _)| (patience, now + patience));
    }
}

impl Store {
    /// Registers a fetch. Its blocks have their slots.
    pub(crate) fn begin_fetch(&mut self, op: OpId, blocks: Vec<Wanted>, mut fallbacks: Fallbacks) {
        let patience = Span(fallbacks.deadline.since(self.now).0 / STALL_DIVISOR);
        let elsewhere =
            blocks.first().is_some_and(|block| self.is_elsewhere_too(&fallbacks, block));
        fallbacks.stall = elsewhere.then_some((patience, self.now + patience));
        self.counters.fetch_asked += blocks.len() as u64;
        self.ops.fetch(op, Fetch { blocks, cancelled: false, fallbacks });
    }

    fn is_elsewhere_too(&self, fallbacks: &Fallbacks, block: &Wanted) -> bool {
        self.disk.tier.has(&block.key) || fallbacks.next(block).is_some()
    }

    /// Keeps a block that has failed for a fallback, if it has one.
    pub(crate) fn keep_for_fallback(&mut self, id: OpId, index: usize) -> bool {
        let keeps = self.ops.fetches.get(&id).is_some_and(|Fetch { blocks, fallbacks, .. }| {
            blocks.get(index).is_some_and(|block| self.is_elsewhere_too(fallbacks, block))
        });
        let block = self.ops.fetching(id).and_then(|fetch| fetch.blocks.get_mut(index));
        block.into_iter().for_each(|block| block.failed = keeps);
        keeps
    }

    /// Passes on the failed blocks of a fetch that has ended.
    pub(crate) fn fall_back(&mut self, ended: OpId, fetch: Fetch, out: &mut Vec<Out>) {
        let Fetch { blocks, cancelled, fallbacks } = fetch;
        let (deadline, mut groups) = (fallbacks.deadline, BTreeMap::<usize, Vec<Wanted>>::new());
        for block in blocks.into_iter().filter(|block| block.failed) {
            // A purge ends a block on its way at once.
            let end = self.inbound.stamp(&block.key).and_then(|stamp| stamp.age);
            let in_time = !cancelled && self.now < end.map_or(deadline, |end| end.min(deadline));
            if in_time && self.load_instead(&block.key, ended, deadline, out).is_some() {
                self.counters.fetch_fallbacks += 1;
            } else if let Some(source) = fallbacks.next(&block).filter(|_| in_time) {
                groups.entry(source).or_default().push(Wanted { failed: false, ..block });
            } else {
                self.dram.unhold(block.to);
                self.not_arrived(&block.key, ended, out);
            }
        }
        for (source, blocks) in groups {
            let sources = fallbacks.sources.iter().skip(source).cloned().collect();
            self.fetch_instead(ended, blocks, Fallbacks { sources, ..fallbacks.clone() }, out);
        }
    }

    fn fetch_instead(
        &mut self,
        ended: OpId,
        mut wanted: Vec<Wanted>,
        fallbacks: Fallbacks,
        out: &mut Vec<Out>,
    ) {
        let Some(from) = fallbacks.sources.first().map(|source| source.node) else { return };
        let (op, mut blocks) = (self.ops.next(), Vec::new());
        wanted.retain(|block| {
            let slot = self.redirect(&block.key, ended, op, From::Peer(from));
            match slot {
                Some(slot) => blocks.push((block.key, slot)),
                None => self.dram.unhold(block.to),
            }
            slot.is_some()
        });
        if !blocks.is_empty() {
            let Fallbacks { block_bytes, deadline, .. } = fallbacks;
            self.counters.fetch_fallbacks += blocks.len() as u64;
            self.begin_fetch(op, wanted, fallbacks);
            out.push(Out::Fetch(FetchOp { op, from, blocks, block_bytes, deadline }));
        }
    }

    /// When the first fetch counts as stalled.
    pub(crate) fn stall_deadline(&self) -> Option<Time> {
        self.ops.fetches.values().filter_map(|fetch| Some(fetch.fallbacks.stall?.1)).min()
    }

    /// Ends the fetches that have stalled, so that their fallbacks have time left.
    pub(crate) fn end_stalled(&mut self, now: Time, out: &mut Vec<Out>) {
        let is_due = |fetch: &Fetch| fetch.fallbacks.stall.is_some_and(|(_, at)| at <= now);
        let due: Vec<OpId> =
            self.ops.fetches.iter().filter(|(_, it)| is_due(it)).map(|(op, _)| *op).collect();
        for op in due {
            let Some(Fetch { cancelled, fallbacks, .. }) = self.ops.fetching(op) else { continue };
            fallbacks.stall = None;
            if !std::mem::replace(&mut fallbacks.stalled_before, true) {
                fallbacks.sources.extend(fallbacks.sources.first().cloned());
            }
            out.extend((!*cancelled).then_some(Out::CancelFetch(op)));
        }
    }
}
