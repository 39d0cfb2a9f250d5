//! What the disk says of itself: the blocks it holds, and that it fails.

use super::Disk;
use crate::durable;
use crate::messages::Out;
use crate::retain::Owner;
use crate::store::Store;
use crate::tier::{NewBlock, Registered};
use protocol::block::SlotId;
use protocol::disk::{DiskBlock, DiskEvent, DiskOp};
use protocol::hash::GRANULE;
use protocol::kv::Blocks;
use protocol::time::{Span, Time};
use std::sync::Arc;

/// A pin is told to the disk again when its end has moved by this much.
const KEEP_STEP: Span = Span::secs(60);

/// What the disk must remember of a block: its pin, legal end and owner. Other claims lapse in minutes.
type Kept = (Option<u64>, Option<Time>, Option<Arc<Owner>>);

impl Store {
    /// The NVMe tier's word.
    pub(crate) fn disk_event(&mut self, now: Time, event: DiskEvent, out: &mut Vec<Out>) {
        match event {
            DiskEvent::Found(blocks) => {
                self.disk.online = self.disk.tier.counts().total() > 0;
                for (slot, block) in blocks {
                    self.found(now, slot, block, out);
                }
            }
            DiskEvent::Written { op, durable } => self.written(now, op, durable, out),
            DiskEvent::Read { op, result } => self.disk_read(op, result, out),
            DiskEvent::Quarantined { reason: _ } => {
                self.counters.nvme_quarantined += 1;
                self.lose_disk(out);
            }
        }
    }

    fn lose_disk(&mut self, out: &mut Vec<Out>) {
        self.disk.online = false;
        self.fail_reads(out);
        self.fail_writes(out);
        self.disk.tier.reset(out);
        self.disk.keep_crossed();
    }

    /// The NVMe tier has ended and answers nothing more. The next has so many slots, and has missed these purges.
    pub(crate) fn replace_disk(&mut self, slots: u32, purged: &[Blocks], out: &mut Vec<Out>) {
        if self.disk.tier.limit() > 0 {
            self.lose_disk(out);
        }
        while let Some(op) = self.disk.crossed.keys().next().copied() {
            self.crossed(op, false, out);
        }
        let mut disk = Disk::new(slots, &self.limits, &self.retention);
        if let Some(state) = self.engines.values().next() {
            disk.tier = disk.tier.of(&state.spec.storage);
        }
        disk.purged.add(purged);
        self.disk = disk;
    }

    /// A block of an earlier life. What cannot be used is forgotten on disk too.
    fn found(&mut self, now: Time, slot: SlotId, block: DiskBlock, out: &mut Vec<Out>) {
        let key = block.key;
        if self.restore(now, slot, block, out).is_some() {
            self.counters.nvme_found += 1;
        } else {
            self.counters.nvme_dropped += 1;
            out.push(Out::Disk(DiskOp::Forget { slot, key }));
        }
    }

    fn restore(
        &mut self,
        now: Time,
        slot: SlotId,
        block: DiskBlock,
        out: &mut Vec<Out>,
    ) -> Option<()> {
        let DiskBlock { key, parent, tokens, signed, claims } = block;
        let state = self.engines.values().find(|state| state.storage == key.storage)?;
        let above = parent.map(|parent| {
            let slot = self.disk.tier.find(&parent)?;
            self.disk.tier.tokens(slot)
        });
        let above = match above {
            None => 0,
            Some(tokens) => tokens?,
        };
        let sound = state.uses_dram && signed.key == key && tokens > above;
        if !sound || !(tokens as usize).is_multiple_of(GRANULE) {
            return None;
        }
        let stamp = durable::from_disk(&claims, now, &self.limits)?;
        let purged = &self.disk.purged;
        if purged.has_owner(stamp.owner.as_deref())
            || purged.prefixes.contains(&key.prefix)
            || purged.producers.contains(&signed.producer)
        {
            return None;
        }
        // It was written without the limit or under a longer one, so it may be too old already.
        let max_age = stamp.owner.as_ref().and_then(|owner| self.retention.max_age(&owner.tenant));
        if max_age.is_some_and(|most| stamp.age.is_none_or(|end| end > now + most + Span::secs(1)))
        {
            return None;
        }
        if self.disk.tier.find(&key).is_some() || self.disk.writing.contains_key(&key) {
            return None;
        }
        self.disk.tier.take_at(slot)?;
        let new = NewBlock { key, parent, tokens, signed: Some(Box::new(signed)), stamp };
        let registered = self.disk.tier.register(slot, new, out);
        self.disk.tier.unlease(slot);
        (registered == Registered::New).then_some(())
    }

    pub(crate) fn kept(&self, slot: SlotId) -> Kept {
        let tier = &self.disk.tier;
        // In steps, so that what the disk was told is never further from the truth than one step.
        (tier.pin(slot).map(|until| until.0 / KEEP_STEP.0), tier.age(slot), tier.owner(slot))
    }

    /// Tells the disk of a block's claims, if what it should remember has changed from `before`.
    pub(crate) fn keep(&self, now: Time, slot: SlotId, before: &Kept, out: &mut Vec<Out>) {
        if self.kept(slot) != *before
            && let Some(block) = self.disk.tier.copy(slot)
        {
            let claims = durable::to_disk(&block.stamp, now);
            out.push(Out::Disk(DiskOp::Keep { slot, key: block.key, claims }));
        }
    }

    /// A session's claims end, wherever they are.
    pub(crate) fn session_final(&mut self, now: Time, owner: &Owner, out: &mut Vec<Out>) {
        for request in self.turns.finish(owner) {
            self.end_prefetch(crate::prefetch::PrefetchId::After(request));
        }
        for state in self.engines.values_mut() {
            state.tier.finish(owner);
        }
        self.dram.finish(owner);
        self.inbound.finish(owner);
        self.disk.stamps().for_each(|(_, stamp)| stamp.end(owner));
        let before: Vec<_> =
            self.disk.tier.of_session(owner).map(|slot| (slot, self.kept(slot))).collect();
        self.disk.tier.finish(owner);
        for (slot, before) in before {
            self.keep(now, slot, &before, out);
        }
    }
}
