//! Which block goes next: by tenants' shares, pins, priority and the policy.

use super::{Node, Room, Tier};
use crate::config::{Eviction, Retention};
use crate::retain::{Claims, Rank, Stamp};
use crate::turns::{UNKNOWN, Worth};
use protocol::block::{BlockKey, SlotId, Tier as Name};
use protocol::id::TenantId;
use std::collections::BTreeMap;

/// A tier is overloaded while so many times its size is expected back within a minute. Small
/// conversations then stay before large ones, because more of them can be served in full.
const OVERLOAD: f64 = 1.0;
/// Under overload, a conversation of so many tokens keeps its score; smaller ones count as this small.
const SMALL: u32 = 4096;

/// The blocks of one tenant, or of all that have no rules.
#[derive(Debug, Default)]
pub(super) struct Share {
    tenant: String,
    min: u32,
    max: u32,
    pins_max: u32,
    pub(super) blocks: u32,
    pub(super) pinned: u32,
}

/// The rules as one tier applies them.
#[derive(Debug)]
pub(super) struct Order {
    eviction: Eviction,
    pins_max: u32,
    /// The first is of all tenants without rules; the others are sorted by name.
    pub(super) shares: Vec<Share>,
    overloaded: bool,
}

impl Order {
    pub(super) fn new(name: Name, slots: u32, rules: &Retention) -> Self {
        let part = |of: u32, percent: u8| (u64::from(of) * u64::from(percent) / 100) as u32;
        let pins = match name {
            Name::Engine(_) => rules.gpu_pin_percent,
            Name::Dram => rules.dram_pin_percent,
            Name::Nvme => rules.nvme_pin_percent,
        };
        let share = |tenant: &str, min, max: Option<u8>| {
            let (min, max) = (part(slots, min), part(slots, max.unwrap_or(100)));
            Share {
                tenant: tenant.to_owned(),
                min,
                max,
                pins_max: part(max, pins),
                ..Share::default()
            }
        };
        let named =
            rules.tenants.iter().map(|(name, it)| share(name, it.min_percent, it.max_percent));
        let shares = [share("", 0, None)].into_iter().chain(named).collect();
        Self { eviction: rules.eviction, pins_max: part(slots, pins), shares, overloaded: false }
    }

    pub(super) fn share_of(&self, tenant: &TenantId) -> usize {
        self.shares.binary_search_by(|share| share.tenant.cmp(&tenant.0)).unwrap_or(0)
    }

    /// How many more blocks of a share may be pinned, beside so many in the tier.
    pub(super) fn pins_left(&self, share: usize, pinned: u32) -> u32 {
        let own = self.shares.get(share).map_or(0, |it| it.pins_max.saturating_sub(it.pinned));
        own.min(self.pins_max.saturating_sub(pinned))
    }

    /// 0 beyond its quota, 2 within its guaranteed minimum, else 1.
    pub(super) fn standing(&self, share: usize) -> u8 {
        self.shares
            .get(share)
            .map_or(1, |it| u8::from(it.blocks <= it.max) + u8::from(it.blocks <= it.min))
    }

    pub(super) fn score(&self, worth: Option<&Worth>) -> Option<u32> {
        let score = |worth: &Worth| match worth.score() {
            score if self.overloaded && score > UNKNOWN => {
                let scaled =
                    u64::from(score) * u64::from(SMALL) / u64::from(worth.tokens.max(SMALL));
                (scaled as u32).max(UNKNOWN + 1)
            }
            score => score,
        };
        (self.eviction == Eviction::Hazard).then(|| worth.map_or(UNKNOWN, score))
    }
}

impl Node {
    pub(super) fn rank(&self) -> Rank {
        self.claims.rank(self.share, self.score, self.used)
    }
}

