//! Purges. Every node keeps all tombstones in a durable log, in the order in which it learned them, and
//! hands its log to every member. No clock decides anything: whoever learns of a tombstone drops all
//! that matches it at that moment.

use crate::blocks::orders::Answers;
use crate::clock::Clock;
use crate::node::Node;
use crate::startup::{get, put};
use common::CliError;
use common::entropy;
use protocol::disk::DiskBlock;
use protocol::id::{Incarnation, NodeId};
use protocol::kv::{Blocks, Call, Reply, Tombstone};
use protocol::sign::Keypair;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tiers::Records;
use tiers::nvme::NvmeTier;

const PAGE: usize = 1024;
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How long a starting node waits for a member that knows what it has missed.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(2);

/// How far two logs are exchanged with one life of a member.
#[derive(Clone, Copy, Default)]
struct Progress {
    life: Incarnation,
    confirmed: usize,
    heard: u64,
}

#[derive(Default)]
struct Log {
    all: Vec<Tombstone>,
    ids: BTreeSet<u128>,
    /// Positions by what they mean in the object store.
    by_blocks: BTreeMap<Blocks, Vec<usize>>,
    members: BTreeMap<NodeId, Progress>,
}

impl Log {
    fn push(&mut self, tombstone: Tombstone) {
        // An object does not know the prefixes before its own.
        let blocks = match &tombstone.blocks {
            Blocks::Prefix(tenant, _) => Blocks::Tenant(tenant.clone()),
            blocks => blocks.clone(),
        };
        self.by_blocks.entry(blocks).or_default().push(self.all.len());
        self.ids.insert(tombstone.id);
        self.all.push(tombstone);
    }
}

pub(crate) struct Purges {
    keypair: Keypair,
    log: Mutex<Log>,
    /// Held from a tombstone's arrival until the block manager has applied it.
    applying: tokio::sync::Mutex<()>,
}

/// Under this key a tier's folder has the number of tombstones whose blocks are surely gone from it.
fn folder(tier: &NvmeTier) -> [u8; 32] {
    blake3::hash(tier.dir().as_os_str().as_encoded_bytes()).into()
}

impl Purges {
    pub(crate) fn load(records: &Records, keypair: Keypair) -> Result<Self, CliError> {
        let mut log = Log::default();
        while let Some(tombstone) =
            get(records, "tombstone", &(log.all.len() as u64).to_be_bytes())?
        {
            log.push(tombstone);
        }
        Ok(Self { keypair, log: Mutex::new(log), applying: Default::default() })
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn count(&self) -> u64 {
        self.log().all.len() as u64
    }

    pub(crate) fn page(&self, from: u64) -> Vec<Tombstone> {
        self.log().all.iter().skip(from as usize).take(PAGE).cloned().collect()
    }

    /// Stands for those of the first `known` tombstones that mean a block. An object carries the mark of
    /// its writer, so it is purged once a reader comes to another.
    pub(crate) fn mark(&self, block: &DiskBlock, known: u64) -> u128 {
        let owner =
            block.claims.first().map(|it| Blocks::of_owner(&it.tenant, it.session.as_ref()));
        let meant = owner.into_iter().flatten().chain([Blocks::Producer(block.signed.producer)]);
        let log = self.log();
        let positions = meant.filter_map(|blocks| log.by_blocks.get(&blocks)).flatten();
        positions.filter(|at| (**at as u64) < known).fold(0, |mark, at| mark ^ log.all[*at].id)
    }

    /// What the block manager must know before it hears what these tiers hold.
    pub(crate) fn at_start<'a>(
        &self,
        records: &Records,
        tiers: impl Iterator<Item = &'a NvmeTier>,
    ) -> Result<kvstore::In, CliError> {
        let mut clean = self.count();
        for tier in tiers {
            clean = clean.min(get(records, "purged", &folder(tier))?.unwrap_or(0));
        }
        let blocks = self.log().all[clean as usize..].iter().map(|it| it.blocks.clone()).collect();
        Ok(kvstore::In::Purge { call: 0, blocks, tombstones: self.count() })
    }
}

impl Node {
    /// Keeps and applies those that are new; returns the blocks that went. Goes on if it is dropped.
    pub(crate) async fn apply_purges(
        self: &Arc<Self>,
        mut tombstones: Vec<Tombstone>,
    ) -> Result<u64, String> {
        let node = self.clone();
        let work = tokio::spawn(async move {
            let _one = node.purges.applying.lock().await;
            let (first, mut seen) = (node.purges.count(), BTreeSet::new());
            tombstones.retain(|it| !node.purges.log().ids.contains(&it.id) && seen.insert(it.id));
            if tombstones.is_empty() {
                return Ok(0);
            }
            tokio::task::block_in_place(|| {
                if !tombstones.iter().all(Tombstone::is_genuine) {
                    return Err("a tombstone has a wrong signature".to_owned());
                }
                let keep =
                    |(at, it): (u64, _)| put(&node.records, "tombstone", &at.to_be_bytes(), it);
                (first..)
                    .zip(&tombstones)
                    .try_for_each(keep)
                    .map_err(|fault| fault.message().to_owned())
            })?;
            let blocks = tombstones.iter().map(|it| it.blocks.clone()).collect();
            for tombstone in tombstones {
                node.audit.note("purge", crate::admin::blocks::tombstone(&tombstone));
                node.purges.log().push(tombstone);
            }
            let tombstones = node.purges.count();
            let done = node
                .board
                .ask_store(|call| kvstore::In::Purge { call, blocks, tombstones })
                .await?;
            node.audit.note("purged", json!({ "blocks": done.blocks }));
            Ok(done.blocks)
        });
        work.await.map_err(|error| error.to_string())?
    }

