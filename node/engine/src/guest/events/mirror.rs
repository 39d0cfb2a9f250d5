//! One rank's cache as its events tell it, under this cluster's names for prefixes.
//!
//! A prefix is usable if every cache group has what it needs there: all blocks, those of a sliding
//! window, or the last one's state. The index gets the granules that lead to a usable prefix,
//! and a checkpoint at its end if a group needs less than all blocks.
//!
//! SGLang's events have no groups. It drops windows and states within a sequence without a word, but
//! at a sequence's end only together with the blocks. So there only ends are usable.

use super::batch::{Batch, Event, Hash, Stored};
use protocol::event::INDEX_GRANULE;
use protocol::hash::{GRANULE, PrefixHash, RoutingKey, Token};
use protocol::op::GuestEvent;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// More than any engine has.
const HELD_MAX: usize = 16 << 20;
const GROUPS_MAX: usize = 256;

#[derive(Clone, Copy, PartialEq)]
struct Group {
    block_tokens: u32,
    reach: u32,
}

/// The key of the prompt that blocks belong to, and its tokens before them.
pub(in crate::guest) type Owner = (Arc<RoutingKey>, Vec<Token>);

/// The end of a prefix, from which the names of longer ones follow.
#[derive(Clone)]
struct End {
    key: Arc<RoutingKey>,
    tokens: u32,
    /// The name of its full hash granules, and the tokens after them.
    name: Option<PrefixHash>,
    rest: Vec<Token>,
    /// Its last index granule.
    granule: Option<PrefixHash>,
}

impl End {
    /// Returns the index granules that the tokens complete.
    fn extend(&mut self, tokens: &[Token]) -> Vec<PrefixHash> {
        let mut granules = Vec::new();
        for token in tokens {
            self.rest.push(*token);
            self.tokens = self.tokens.saturating_add(1);
            if self.rest.len() == GRANULE {
                self.name = self.key.extend(self.name, &self.rest, &[]);
                self.rest.clear();
                granules.extend(self.name.filter(|_| self.tokens.is_multiple_of(INDEX_GRANULE)));
            }
        }
        self.granule = granules.last().copied().or(self.granule);
        granules
    }
}

/// A block that is cached, or that cached blocks follow.
struct Node {
    parent: Option<Hash>,
    children: Vec<Hash>,
    end: End,
    granules: Vec<PrefixHash>,
    /// Tokens that must follow until no group needs a missing block any more.
    gap: u32,
    usable: bool,
    /// It has had a child.
    followed: bool,
    /// Its children with support, plus one if it is usable. With support, its granules are told.
    support: u32,
}

impl Node {
    fn new(parent: Option<Hash>, end: End, granules: Vec<PrefixHash>) -> Self {
        let (children, gap) = (Vec::new(), u32::MAX);
        Self { parent, children, end, granules, gap, usable: false, followed: false, support: 0 }
    }
}

pub(in crate::guest) struct Mirror {
    /// The engine can hold a block twice, and tells of each copy.
    counts_copies: bool,
    only_ends: bool,
    groups: BTreeMap<u32, Group>,
    /// Tokens of a node.
    block_tokens: u32,
    /// By group and hash: the copies, or else one bit for each tier that has it.
    held: HashMap<(u32, Hash), u32>,
    nodes: HashMap<Hash, Node>,
    /// The granules that were told, with the number of nodes that have each.
    told: HashMap<PrefixHash, u32>,
    changes: Vec<GuestEvent>,
}

impl Mirror {
    pub(in crate::guest) fn new(counts_copies: bool, only_ends: bool) -> Self {
        Self {
            counts_copies,
            only_ends,
            groups: BTreeMap::new(),
            block_tokens: 0,
            held: HashMap::new(),
            nodes: HashMap::new(),
            told: HashMap::new(),
            changes: Vec::new(),
        }
    }

    pub(in crate::guest) fn holds(&self, granule: &PrefixHash) -> bool {
        self.told.contains_key(granule)
    }

    /// Forgets all blocks without telling.
    pub(in crate::guest) fn clear(&mut self) {
        self.held.clear();
        self.nodes.clear();
        self.told.clear();
    }

