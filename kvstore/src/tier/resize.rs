//! Changes a tier's size and rules while it is in use.

use super::Tier;
use super::order::Order;
use crate::config::Retention;
use crate::messages::Out;
use protocol::block::SlotId;

impl Tier {
    pub(crate) fn limit(&self) -> u32 {
        self.pool.limit()
    }

    pub(crate) fn capacity(&self) -> u32 {
        self.pool.capacity()
    }

    /// Removes nothing yet. Pins beyond a lower budget stay until they end.
    pub(crate) fn configure(&mut self, slots: u32, rules: &Retention) {
        self.pool.resize(slots);
        self.nodes.resize_with(self.capacity() as usize, || None);
        self.order = Order::new(self.name, slots, rules);
        for node in self.nodes.iter_mut().flatten() {
            node.share = node.owner.as_ref().map_or(0, |it| self.order.share_of(&it.tenant));
            if let Some(share) = self.order.shares.get_mut(node.share) {
                share.blocks += 1;
                share.pinned += u32::from(node.pinned);
            }
        }
        (0..self.capacity()).for_each(|slot| self.refresh(SlotId(slot)));
    }

    pub(crate) fn is_oversized(&self) -> bool {
        self.pool.is_oversized()
    }

    /// Up to `most` slots to fault in: as many are kept ready as are in use, and at least `least` have memory.
    pub(crate) fn populate(&mut self, least: u32, most: usize) -> Vec<SlotId> {
        let used = self.limit() - self.pool.counts().free;
        self.pool.populate(used.saturating_mul(2).max(least), most)
    }

    /// Frees up to `most` slots beyond the limit, in the order of eviction.
    pub(crate) fn shrink(&mut self, most: usize, out: &mut Vec<Out>) -> Vec<SlotId> {
        let mut slots = Vec::new();
        while slots.len() < most && self.pool.is_oversized() {
            match self.pool.discard() {
                Some(slot) => slots.push(slot),
                None if self.evict(out) => {}
                None => break,
            }
        }
        slots
    }
}