    fn progress(&self, member: NodeId) -> Progress {
        let life = self.view_of(&member, |view| view.incarnation).unwrap_or_default();
        let known = self.purges.log().members.get(&member).copied();
        known.filter(|it| it.life == life).unwrap_or(Progress { life, ..Progress::default() })
    }

    /// Exchanges logs with a member until each has all of the other's.
    async fn exchange_purges(self: &Arc<Self>, member: NodeId) -> Result<(), String> {
        loop {
            let before = self.progress(member);
            let ours = self.purges.page(before.confirmed as u64);
            let confirmed = before.confirmed + ours.len();
            let Reply::Purges(theirs) =
                self.call(member, &Call::Purges(ours, before.heard)).await?
            else {
                return Err("it answers something else".into());
            };
            let (heard, more) = (before.heard + theirs.len() as u64, theirs.len() == PAGE);
            self.apply_purges(theirs).await?;
            self.purges.log().members.insert(member, Progress { confirmed, heard, ..before });
            if !more && confirmed as u64 == self.purges.count() {
                return Ok(());
            }
        }
    }

    /// Makes sure that a member has applied all purges that this node knows.
    pub(crate) async fn share_purges(self: &Arc<Self>, member: NodeId) -> Result<(), String> {
        let count = self.purges.count();
        if count == 0 || self.progress(member).confirmed as u64 >= count {
            return Ok(());
        }
        self.exchange_purges(member).await
    }

    pub(crate) async fn share_purges_with_all(self: &Arc<Self>) -> Answers<()> {
        let one = async |member| (member, self.share_purges(member).await);
        futures::future::join_all(self.others().into_iter().map(one)).await
    }

    /// Whether a member has ever told this life of the node that it applied the tombstone at a position.
    pub(crate) fn has_confirmed(&self, member: &NodeId, position: usize) -> bool {
        self.purges.log().members.get(member).is_some_and(|it| it.confirmed > position)
    }

    /// Orders a purge; returns its tombstone and the blocks that went here.
    pub(crate) async fn purge(
        self: &Arc<Self>,
        blocks: Blocks,
    ) -> Result<(Tombstone, u64), String> {
        let id = u128::from_le_bytes(entropy().map_err(|fault| fault.message().to_owned())?);
        let tombstone = Tombstone::sign(&self.purges.keypair, id, blocks, Clock::unix().0);
        let gone = self.apply_purges(vec![tombstone.clone()]).await?;
        self.bucket.iter().for_each(|bucket| bucket.sweep_soon());
        Ok((tombstone, gone))
    }

    /// Before a node serves blocks of an earlier life, it asks for the purges that it has missed.
    pub(crate) async fn catch_up_on_purges(self: &Arc<Self>) {
        let kept = self.bucket.is_some() || crate::admin::status::blocks(self).await[2] > 0;
        let asked = async {
            while kept && !self.others().is_empty() {
                for member in self.others().into_iter().filter(|member| self.is_alive(member)) {
                    if self.exchange_purges(member).await.is_ok() {
                        return;
                    }
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let _ = tokio::time::timeout(CATCH_UP_WITHIN, asked).await;
    }

    /// Notes for each NVMe folder that the blocks of so many tombstones are gone; false if one fails.
    pub(crate) fn note_purged(&self, tombstones: u64) -> bool {
        let tiers: Vec<_> = self.board.disks().values().cloned().collect();
        let note = |tier: &&Arc<NvmeTier>| {
            tier.flush() && put(&self.records, "purged", &folder(tier), &tombstones).is_ok()
        };
        tombstones == 0
            || tokio::task::block_in_place(|| tiers.iter().filter(note).count() == tiers.len())
    }
}

/// Hands the log to members that lack a part of it.
pub(crate) async fn spread(node: Arc<Node>) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        if node.purges.count() > 0 {
            node.share_purges_with_all().await;
        }
    }
}

/// A tombstone is applied to NVMe at every start, until the writes that were under way beside it have
/// ended and their removal is durable.
pub(crate) async fn settle(node: Arc<Node>) {
    let mut noted = 0;
    loop {
        let count = node.purges.count();
        drop(node.purges.applying.lock().await);
        let mut begun = None;
        while count > noted {
            tokio::time::sleep(LOOK_EVERY).await;
            let stats = crate::admin::status::store_stats(&node).await;
            let sum = |of: fn(&kvstore::Counters) -> u64| {
                stats.iter().map(|it| of(&it.counters)).sum::<u64>()
            };
            let ended = sum(|c| c.nvme_written + c.nvme_write_failed);
            if begun.is_some_and(|begun| ended >= begun) && node.note_purged(count) {
                noted = count;
            }
            begun.get_or_insert(sum(|c| c.nvme_writes));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