    /// What a batch changes in the index; `None` if the mirror must be cleared. `owner` is asked
    /// about blocks without a known parent.
    pub(in crate::guest) fn apply(
        &mut self,
        batch: &Batch,
        owner: impl Fn(&Stored) -> Option<Owner>,
    ) -> Option<Vec<GuestEvent>> {
        let changed = self.learn_groups(batch) && !self.nodes.is_empty();
        if changed || self.held.len() > HELD_MAX || self.groups.len() > GROUPS_MAX {
            return None;
        }
        for event in &batch.events {
            match event {
                Event::Stored(stored) => self.store(stored, &owner),
                Event::Removed { group, hashes, on_host } => {
                    hashes.iter().for_each(|hash| self.remove(*group, *hash, *on_host));
                }
                Event::Cleared => {
                    self.changes.extend(self.told.keys().copied().map(GuestEvent::Evicted));
                    self.clear();
                }
            }
        }
        Some(std::mem::take(&mut self.changes))
    }

    /// True if there is news. Blocks smaller than their group's are partial ones.
    fn learn_groups(&mut self, batch: &Batch) -> bool {
        let mut news = false;
        for event in &batch.events {
            if let Event::Stored(Stored { group, block_tokens, reach, .. }) = *event
                && self.groups.get(&group).is_none_or(|known| known.block_tokens < block_tokens)
            {
                self.groups.insert(group, Group { block_tokens, reach });
                news = true;
            }
        }
        let longest = self.groups.values().max_by_key(|group| (group.reach, group.block_tokens));
        self.block_tokens = longest.map_or(0, |group| group.block_tokens);
        news
    }

    fn store(&mut self, stored: &Stored, owner: &impl Fn(&Stored) -> Option<Owner>) {
        let size = stored.block_tokens;
        if self.groups.get(&stored.group).is_none_or(|group| group.block_tokens != size) {
            return;
        }
        if size == self.block_tokens && stored.hashes.len() * size as usize == stored.tokens.len() {
            self.add_nodes(stored, owner);
        }
        for hash in &stored.hashes {
            let copies = self.held.entry((stored.group, *hash)).or_default();
            *copies = match self.counts_copies {
                true => copies.saturating_add(1),
                false => *copies | 1 << u32::from(stored.on_host),
            };
            self.refresh(*hash);
        }
        stored.parent.into_iter().for_each(|parent| self.refresh(parent));
    }

    /// The end of what comes before blocks without a known parent. That becomes one node.
    fn adopt(&mut self, parent: Option<Hash>, (key, before): Owner) -> Option<End> {
        let mut end = End { key, tokens: 0, name: None, rest: Vec::new(), granule: None };
        if parent.is_some() == before.is_empty() {
            return None;
        }
        if let Some(parent) = parent {
            let granules = end.extend(&before);
            self.nodes.insert(parent, Node::new(None, end.clone(), granules));
            for group in self.groups.keys() {
                self.held.entry((*group, parent)).or_insert(1);
            }
        }
        Some(end)
    }

    /// Blocks without an owner get no nodes.
    fn add_nodes(&mut self, stored: &Stored, owner: &impl Fn(&Stored) -> Option<Owner>) {
        let known = self.node(stored.parent).map(|node| node.end.clone());
        let start = known.or_else(|| self.adopt(stored.parent, owner(stored)?));
        let (Some(mut end), mut parent) = (start, stored.parent) else { return };
        for (hash, tokens) in
            stored.hashes.iter().zip(stored.tokens.chunks(self.block_tokens as usize))
        {
            let granules = end.extend(tokens);
            match self.nodes.entry(*hash) {
                // One hash for two prefixes: neither can be followed.
                Entry::Occupied(known)
                    if (known.get().parent, known.get().end.name) != (parent, end.name) =>
                {
                    return;
                }
                Entry::Occupied(_) => {}
                Entry::Vacant(place) => {
                    place.insert(Node::new(parent, end.clone(), granules));
                    if let Some(node) = self.node(parent) {
                        node.children.push(*hash);
                        node.followed = true;
                    }
                }
            }
            parent = Some(*hash);
        }
    }

    fn node(&mut self, hash: Option<Hash>) -> Option<&mut Node> {
        self.nodes.get_mut(&hash?)
    }