impl Tier {
    /// The block whose turn it is to go.
    pub(super) fn victim(&self) -> Option<(Rank, SlotId)> {
        let first = |share| {
            let lowest = Rank { share, pin: None, level: None, score: 0, used: 0 };
            self.victims.range((lowest, SlotId(0))..).next().filter(|(rank, _)| rank.share == share)
        };
        let order = |(rank, _): &&(Rank, SlotId)| {
            let standing = self.order.standing(rank.share);
            (standing == 2, rank.pin.is_some(), standing, Rank { share: 0, ..*rank })
        };
        (0..self.order.shares.len()).filter_map(first).min_by_key(order).copied()
    }

    /// Whether so many slots can be taken now. Blocks under an operation keep their ancestors from going.
    pub(crate) fn can_take(&self, slots: u32) -> bool {
        let (mut leaves, mut parents) = (self.victims.iter().map(|(_, slot)| *slot), Vec::new());
        let mut children_left = BTreeMap::new();
        (self.pool.counts().free..slots).all(|_| {
            let Some(slot) = parents.pop().or_else(|| leaves.next()) else { return false };
            if let Some((parent, node)) =
                self.node(slot).and_then(|it| it.parent.zip(self.node(it.parent?)))
            {
                let left = children_left.entry(parent).or_insert(node.children);
                *left -= 1;
                parents.extend((*left == 0 && self.pool.is_idle(parent)).then_some(parent));
            }
            true
        })
    }

    /// Whether a copy of a block would break a pin, and its tenant has no guarantee that allows that.
    pub(crate) fn would_break_pin(&self, stamp: &Stamp) -> bool {
        let share = stamp.owner.as_ref().map_or(0, |owner| self.order.share_of(&owner.tenant));
        let guaranteed = self.order.shares.get(share).is_some_and(|it| it.blocks < it.min);
        matches!(self.room(), Room::Evicts { pinned: true, .. }) && !guaranteed
    }

    /// Whether a block that nobody has asked for yet may come in: it finds a free slot, or takes that of
    /// one that is clearly worth less.
    pub(crate) fn has_room_for(&self, stamp: &Stamp) -> bool {
        if self.pool.counts().free > 0 {
            return true;
        }
        let Some((victim, _)) = self.victim().filter(|(rank, _)| rank.pin.is_none()) else {
            return false;
        };
        let share = stamp.owner.as_ref().map_or(0, |owner| self.order.share_of(&owner.tenant));
        let mut claims = Claims::default();
        stamp.held.iter().for_each(|held| drop(claims.add(held.clone())));
        let new = claims.rank(share, self.order.score(stamp.worth.as_deref()), 0);
        (self.order.standing(victim.share), victim.level, victim.score.saturating_mul(2))
            <= (self.order.standing(share), new.level, new.score)
    }

    /// The first of a tenant's blocks for which the pin budget has no room, if they are pinned in order.
    pub(crate) fn beyond_pin_budget(
        &self,
        tenant: &TenantId,
        blocks: impl Iterator<Item = (u32, BlockKey)>,
    ) -> Option<u32> {
        let left = self.order.pins_left(self.order.share_of(tenant), self.pinned);
        let mut new =
            blocks.filter(|(_, key)| self.find(key).and_then(|it| self.pin(it)).is_none());
        new.nth(left as usize).map(|(start, _)| start)
    }

    /// Blocks that could go now.
    pub(crate) fn leaves(&self) -> usize {
        self.victims.len()
    }

    /// Takes new scores in. So many `blocks` are expected back within a minute.
    pub(crate) fn rerank(&mut self, blocks: f64) {
        self.order.overloaded = blocks > f64::from(self.pool.counts().total()) * OVERLOAD;
        let stale = |(_, slot): &(Rank, SlotId)| {
            self.node(*slot)
                .filter(|node| node.score != self.order.score(node.worth.as_deref()))
                .map(|_| *slot)
        };
        let stale: Vec<SlotId> = self.victims.iter().filter_map(stale).collect();
        stale.into_iter().for_each(|slot| self.refresh(slot));
    }
}
