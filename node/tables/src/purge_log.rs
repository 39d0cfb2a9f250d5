//! All purges that a node knows, in the order in which it learned them.

use protocol::disk::DiskBlock;
use protocol::kv::{Blocks, Tombstone};
use std::collections::{BTreeMap, BTreeSet};

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct PurgeLog {
    all: Vec<Tombstone>,
    ids: BTreeSet<u128>,
    /// Positions and ids, by the objects in the bucket that they match.
    by_blocks: BTreeMap<Blocks, Vec<(u64, u128)>>,
}

impl Extend<Tombstone> for PurgeLog {
    fn extend<T: IntoIterator<Item = Tombstone>>(&mut self, tombstones: T) {
        for tombstone in tombstones.into_iter().filter(|it| self.ids.insert(it.id)) {
            // An object does not know the prefixes before its own.
            let blocks = match &tombstone.blocks {
                Blocks::Prefix(tenant, _) => Blocks::Tenant(tenant.clone()),
                blocks => blocks.clone(),
            };
            self.by_blocks.entry(blocks).or_default().push((self.all.len() as u64, tombstone.id));
            self.all.push(tombstone);
        }
    }
}

impl PurgeLog {
    /// Whether it has the purge with this id.
    pub fn contains(&self, id: u128) -> bool {
        self.ids.contains(&id)
    }

    /// How many it has.
    pub fn count(&self) -> u64 {
        self.all.len() as u64
    }

    /// All but the first `count`.
    pub fn after(&self, count: u64) -> &[Tombstone] {
        self.all.get(count as usize..).unwrap_or_default()
    }

    /// The XOR of the ids of those among the first `known` that match a block. An object in the bucket is valid
    /// while the mark that it was written with equals the reader's.
    pub fn mark(&self, block: &DiskBlock, known: u64) -> u128 {
        let owner =
            block.claims.first().map(|it| Blocks::of_owner(&it.tenant, it.session.as_ref()));
        let matching = owner.into_iter().flatten().chain([Blocks::Producer(block.signed.producer)]);
        let purges = matching.filter_map(|blocks| self.by_blocks.get(&blocks)).flatten();
        purges.filter(|(at, _)| *at < known).fold(0, |mark, (_, id)| mark ^ id)
    }
}