    fn remove(&mut self, group: u32, mut hash: Hash, on_host: bool) {
        let Entry::Occupied(mut copies) = self.held.entry((group, hash)) else { return };
        let left = match self.counts_copies {
            true => copies.get() - 1,
            false => copies.get() & !(1 << u32::from(on_host)),
        };
        if left > 0 {
            return *copies.get_mut() = left;
        }
        copies.remove();
        self.refresh(hash);
        // A hole stays while blocks follow it: they are usable again once it is recomputed.
        while self.nodes.get(&hash).is_some_and(|node| node.children.is_empty())
            && !self.groups.keys().any(|group| self.held.contains_key(&(*group, hash)))
            && let Some(parent) = self.nodes.remove(&hash).and_then(|node| node.parent)
        {
            let siblings = self.node(Some(parent)).map(|node| &mut node.children);
            siblings.into_iter().for_each(|all| all.retain(|child| *child != hash));
            hash = parent;
        }
    }

    /// Judges a node anew, and those after it as far as that changes anything.
    fn refresh(&mut self, hash: Hash) {
        let mut next = vec![hash];
        while let Some(hash) = next.pop() {
            let Some(node) = self.nodes.get(&hash) else { continue };
            let mut gap = match node.parent.and_then(|parent| self.nodes.get(&parent)) {
                Some(Node { gap: u32::MAX, .. }) => u32::MAX,
                parent => parent.map_or(0, |parent| parent.gap.saturating_sub(self.block_tokens)),
            };
            let mut aligned = true;
            for (id, group) in &self.groups {
                if !node.end.tokens.is_multiple_of(group.block_tokens) {
                    aligned = false;
                } else if !self.held.contains_key(&(*id, hash)) {
                    gap = gap.max(group.reach);
                }
            }
            let usable = aligned && gap == 0 && !(self.only_ends && node.followed);
            let Some(node) = self.node(Some(hash)) else {
                continue;
            };
            if std::mem::replace(&mut node.gap, gap) != gap {
                next.extend(&node.children);
            }
            match (std::mem::replace(&mut node.usable, usable), usable) {
                (false, true) => {
                    self.support(hash);
                    if let Some((parent, name)) = self.checkpoint(hash) {
                        *self.told.entry(name).or_default() += 1;
                        self.changes.push(GuestEvent::Cached { parent, names: vec![name] });
                    }
                }
                (true, false) => {
                    if let Some((_, name)) = self.checkpoint(hash) {
                        Self::untell(&mut self.told, &mut self.changes, name);
                    }
                    self.withdraw(hash);
                }
                _ => {}
            }
        }
    }

    /// The granule before the checkpoint at a node's end, and its name.
    fn checkpoint(&self, hash: Hash) -> Option<(Option<PrefixHash>, PrefixHash)> {
        let hybrid = self.groups.values().any(|group| group.reach < u32::MAX);
        let end = self.nodes.get(&hash).map(|node| &node.end)?;
        if self.only_ends {
            // With small pages an end lies anywhere, and the index knows only granules.
            return Some((end.granule, end.granule?.checkpoint()));
        }
        Some((end.granule, end.name.filter(|_| hybrid && end.rest.is_empty())?.checkpoint()))
    }

    fn support(&mut self, hash: Hash) {
        let (mut at, mut names, mut parent) = (Some(hash), Vec::new(), None);
        while let Some(node) = self.node(at) {
            node.support += 1;
            if node.support > 1 {
                parent = node.end.granule;
                break;
            }
            names.extend(node.granules.iter().rev());
            at = node.parent;
        }
        names.reverse();
        names.iter().for_each(|name| *self.told.entry(*name).or_default() += 1);
        match self.changes.last_mut() {
            _ if names.is_empty() => {}
            Some(GuestEvent::Cached { names: run, .. }) if run.last() == parent.as_ref() => {
                run.append(&mut names);
            }
            _ => self.changes.push(GuestEvent::Cached { parent, names }),
        }
    }

    fn withdraw(&mut self, hash: Hash) {
        let mut at = Some(hash);
        while let Some(node) = at.and_then(|hash| self.nodes.get_mut(&hash)) {
            node.support -= 1;
            if node.support > 0 {
                return;
            }
            for name in node.granules.iter().rev() {
                Self::untell(&mut self.told, &mut self.changes, *name);
            }
            at = node.parent;
        }
    }

    fn untell(
        told: &mut HashMap<PrefixHash, u32>,
        changes: &mut Vec<GuestEvent>,
        name: PrefixHash,
    ) {
        let Entry::Occupied(mut nodes) = told.entry(name) else { return };
        *nodes.get_mut() -= 1;
        if *nodes.get() == 0 {
            nodes.remove();
            changes.push(GuestEvent::Evicted(name));
        }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.held.is_empty() && self.nodes.is_empty() && self.told.is_empty()
    }
}
