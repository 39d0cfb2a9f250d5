//! All purges that this node knows, on disk, in the order in which it learned them.

use crate::database::{get, put};
use common::CliError;
use parking_lot::Mutex;
use protocol::disk::DiskBlock;
use protocol::kv::{Blocks, Tombstone};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tiers::Records;
use tiers::nvme::NvmeTier;

/// Tombstones in one call.
pub(crate) const PAGE: usize = 1024;

#[derive(Default)]
struct Entries {
    all: Vec<Tombstone>,
    ids: BTreeSet<u128>,
    /// Positions by the objects in the bucket that they match.
    by_blocks: BTreeMap<Blocks, Vec<usize>>,
}

pub(crate) struct PurgeLog {
    records: Arc<Records>,
    entries: Mutex<Entries>,
}

/// The key of a tier's record of how many purges are surely applied to its folder.
fn folder(tier: &NvmeTier) -> [u8; 32] {
    blake3::hash(tier.dir().as_os_str().as_encoded_bytes()).into()
}

impl PurgeLog {
    pub(crate) fn load(records: Arc<Records>) -> Result<Self, CliError> {
        let log = Self { records, entries: Mutex::default() };
        while let Some(tombstone) = get(&log.records, "tombstone", &log.count().to_be_bytes())? {
            log.push(tombstone);
        }
        Ok(log)
    }

    fn push(&self, tombstone: Tombstone) {
        // An object does not know the prefixes before its own.
        let blocks = match &tombstone.blocks {
            Blocks::Prefix(tenant, _) => Blocks::Tenant(tenant.clone()),
            blocks => blocks.clone(),
        };
        let Entries { all, ids, by_blocks } = &mut *self.entries.lock();
        by_blocks.entry(blocks).or_default().push(all.len());
        ids.insert(tombstone.id);
        all.push(tombstone);
    }

    /// Appends tombstones once all are on disk. Blocks; one caller at a time.
    pub(crate) fn append(&self, tombstones: &[Tombstone]) -> Result<(), CliError> {
        for (at, tombstone) in (self.count()..).zip(tombstones) {
            put(&self.records, "tombstone", &at.to_be_bytes(), tombstone)?;
        }
        tombstones.iter().for_each(|tombstone| self.push(tombstone.clone()));
        Ok(())
    }

    pub(crate) fn contains(&self, tombstone: &Tombstone) -> bool {
        self.entries.lock().ids.contains(&tombstone.id)
    }

    pub(crate) fn count(&self) -> u64 {
        self.entries.lock().all.len() as u64
    }

    pub(crate) fn page(&self, from: u64) -> Vec<Tombstone> {
        self.entries.lock().all.iter().skip(from as usize).take(PAGE).cloned().collect()
    }

    /// See [`bucket::Cluster::purge_mark`].
    pub(crate) fn mark(&self, block: &DiskBlock, known: u64) -> u128 {
        let owner =
            block.claims.first().map(|it| Blocks::of_owner(&it.tenant, it.session.as_ref()));
        let matching = owner.into_iter().flatten().chain([Blocks::Producer(block.signed.producer)]);
        let entries = self.entries.lock();
        let positions = matching.filter_map(|blocks| entries.by_blocks.get(&blocks)).flatten();
        positions.filter(|at| (**at as u64) < known).fold(0, |mark, at| mark ^ entries.all[*at].id)
    }

    /// The purges that may not have been applied to a tier's folder.
    pub(crate) fn missed_by(&self, tier: &NvmeTier) -> Result<Vec<Blocks>, CliError> {
        let applied: u64 = get(&self.records, "purged", &folder(tier))?.unwrap_or(0);
        let entries = self.entries.lock();
        Ok(entries.all.iter().skip(applied as usize).map(|it| it.blocks.clone()).collect())
    }

    /// Records that the first `count` purges are applied to a tier; false if that fails. Blocks.
    pub(crate) fn note_applied(&self, tier: &NvmeTier, count: u64) -> bool {
        tier.flush() && put(&self.records, "purged", &folder(tier), &count).is_ok()
    }
}
