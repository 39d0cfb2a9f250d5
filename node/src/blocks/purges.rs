//! Applies purges on this node. Whoever learns of one drops all that matches it at that moment.

use crate::actors::block_manager::BlockManagerRef;
use crate::actors::messages::{BlockCall, OpenDisk};
use crate::events::{Event, Events};
use crate::table_store::TableStore;
use common::CliError;
use protocol::block::StorageId;
use protocol::disk::DiskEvent;
use std::sync::Arc;
use std::time::Duration;
use tables::Batch;
use tiers::nvme::NvmeTier;
use tokio::task::spawn_blocking;

/// Polling interval for the writes to NVMe.
const POLL: Duration = Duration::from_millis(500);

pub(crate) struct Purges {
    pub(crate) log: Arc<TableStore>,
    /// Held from a tombstone's arrival until the block manager has applied it.
    applying: tokio::sync::Mutex<()>,
    block_manager: BlockManagerRef,
    events: Events,
    /// The other parts that keep prompts.
    pub(crate) keepers: parking_lot::Mutex<Vec<frontend::Forget>>,
}

impl Purges {
    pub(crate) fn new(
        log: Arc<TableStore>,
        block_manager: BlockManagerRef,
        events: Events,
    ) -> Self {
        block_manager.send(kvstore::In::Purge {
            call: 0,
            blocks: Vec::new(),
            tombstones: log.purge_count(),
        });
        Self {
            log,
            applying: Default::default(),
            block_manager,
            events,
            keepers: Default::default(),
        }
    }

    /// Stores a batch of the tables and applies its purges; returns how many blocks were removed.
    pub(crate) async fn store(&self, batch: Batch) -> Result<u64, String> {
        let Self { log, applying, block_manager, events, keepers } = self;
        let _one = applying.lock().await;
        let store = log.clone();
        let stored = spawn_blocking(move || store.append(&batch).map(|()| batch)).await;
        let stored = stored.map_err(CliError::bug).flatten();
        let batch = stored.map_err(|error| error.message().to_owned())?;
        if batch.tombstones.is_empty() {
            return Ok(0);
        }
        batch.tombstones.iter().for_each(|it| events.publish(Event::Purge(it.into())));
        keepers.lock().retain(|forget| batch.tombstones.iter().all(|it| forget(&it.blocks)));
        let blocks = batch.tombstones.into_iter().map(|it| it.blocks).collect();
        let done = block_manager
            .carry_out(|reply| BlockCall::Purge(blocks, log.purge_count(), reply))
            .await?;
        events.publish(Event::Purged { blocks: done.blocks });
        Ok(done.blocks)
    }

    /// Gives the block manager an NVMe tier with the purges that it has missed, and lets no purge come between.
    pub(crate) async fn add_disk(
        &self,
        storage: StorageId,
        tier: Arc<NvmeTier>,
        first: Option<DiskEvent>,
    ) -> Result<(), CliError> {
        let _one = self.applying.lock().await;
        let purged = self.log.missed_by(&tier)?;
        let missed = !purged.is_empty();
        let disk = OpenDisk { tier: tier.clone(), purged, first };
        self.block_manager.tell(BlockCall::SetDisk(storage, Some(disk)));
        if missed && !self.block_manager.disks().await.is_empty() {
            tokio::task::block_in_place(|| self.log.note_applied(&tier, self.log.purge_count()));
        }
        Ok(())
    }

    /// Records that the first `count` purges are applied to all NVMe tiers; false if that fails for one.
    pub(crate) async fn note_applied(&self, count: u64) -> bool {
        let tiers = self.block_manager.disks().await;
        let log = self.log.clone();
        let failed = move || tiers.iter().filter(|tier| !log.note_applied(tier, count)).count();
        count == 0 || spawn_blocking(failed).await.is_ok_and(|failed| failed == 0)
    }

    /// A tombstone is applied to NVMe at every start, until the writes that were under way beside it have
    /// ended and their removal is durable. This records when that is so.
    pub(crate) async fn settle(self: Arc<Self>) {
        let mut noted = 0;
        loop {
            let count = self.log.purge_count();
            drop(self.applying.lock().await);
            let mut begun = None;
            while count > noted {
                tokio::time::sleep(POLL).await;
                let stats = self.block_manager.stats().await;
                let sum = |of: fn(&kvstore::Counters) -> u64| {
                    stats.iter().map(|it| of(&it.counters)).sum::<u64>()
                };
                let ended = sum(|c| c.nvme_written + c.nvme_write_failed);
                if begun.is_some_and(|begun| ended >= begun) && self.note_applied(count).await {
                    noted = count;
                }
                begun.get_or_insert(sum(|c| c.nvme_writes));
            }
            tokio::time::sleep(POLL).await;
        }
    }
}
