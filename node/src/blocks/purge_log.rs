//! The tables and the log of purges on disk.

use crate::database::{database_error, get, put};
use common::CliError;
use parking_lot::{Mutex, MutexGuard};
use protocol::kv::{Blocks, Tombstone};
use protocol::tables::Entry;
use protocol::wire::encode;
use std::sync::Arc;
use tables::Batch;
use tiers::Records;
use tiers::nvme::NvmeTier;

pub(crate) struct PurgeLog {
    records: Arc<Records>,
    purges: Mutex<tables::PurgeLog>,
}

/// The key of a tier's record of how many purges are surely applied to its folder.
fn folder(tier: &NvmeTier) -> [u8; 32] {
    blake3::hash(tier.dir().as_os_str().as_encoded_bytes()).into()
}

/// Sorts each author's entries by their numbers.
fn entry_key(Entry { author, number, .. }: &Entry) -> Vec<u8> {
    let numbers =
        [author.incarnation.counter, author.incarnation.nonce, *number].map(u64::to_be_bytes);
    [author.node.0.as_slice(), numbers.as_flattened()].concat()
}

impl PurgeLog {
    /// Also returns all that is stored.
    pub(crate) fn load(records: Arc<Records>) -> Result<(Self, Batch), CliError> {
        let (mut stored, mut purges) = (Batch::default(), tables::PurgeLog::default());
        while let Some(tombstone) =
            get(&records, "tombstone", &(stored.tombstones.len() as u64).to_be_bytes())?
        {
            stored.tombstones.push(tombstone);
        }
        for key in records.keys("entry").map_err(database_error)? {
            stored.entries.extend(get::<Entry>(&records, "entry", &key)?);
        }
        purges.extend(stored.tombstones.iter().cloned());
        Ok((Self { records, purges: purges.into() }, stored))
    }

    pub(crate) fn purges(&self) -> MutexGuard<'_, tables::PurgeLog> {
        self.purges.lock()
    }

    pub(crate) fn count(&self) -> u64 {
        self.purges().count()
    }

    /// Writes all or nothing. Blocks; one caller at a time.
    pub(crate) fn append(&self, batch: &Batch) -> Result<(), CliError> {
        let is_new = |it: &&Tombstone| !self.purges().contains(it.id);
        let new: Vec<_> = batch.tombstones.iter().filter(is_new).cloned().collect();
        let tombstones = (self.count()..)
            .zip(&new)
            .map(|(at, it)| ("tombstone", at.to_be_bytes().to_vec(), encode(it)));
        let entries = batch.entries.iter().map(|it| ("entry", entry_key(it), encode(it)));
        let records = tombstones
            .chain(entries)
            .map(|(kind, key, value)| value.map(|it| (kind, key, Some(it))));
        let records: Vec<_> = records.collect::<Result<_, _>>().map_err(database_error)?;
        self.records.apply_all(records).map_err(database_error)?;
        self.purges().extend(new);
        Ok(())
    }

    /// The purges that may not have been applied to a tier's folder.
    pub(crate) fn missed_by(&self, tier: &NvmeTier) -> Result<Vec<Blocks>, CliError> {
        let applied = get(&self.records, "purged", &folder(tier))?.unwrap_or(0);
        Ok(self.purges().after(applied).iter().map(|it| it.blocks.clone()).collect())
    }

    /// Records that the first `count` purges are applied to a tier; false if that fails. Blocks.
    pub(crate) fn note_applied(&self, tier: &NvmeTier, count: u64) -> bool {
        tier.flush() && put(&self.records, "purged", &folder(tier), &count).is_ok()
    }
}
