//! Purges. Every node keeps all tombstones in a durable log, in the order in which it learned them, and
//! hands its log to every member. No clock decides anything: whoever learns of a tombstone drops all
//! that matches it at that moment.

use crate::actors::block_manager::BlockManagerRef;
use crate::actors::messages::{BlockCall, OpenDisk};
use crate::blocks::purge_log::{PAGE, PurgeLog};
use crate::clock::Clock;
use crate::cluster::peers::{Answers, Peers};
use crate::events::{Event, Events};
use common::CliError;
use parking_lot::Mutex;
use protocol::block::StorageId;
use protocol::disk::DiskEvent;
use protocol::id::{Incarnation, NodeId};
use protocol::kv::{Blocks, Call, Reply, Tombstone};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tiers::nvme::NvmeTier;

/// Polling interval of the jobs.
const POLL: Duration = Duration::from_millis(500);
/// How long a starting node waits for a member that knows what it has missed.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(2);

/// How far the logs are exchanged with one incarnation of a member.
#[derive(Clone, Copy, Default)]
struct Progress {
    incarnation: Incarnation,
    confirmed: usize,
    heard: u64,
}

pub(crate) struct Purges {
    pub(crate) log: Arc<PurgeLog>,
    progress: Mutex<BTreeMap<NodeId, Progress>>,
    /// Held from a tombstone's arrival until the block manager has applied it.
    applying: tokio::sync::Mutex<()>,
    peers: Peers,
    block_manager: BlockManagerRef,
    events: Events,
}

impl Purges {
    pub(crate) fn new(
        log: Arc<PurgeLog>,
        peers: Peers,
        block_manager: BlockManagerRef,
        events: Events,
    ) -> Self {
        block_manager.send(kvstore::In::Purge {
            call: 0,
            blocks: Vec::new(),
            tombstones: log.count(),
        });
        let (progress, applying) = Default::default();
        Self { log, progress, applying, peers, block_manager, events }
    }

    /// Keeps and applies those that are new; returns how many blocks were removed. Goes on if it is dropped.
    pub(crate) async fn apply(
        self: &Arc<Self>,
        mut tombstones: Vec<Tombstone>,
    ) -> Result<u64, String> {
        let purges = self.clone();
        let work = tokio::spawn(async move {
            let Self { log, applying, block_manager, events, .. } = &*purges;
            let (_one, mut seen) = (applying.lock().await, BTreeSet::new());
            tombstones.retain(|it| !log.contains(it) && seen.insert(it.id));
            if tombstones.is_empty() {
                return Ok(0);
            }
            tokio::task::block_in_place(|| {
                if !tombstones.iter().all(Tombstone::is_genuine) {
                    return Err("a tombstone has a wrong signature".to_owned());
                }
                log.append(&tombstones).map_err(|error| error.message().to_owned())
            })?;
            tombstones.iter().for_each(|it| events.publish(Event::Purge(it.into())));
            let blocks = tombstones.into_iter().map(|it| it.blocks).collect();
            let done = block_manager
                .carry_out(|reply| BlockCall::Purge(blocks, log.count(), reply))
                .await?;
            events.publish(Event::Purged { blocks: done.blocks });
            Ok(done.blocks)
        });
        work.await.map_err(|error| error.to_string())?
    }

    fn progress(&self, member: NodeId) -> Progress {
        let incarnation =
            self.peers.members.view_of(&member, |view| view.incarnation).unwrap_or_default();
        let known = self.progress.lock().get(&member).copied();
        known
            .filter(|it| it.incarnation == incarnation)
            .unwrap_or(Progress { incarnation, ..Progress::default() })
    }

    /// Exchanges logs with a member until each has all of the other's.
    async fn exchange(self: &Arc<Self>, member: NodeId) -> Result<(), String> {
        loop {
            let before = self.progress(member);
            let ours = self.log.page(before.confirmed as u64);
            let confirmed = before.confirmed + ours.len();
            let Reply::Purges(theirs) =
                self.peers.call(member, &Call::Purges(ours, before.heard)).await?
            else {
                return Err("it answers something else".into());
            };
            let (heard, more) = (before.heard + theirs.len() as u64, theirs.len() == PAGE);
            self.apply(theirs).await?;
            self.progress.lock().insert(member, Progress { confirmed, heard, ..before });
            if !more && confirmed as u64 == self.log.count() {
                return Ok(());
            }
        }
    }

    /// Makes sure that a member has applied all purges that this node knows.
    pub(crate) async fn share(self: &Arc<Self>, member: NodeId) -> Result<(), String> {
        let count = self.log.count();
        if count == 0 || self.progress(member).confirmed as u64 >= count {
            return Ok(());
        }
        self.exchange(member).await
    }

    pub(crate) async fn share_with_all(self: &Arc<Self>) -> Answers<()> {
        let one = async |member| (member, self.share(member).await);
        futures::future::join_all(self.peers.members.others().into_iter().map(one)).await
    }

    /// Whether a member has told this process that it applied the tombstone at a position.
    pub(crate) fn has_confirmed(&self, member: &NodeId, position: usize) -> bool {
        self.progress.lock().get(member).is_some_and(|it| it.confirmed > position)
    }

    /// Orders a purge; returns its tombstone and how many blocks were removed here.
    pub(crate) async fn purge(
        self: &Arc<Self>,
        blocks: Blocks,
    ) -> Result<(Tombstone, u64), String> {
        let id =
            u128::from_le_bytes(common::entropy().map_err(|error| error.message().to_owned())?);
        let tombstone = Tombstone::sign(&self.peers.members.keypair, id, blocks, Clock::unix().0);
        let removed = self.apply(vec![tombstone.clone()]).await?;
        Ok((tombstone, removed))
    }

    /// Before a node serves blocks from before its start, it asks for the purges that it has missed.
    pub(crate) async fn catch_up(self: &Arc<Self>, has_bucket: bool) {
        let (members, kept) =
            (&self.peers.members, has_bucket || self.block_manager.blocks().await[2] > 0);
        let asked = async {
            while kept && !members.others().is_empty() {
                for member in members.others().into_iter().filter(|member| members.is_alive(member))
                {
                    if self.exchange(member).await.is_ok() {
                        return;
                    }
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let _ = tokio::time::timeout(CATCH_UP_WITHIN, asked).await;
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
            tokio::task::block_in_place(|| self.log.note_applied(&tier, self.log.count()));
        }
        Ok(())
    }

    /// Records that the first `count` purges are applied to all NVMe tiers; false if that fails for one.
    pub(crate) async fn note_applied(&self, count: u64) -> bool {
        let tiers = self.block_manager.disks().await;
        let noted = || tiers.iter().filter(|tier| self.log.note_applied(tier, count)).count();
        count == 0 || tokio::task::block_in_place(noted) == tiers.len()
    }

    /// Sends the log to members that lack a part of it.
    pub(crate) async fn spread(self: Arc<Self>) {
        loop {
            tokio::time::sleep(POLL).await;
            if self.log.count() > 0 {
                self.share_with_all().await;
            }
        }
    }

    /// A tombstone is applied to NVMe at every start, until the writes that were under way beside it have
    /// ended and their removal is durable. This records when that is so.
    pub(crate) async fn settle(self: Arc<Self>) {
        let mut noted = 0;
        loop {
            let count = self.log.count();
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
