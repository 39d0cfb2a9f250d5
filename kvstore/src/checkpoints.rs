//! [Checkpoints](protocol::checkpoint): from which one a request goes on, which it saves, and which
//! those supersede.

use crate::messages::{Out, Prepare};
use crate::onboard::{Shape, TAIL_TOKENS};
use crate::retain::Wishes;
use crate::store::{EngineState, Store};
use protocol::block::{BlockKey, SlotRef, StorageNamespace};
use protocol::checkpoint::{at_prompt_end, worth};
use protocol::hash::{GRANULE, PrefixHash};
use protocol::id::EngineId;
use protocol::op::{EngineOp, LeaseId};
use protocol::time::Time;
use std::ops::Range;

/// Where a block or a piece of a checkpoint belongs in the tree.
#[derive(Clone, Debug)]
pub(crate) struct Position {
    pub(crate) key: BlockKey,
    pub(crate) parent: Option<BlockKey>,
    /// Index of the block, or of the last one before the checkpoint.
    pub(crate) block: u32,
    /// Grows from parent to child: each piece counts as one hash granule.
    pub(crate) tokens: u32,
    /// It takes the claims on these tokens.
    pub(crate) claimed: Range<u32>,
}

/// Whether a DRAM tier holds a checkpoint beside a block.
fn fits(pieces: u32, dram_slots: u32) -> bool {
    pieces < dram_slots
}

/// Why an engine gains nothing from a DRAM tier of so many slots, if that is so.
pub fn dram_warning(engine: EngineId, storage: &StorageNamespace, slots: u32) -> Option<String> {
    let pieces = storage.checkpoint_pieces();
    let mib = (u64::from(pieces) * storage.block_bytes).div_ceil(1 << 20);
    (!fits(pieces, slots)).then(|| {
        format!(
            "engine {} reuses nothing from DRAM, NVMe or other nodes: one checkpoint of its model takes {mib} MiB, \
             and its DRAM tier has no room for one beside a block; raise dram.mib",
            engine.0
        )
    })
}

impl EngineState {
    pub(crate) fn pieces(&self) -> u32 {
        self.spec.storage.checkpoint_pieces()
    }

    pub(crate) fn block_at(
        &self,
        block: u32,
        name: PrefixHash,
        parent: Option<PrefixHash>,
    ) -> Position {
        let start = block.saturating_mul(self.block_tokens());
        let tokens = start.saturating_add(self.block_tokens());
        let (key, parent) = (self.key(name), parent.map(|name| self.key(name)));
        Position { key, parent, block, tokens, claimed: start..tokens }
    }

    /// The positions of the blocks of a prompt.
    pub(crate) fn blocks_of(&self, names: &[PrefixHash]) -> Vec<Position> {
        let parents = [None].into_iter().chain(names.iter().copied().map(Some));
        let all = (0..).zip(names).zip(parents);
        all.map(|((block, name), parent)| self.block_at(block, *name, parent)).collect()
    }

    /// The positions of the pieces of the checkpoint after so many blocks.
    pub(crate) fn pieces_at(&self, names: &[PrefixHash], blocks: u32) -> Vec<Position> {
        let Some(name) = names.get((blocks as usize).wrapping_sub(1)) else { return Vec::new() };
        let mut last = self.block_at(blocks - 1, *name, None);
        // A pin that ends shortly before it is served by it.
        last.claimed.start = last.claimed.start.saturating_sub(TAIL_TOKENS);
        let piece = |following| {
            last.parent = Some(std::mem::replace(&mut last.key, self.key(name.piece(following))));
            last.tokens = last.tokens.saturating_add(GRANULE as u32);
            last.clone()
        };
        (0..self.pieces()).rev().map(piece).collect()
    }

    /// Blocks before the last checkpoint on a prompt that is `held`; 0 without one.
    pub(crate) fn last_checkpoint(
        &self,
        names: &[PrefixHash],
        held: impl Fn(&BlockKey) -> bool,
    ) -> u32 {
        let last = names.iter().rposition(|name| held(&self.key(name.checkpoint())));
        last.map_or(0, |index| index as u32 + 1)
    }
}

impl Store {
    /// In DRAM, or on its way there.
    pub(crate) fn is_near(&self, key: &BlockKey) -> bool {
        self.dram.has(key) || self.inbound.contains(key)
    }

    /// Limits what a request reuses to its best checkpoint. If that has to come from afar, the nearer
    /// ones are offered too.
    pub(crate) fn choose_checkpoints(&self, prepare: &Prepare, shape: &mut Shape) {
        let state = self.engines.get(&prepare.engine).filter(|state| state.pieces() > 0);
        let Some(state) = state else { return };
        let names = shape.names.get(..shape.usable).unwrap_or_default();
        let own = state.last_checkpoint(names, |key| state.tier.has(key));
        let near = state.last_checkpoint(names, |key| self.is_near(key));
        let stored = state.last_checkpoint(names, |key| self.disk.tier.has(key));
        let planned = prepare.sources.iter().map(|source| source.end / state.block_tokens());
        let planned = planned.filter(|blocks| *blocks as usize <= names.len()).max();
        let mut best = own.max(near);
        shape.offered.extend((near > 0).then_some(near));
        for far in [stored, planned.unwrap_or(0)] {
            if far.saturating_sub(best) >= worth(state.pieces()) {
                shape.offered.push(far);
                best = far;
            }
        }
        shape.usable = best as usize;
    }

