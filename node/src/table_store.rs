//! The tables and the log of purges on disk.

use crate::database::{database_error, get, put};
use common::CliError;
use parking_lot::{Mutex, MutexGuard};
use protocol::kv::{Blocks, Tombstone};
use protocol::wire::encode;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tables::Batch;
use tiers::Records;
use tiers::nvme::NvmeTier;

pub(crate) struct TableStore {
    records: Arc<Records>,
    entries: AtomicU64,
    purges: Mutex<tables::PurgeLog>,
}

/// The key of a tier's record of how many purges are surely applied to its folder.
fn folder(tier: &NvmeTier) -> [u8; 32] {
    blake3::hash(tier.dir().as_os_str().as_encoded_bytes()).into()
}

fn numbered<T: DeserializeOwned>(records: &Records, kind: &str) -> Result<Vec<T>, CliError> {
    (0u64..).map_while(|at| get(records, kind, &at.to_be_bytes()).transpose()).collect()
}

impl TableStore {
    /// Also returns all that is stored.
    pub(crate) fn load(records: Arc<Records>) -> Result<(Self, Batch), CliError> {
        let stored = Batch {
            entries: numbered(&records, "entry")?,
            tombstones: numbered(&records, "tombstone")?,
            secrets: get(&records, "cluster", b"secrets")?,
        };
        let (entries, mut purges) =
            ((stored.entries.len() as u64).into(), tables::PurgeLog::default());
        purges.extend(stored.tombstones.iter().cloned());
        Ok((Self { records, entries, purges: purges.into() }, stored))
    }

    pub(crate) fn purges(&self) -> MutexGuard<'_, tables::PurgeLog> {
        self.purges.lock()
    }

    pub(crate) fn purge_count(&self) -> u64 {
        self.purges().count()
    }

    /// Writes all or nothing. Blocks; one caller at a time.
    pub(crate) fn append(&self, batch: &Batch) -> Result<(), CliError> {
        let is_new = |it: &&Tombstone| !self.purges().contains(it.id);
        let new: Vec<_> = batch.tombstones.iter().filter(is_new).cloned().collect();
        let tombstones = (self.purge_count()..)
            .zip(&new)
            .map(|(at, it)| ("tombstone", at.to_be_bytes().to_vec(), encode(it)));
        let entries = (self.entries.load(Ordering::Relaxed)..).zip(&batch.entries);
        let entries = entries.map(|(at, it)| ("entry", at.to_be_bytes().to_vec(), encode(it)));
        let secrets = batch.secrets.iter().map(|it| ("cluster", b"secrets".to_vec(), encode(it)));
        let records = tombstones
            .chain(entries)
            .chain(secrets)
            .map(|(kind, key, value)| value.map(|it| (kind, key, Some(it))));
        let records: Vec<_> = records.collect::<Result<_, _>>().map_err(database_error)?;
        self.records.apply_all(records).map_err(database_error)?;
        self.entries.fetch_add(batch.entries.len() as u64, Ordering::Relaxed);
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
