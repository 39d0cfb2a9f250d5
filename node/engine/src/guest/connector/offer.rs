//! The blocks and checkpoints that one request may load, and what of them is promised.

use super::messages::Match;
use crate::guest::Outbox;
use protocol::checkpoint::{FIRST_PIECE, Offered};
use protocol::op::{ArrivingFrom, Copied, EngineEvent, Grant, GuestEvent, LeaseId, OpId};
use protocol::prompt::PromptSources;
use protocol::time::Time;
use std::collections::BTreeMap;
use std::ops::Range;

/// A block or piece that is in DRAM or on its way there.
struct Block {
    from: ArrivingFrom,
    deadline: Time,
    slot: Option<u32>,
    /// The operation that holds it, unless the grant does.
    op: Option<OpId>,
}

#[derive(Default)]
pub(super) struct Offer {
    blocks: BTreeMap<u32, Block>,
    checkpoints: Vec<Offered>,
}

impl Offer {
    pub(super) fn new(grant: &Grant) -> Self {
        let block = |from, deadline, slot| Block { from, deadline, slot, op: None };
        let here =
            grant.slots.iter().map(|slot| block(ArrivingFrom::Dram, Time::ZERO, Some(slot.slot.0)));
        let coming = grant.arriving.iter().map(|it| (it.index, block(it.from, it.deadline, None)));
        let blocks = (0..).zip(here).chain(coming).collect();
        Self { blocks, checkpoints: grant.checkpoints.offered.clone() }
    }

    /// False if the block is not awaited.
    pub(super) fn arrived(&mut self, index: u32, slot: u32, op: OpId) -> bool {
        let block = self.blocks.get_mut(&index).filter(|block| block.slot.is_none());
        block.map(|block| (block.slot, block.op) = (Some(slot), Some(op))).is_some()
    }

    pub(super) fn missed(&mut self, index: u32) {
        self.blocks.entry(index).and_modify(|block| block.deadline = Time::ZERO);
    }

    pub(super) fn has(&self, index: u32) -> bool {
        self.slot(index).is_some()
    }

    pub(super) fn slot(&self, index: u32) -> Option<u32> {
        self.blocks.get(&index)?.slot
    }

    /// Whether the first block that is not in DRAM may still come.
    pub(super) fn is_fetching(&self, now: Time) -> bool {
        self.blocks.values().find(|it| it.slot.is_none()).is_some_and(|it| now < it.deadline)
    }

    /// From the start of a range on: the slots of those in DRAM, and how many are there or may still come.
    fn run(&self, range: Range<u32>, now: Time) -> (Vec<u32>, u32) {
        let all = range.clone().zip(self.blocks.range(range.start..));
        let alive = all.map_while(|(wanted, (index, block))| {
            (wanted == *index && (block.slot.is_some() || now < block.deadline))
                .then_some(block.slot)
        });
        (alive.clone().map_while(|slot| slot).collect(), alive.count() as u32)
    }

    /// What is certain to load of these blocks, for a model with checkpoints of so many `pieces`.
    pub(super) fn promise(&self, blocks: Range<u32>, pieces: u32, ahead: u32, now: Time) -> Match {
        let (have, (mut slots, mut expected)) = (blocks.start, self.run(blocks, now));
        let mut checkpoint = Vec::new();
        if pieces > 0 {
            let reached = |it: &&Offered| (1..=expected).contains(&it.blocks.saturating_sub(have));
            let mut runs = self.checkpoints.iter().rev().filter(reached).map(|offered| {
                let (slots, alive) = self.run(offered.first..offered.first + pieces, now);
                (alive == pieces).then_some((offered.blocks - have, slots))
            });
            (expected, checkpoint) = runs.find_map(|run| run).unwrap_or_default();
            slots.truncate(expected as usize);
        }
        if slots.len() as u32 == expected && (expected == 0 || checkpoint.len() as u32 == pieces) {
            return Match { slots: Some(slots), checkpoint, ..Match::default() };
        }
        let ahead = slots.get(ahead.saturating_sub(have) as usize..).unwrap_or_default().to_vec();
        Match { ahead, ..Match::default() }
    }

    /// Whether a checkpoint beyond so many blocks was on its way, and so it or a block before it is lost.
    pub(super) fn lost_checkpoint(&self, blocks: u32) -> bool {
        self.checkpoints.last().is_some_and(|offered| offered.blocks > blocks)
    }

    /// Where these blocks of `size` tokens come from.
    pub(super) fn sources(&self, blocks: Range<u32>, size: u32) -> PromptSources {
        let mut sources = PromptSources::default();
        for (_, block) in self.blocks.range(blocks).take_while(|(index, _)| **index < FIRST_PIECE) {
            *match block.from {
                ArrivingFrom::Dram => &mut sources.dram,
                ArrivingFrom::Nvme => &mut sources.nvme,
                ArrivingFrom::Peer(_) => &mut sources.peer,
            } += size;
        }
        sources
    }

    /// Lets go of its slots in DRAM, of which these blocks were `loaded`.
    pub(super) fn give_back(&mut self, lease: LeaseId, loaded: &Range<u32>, outbox: &Outbox) {
        for (index, op) in self.blocks.iter_mut().filter_map(|(at, it)| Some((at, it.op.take()?))) {
            let copied = if loaded.contains(index) { Copied::Used } else { Copied::Unused };
            outbox.tell(EngineEvent::Imported { op, copied });
        }
        outbox.tell(EngineEvent::Guest(GuestEvent::Loaded(lease)));
    }
}