    /// Where agents come back to: the ends of the system prompt and tools, of pins and of the prompt,
    /// and where the prompt leaves an earlier one.
    pub(crate) fn marks(&self, prepare: &Prepare, shape: &Shape, wishes: &Wishes) -> Vec<u32> {
        let state = self.engines.get(&prepare.engine).filter(|state| state.pieces() > 0);
        let Some(state) = state.filter(|state| fits(state.pieces(), self.dram.counts().total()))
        else {
            return Vec::new();
        };
        let (size, tail) = (state.block_tokens(), TAIL_TOKENS.div_ceil(state.block_tokens()));
        let end = at_prompt_end(prepare.prompt_tokens, size);
        let pins = prepare.claims.iter().filter(|it| it.claim.ttl.is_some());
        let pins = pins.take(self.limits.claims).map(|it| it.end / size);
        let shared = shape.names.partition_point(|name| self.dram.has(&state.key(*name))) as u32;
        let gain = shared.saturating_sub(shape.usable as u32);
        let fork = (gain > tail && gain >= worth(state.pieces())).then_some(shared);
        let inner = pins.chain(fork).filter(|blocks| blocks.saturating_add(tail) < end);
        let mut marks: Vec<u32> = inner.chain([(wishes.head / size).min(end), end]).collect();
        marks.retain(|blocks| *blocks > 0);
        marks.sort_unstable();
        marks.dedup();
        marks
    }

    /// The marks of a lease that have no checkpoint in DRAM.
    pub(crate) fn wanted_checkpoints(&self, id: LeaseId, shape: &Shape) -> Vec<u32> {
        let Some(lease) = self.leases.get(&id) else { return Vec::new() };
        let Some(state) = self.engines.get(&lease.engine) else { return Vec::new() };
        let lacks = |blocks: &u32| {
            let name = shape.names.get(*blocks as usize - 1);
            name.is_some_and(|name| !self.dram.has(&state.key(name.checkpoint())))
        };
        lease.marks.iter().copied().filter(lacks).collect()
    }

    /// An engine has staged the checkpoint after so many blocks of a sequence.
    pub(crate) fn save_checkpoint(
        &mut self,
        now: Time,
        (engine, id): (EngineId, LeaseId),
        blocks: u32,
        from: &[SlotRef],
        out: &mut Vec<Out>,
    ) {
        let names = self.lease_of(engine, id).map(|lease| lease.names()).unwrap_or_default();
        let Some(state) = self.engines.get(&engine).filter(|state| state.alive) else { return };
        let pieces = state.pieces_at(&names, blocks);
        for (number, from) in from.iter().enumerate() {
            let op = pieces.get(number).and_then(|piece| self.save(now, id, piece, *from, out));
            out.push(Out::Engine(engine, op.unwrap_or(EngineOp::Discard(*from))));
        }
        let Some(last) = pieces.last().filter(|last| self.is_near(&last.key)) else { return };
        let Some(lease) = self.leases.get(&id) else { return };
        // The next turn may drop the answer, so its checkpoint supersedes none.
        if lease.marks.last() == Some(&blocks) {
            let stamp = lease.wishes.stamp(last.claimed.start, last.claimed.end, now, &self.limits);
            let before = names.get(..blocks as usize - 1).unwrap_or_default();
            self.supersede(now, id, before, !stamp.pins().held.is_empty(), out);
        }
    }

    /// Ends a conversation's claims on the checkpoints that its earlier turns saved on these blocks. A
    /// pin ends only if the new checkpoint is `pinned`.
    fn supersede(
        &mut self,
        now: Time,
        id: LeaseId,
        names: &[PrefixHash],
        pinned: bool,
        out: &mut Vec<Out>,
    ) {
        let Some(lease) = self.leases.get(&id) else { return };
        let Some(state) = self.engines.get(&lease.engine) else { return };
        let is_old = |(blocks, name): &(u32, &PrefixHash)| {
            let first = state.key(name.piece(state.pieces() - 1));
            !lease.marks.contains(blocks) && (self.dram.has(&first) || self.disk.tier.has(&first))
        };
        let old = (1..).zip(names).filter(is_old);
        let pieces: Vec<_> = old.flat_map(|(blocks, _)| state.pieces_at(names, blocks)).collect();
        let owner = lease.wishes.owner.clone();
        for Position { key, .. } in pieces {
            self.dram.find(&key).into_iter().for_each(|it| self.dram.give_up(it, &owner, pinned));
            if let Some(slot) = self.disk.tier.find(&key) {
                let before = self.kept(slot);
                self.disk.tier.give_up(slot, &owner, pinned);
                self.keep(now, slot, &before, out);
            }
        }
    }
}
