//! Blocks by whose they are: finding and listing them.

use super::{Node, Tier, node_mut};
use crate::config::Retention;
use crate::retain::{Level, Owner};
use protocol::block::SlotId;
use protocol::id::{NodeId, TenantId};
use protocol::kv::{Blocks, Row};
use protocol::time::Time;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Several [`Blocks`] at once.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    owners: BTreeSet<Blocks>,
    pub(crate) prefixes: BTreeSet<protocol::hash::PrefixHash>,
    pub(crate) producers: BTreeSet<NodeId>,
}

impl Selection {
    pub(crate) fn of(blocks: &[Blocks]) -> Self {
        let mut selection = Self::default();
        selection.add(blocks);
        selection
    }

    pub(crate) fn add(&mut self, blocks: &[Blocks]) {
        for blocks in blocks {
            match blocks {
                Blocks::Prefix(_, prefix) => self.prefixes.insert(*prefix),
                Blocks::Producer(node) => self.producers.insert(*node),
                Blocks::Tenant(_) | Blocks::Session(..) => self.owners.insert(blocks.clone()),
            };
        }
    }

    /// A block whose owner is not known may be anybody's.
    pub(crate) fn has_owner(&self, owner: Option<&Owner>) -> bool {
        let named = |it: &Owner| {
            Blocks::of_owner(&it.tenant, it.session.as_ref())
                .iter()
                .any(|it| self.owners.contains(it))
        };
        !self.owners.is_empty() && owner.is_none_or(named)
    }
}

impl Tier {
    fn all(&self) -> impl Iterator<Item = (SlotId, &Node)> {
        (0..).map(SlotId).zip(&self.nodes).filter_map(|(slot, node)| Some((slot, node.as_ref()?)))
    }

    pub(super) fn children(&self, slot: SlotId) -> impl Iterator<Item = SlotId> {
        self.edges.range((slot, SlotId(0))..=(slot, SlotId(u32::MAX))).map(|(_, child)| *child)
    }

    /// The selected blocks, or all. Those without a digest were computed by `me`.
    pub(crate) fn select(&self, selection: Option<&Selection>, me: NodeId) -> Vec<SlotId> {
        let mut owners = BTreeMap::new();
        let meant = |(_, node): &(SlotId, &Node)| {
            selection.is_none_or(|selection| {
                let (owner, producer) =
                    (&node.owner, node.signed.as_ref().map_or(me, |it| it.producer));
                let known = owners.entry(owner.as_ref().map(Arc::as_ptr));
                *known.or_insert_with(|| selection.has_owner(owner.as_deref()))
                    || selection.prefixes.contains(&node.key.prefix)
                    || selection.producers.contains(&producer)
            })
        };
        self.all().filter(meant).map(|(slot, _)| slot).collect()
    }

    /// The selected sessions that have claims here.
    pub(crate) fn claimants<'a>(
        &'a self,
        selection: &'a Selection,
    ) -> impl Iterator<Item = &'a Arc<Owner>> {
        self.sessions.keys().filter(|owner| selection.has_owner(Some(owner)))
    }

    /// These blocks and all before them, each after its parent.
    pub(crate) fn with_parents(&self, slots: &[SlotId]) -> Vec<SlotId> {
        let mut all = BTreeSet::new();
        for slot in slots {
            let mut next = Some(*slot);
            while let Some((slot, node)) = next.and_then(|slot| Some((slot, self.node(slot)?))) {
                next = all.insert((node.tokens, slot)).then_some(node.parent).flatten();
            }
        }
        all.into_iter().map(|(_, slot)| slot).collect()
    }

    /// The most recently used of some blocks, and from there on always the most recently used child.
    pub(crate) fn latest(&self, slots: impl Iterator<Item = SlotId>) -> Option<SlotId> {
        let used = |slot: &SlotId| self.node(*slot).map(|node| node.used);
        let child = |slot: &SlotId| self.children(*slot).max_by_key(used);
        std::iter::successors(slots.max_by_key(used), child).last()
    }

    pub(crate) fn owner(&self, slot: SlotId) -> Option<Arc<Owner>> {
        self.node(slot)?.owner.clone()
    }

    /// Each tenant's blocks. A large tier is sampled, so that counting holds nothing up.
    pub(crate) fn tenants(&self) -> impl Iterator<Item = (protocol::block::Tier, TenantId, u64)> {
        const SAMPLES: u32 = 16_384;
        let (slots, mut counts, mut sampled) =
            (self.pool.counts().total(), BTreeMap::<_, u64>::new(), 0);
        for node in (0..slots)
            .step_by(slots.div_ceil(SAMPLES).max(1) as usize)
            .filter_map(|slot| self.node(SlotId(slot)))
        {
            sampled += 1;
            node.owner.iter().for_each(|owner| *counts.entry(&owner.tenant).or_default() += 1);
        }
        let all = self.slots.len() as u64;
        counts
            .into_iter()
            .map(move |(tenant, blocks)| (self.name, tenant.clone(), blocks * all / sampled))
    }

    pub(crate) fn level(&self, slot: SlotId) -> Option<Level> {
        self.node(slot)?.claims.level()
    }

    /// Ends the pins of some owners on a block.
    pub(crate) fn unpin(&mut self, slot: SlotId, whose: impl Fn(&Owner) -> bool) {
        node_mut(&mut self.nodes, slot).into_iter().for_each(|node| node.claims.unpin(&whose));
        self.refresh(slot);
    }

    /// Gives a block to another session whose conversation goes on from it; false if there is none.
    pub(crate) fn hand_on(&mut self, slot: SlotId) -> bool {
        let Some(owner) = self.owner(slot) else { return false };
        let is_other = |it: &Arc<Owner>| it.session.is_some() && !it.is(&owner);
        let other = self.children(slot).filter_map(|child| self.owner(child)).find(is_other);
        let Some(other) = other else { return false };
        node_mut(&mut self.nodes, slot).map(|node| node.owner = Some(other)).is_some()
    }

    /// Sums blocks up by owner and class.
    pub(crate) fn rows(&self, slots: &[SlotId], now: Time, rules: &Retention) -> Vec<Row> {
        let mut rows = BTreeMap::new();
        for node in slots.iter().filter_map(|slot| self.node(*slot)) {
            let (owner, ends) = (node.owner.as_deref(), node.age.map(|age| age.since(now)));
            let row = rows.entry((owner, node.class)).or_insert_with(|| Row {
                session: owner.and_then(|owner| owner.session.clone()),
                class: node.class,
                ends,
                max_age: owner.and_then(|owner| rules.max_age(&owner.tenant)),
                ..Row::empty(owner.map(|owner| owner.tenant.clone()), self.name)
            });
            (row.blocks, row.pinned) = (row.blocks + 1, row.pinned + u32::from(node.pinned));
            if node.piece == 0 {
                (row.tokens, row.prefix) =
                    (row.tokens, row.prefix).max((node.tokens, node.key.prefix));
            }
            row.priority = row.priority.max(node.claims.level().map(Level::priority));
            row.pin = row.pin.max(node.claims.pin().map(|until| until.since(now)));
            row.ends = row.ends.zip(ends).map(|(a, b)| a.max(b));
        }
        rows.into_values().collect()
    }
}
