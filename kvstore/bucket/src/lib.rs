//! Object storage: a peer that never computes. It is asked only while that is quicker than computing,
//! and whatever goes wrong with it costs time alone.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::indexing_slicing)] // does I/O

mod config;
mod object;
mod sweep;

pub use config::Config;

use futures::future::join_all;
use futures::{FutureExt, StreamExt};
use kernels::Pool;
use kvstore::Search;
use object::{HEAD_MAX, Head, Seal};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use parking_lot::Mutex;
use protocol::block::{BlockKey, SignedDigest, SlotRef};
use protocol::disk::DiskBlock;
use protocol::op::{FetchOp, Fetched};
use protocol::time::Span;
use protocol::trust::UnixTime;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Longest single operation, and longest search for a prompt.
const WITHIN: Duration = Duration::from_secs(30);
const SEARCH_WITHIN: Duration = Duration::from_secs(2);
/// After a failure nothing is written for so long, and nothing is searched until a write succeeds.
const REST: Duration = Duration::from_secs(5);
const AT_ONCE: usize = 16;

/// What the bucket must know of the cluster.
pub trait Cluster: Send + Sync {
    /// The XOR of the ids of those of the first `known` purges that match a block. An object carries the
    /// mark that its writer computed, and is purged once readers compute another.
    fn purge_mark(&self, block: &DiskBlock, known: u64) -> u128;
    /// A signature of this digest that peers accept.
    fn vouch(&self, key: BlockKey, signed: SignedDigest) -> SignedDigest;
    /// The wall clock.
    fn now(&self) -> UnixTime;
}

#[derive(Default)]
struct Health {
    /// The last failure, until a write succeeds.
    failure: Option<(Instant, String)>,
    /// Blocks by outcome.
    counts: BTreeMap<&'static str, u64>,
}

/// A cluster's objects in one store.
pub struct Bucket {
    store: Box<dyn ObjectStore>,
    /// The folder of this cluster's objects.
    root: Path,
    seal: Arc<Seal>,
    keep_days: u32,
    cluster: Box<dyn Cluster>,
    health: Mutex<Health>,
}

impl Bucket {
    /// Clusters with one `secret` share their objects, and others do not see them. Nothing is sent yet.
    pub fn open(
        config: &Config,
        secret: &[u8; 32],
        cluster: Box<dyn Cluster>,
    ) -> Result<Self, String> {
        let (store, path) = config.client().map_err(|error| error.to_string())?;
        let name =
            blake3::Hash::from(blake3::derive_key("dynamo-node 2026-12 object folder", secret));
        let root = path.parts().chain([name.to_hex()[..32].to_owned().into()]).collect();
        let (seal, keep_days) = (Arc::new(Seal::new(secret)), config.keep_days);
        Ok(Self { store, root, seal, keep_days, cluster, health: Mutex::default() })
    }

    fn count(&self, outcome: &'static str) {
        *self.health.lock().counts.entry(outcome).or_default() += 1;
    }

    /// Blocks by outcome, since the start.
    pub fn counts(&self) -> [(&'static str, u64); 6] {
        let health = self.health.lock();
        let names = ["written", "not_written", "read", "corrupt", "purged", "deleted"];
        names.map(|name| (name, health.counts.get(name).copied().unwrap_or(0)))
    }

    /// Why it fails now, with the remedy.
    pub fn failure(&self) -> Option<String> {
        let (_, why) = self.health.lock().failure.clone()?;
        Some(format!(
            "the bucket fails, and the node goes on without it; check [bucket] and its credentials: {why}"
        ))
    }

    /// The folder of this cluster's objects.
    pub fn folder(&self) -> &str {
        self.root.as_ref()
    }

    /// Returns when a write has succeeded, which shows that the bucket exists and the credentials work.
    pub async fn check(&self) {
        let path = self.root.parts().chain(["check".into()]).collect();
        while self.put(&path, Vec::new()).await.is_none() {
            tokio::time::sleep(REST).await;
        }
    }

    fn rests(&self) -> bool {
        self.health.lock().failure.as_ref().is_some_and(|(since, _)| since.elapsed() < REST)
    }

    fn path(&self, key: &BlockKey) -> Path {
        self.root
            .parts()
            .chain([format!("{:016x}", key.storage.0).into(), key.prefix.to_string().into()])
            .collect()
    }

    /// `None` if the object is absent or the operation fails.
    async fn attempt<T>(
        &self,
        operation: impl Future<Output = object_store::Result<T>>,
    ) -> Option<T> {
        // The client panics at some settings that it cannot put into a request.
        let operation = std::panic::AssertUnwindSafe(operation).catch_unwind();
        let why = match tokio::time::timeout(WITHIN, operation).await {
            Ok(Ok(Ok(value))) => return Some(value),
            Ok(Ok(Err(object_store::Error::NotFound { .. }))) => return None,
            Ok(Ok(Err(error))) => error.to_string(),
            Ok(Err(_)) => "an option or credential has a character that HTTP does not allow".into(),
            Err(_) => format!("no answer within {} s", WITHIN.as_secs()),
        };
        self.failed(why);
        None
    }

    fn failed(&self, why: String) {
        let why = why.chars().filter(|c| !c.is_control()).take(400).collect();
        let first = self.health.lock().failure.replace((Instant::now(), why)).is_none();
        self.failure().iter().filter(|_| first).for_each(|text| tracing::warn!("{text}"));
    }

    /// Only a write shows that all is well: a bucket that does not exist reads like an empty one.
    async fn put(&self, path: &Path, object: Vec<u8>) -> Option<()> {
        let put = async { Ok(self.store.put(path, object.into()).await) };
        self.attempt(put).await?.map_err(|error| self.failed(error.to_string())).ok()?;
        if self.health.lock().failure.take().is_some() {
            tracing::info!("the bucket works again");
        }
        Some(())
    }

    /// `Some(None)` for an object that does not open.
    async fn head(&self, key: &BlockKey) -> Option<Option<Head>> {
        let start = self.attempt(self.store.get_range(&self.path(key), 0..HEAD_MAX)).await?;
        Some(self.seal.head(key, &mut start.to_vec()))
    }

    /// How many of a prompt's `keys` it has from the first on, as far as is found `within` this time; and how
    /// long its first answer took. Where the model needs a checkpoint, the keys found end at one.
    pub async fn search(&self, keys: &[BlockKey], within: Duration) -> (usize, Duration) {
        let has = async |key: BlockKey| {
            let head = self.head(&key).await;
            head.as_ref().filter(|head| head.is_none()).inspect(|_| self.count("corrupt"));
            head.flatten().is_some_and(|head| self.is_current(&head))
        };
        let (mut search, began, mut first) = (Search::new(keys), Instant::now(), None);
        let rounds = async {
            while let wanted @ [_, ..] = &search.wanted()[..] {
                search.answer(&join_all(wanted.iter().copied().map(has)).await);
                first.get_or_insert_with(|| began.elapsed());
            }
        };
        let _ = tokio::time::timeout(within.min(SEARCH_WITHIN), rounds).await;
        if first.is_none() && within >= SEARCH_WITHIN {
            self.failed(format!("no answer within {} s", SEARCH_WITHIN.as_secs()));
        }
        (search.usable(), first.unwrap_or(began.elapsed()))
    }

    fn is_purged(&self, head: &Head) -> bool {
        head.mark != self.cluster.purge_mark(&head.block, u64::MAX)
    }

    fn is_current(&self, head: &Head) -> bool {
        let current = !self.is_purged(head);
        if !current {
            self.count("purged");
        }
        current
    }

    async fn read(&self, pool: &Arc<Pool>, key: BlockKey, slot: SlotRef) -> Option<Fetched> {
        let path = self.path(&key);
        let get = async {
            let found = self.store.get(&path).await?;
            // What is far too long is no block, and is not read.
            let fits = found.meta.size <= pool.slot_bytes() as u64 + 2 * HEAD_MAX;
            if fits { found.bytes().await.map(Vec::from) } else { Ok(Vec::new()) }
        };
        let (mut object, seal) = (self.attempt(get).await?, self.seal.clone());
        let open = move || {
            let (head, bytes) = seal.open(&key, &mut object)?;
            head.block.signed.covers(&key, bytes).then(|| (head, bytes.to_vec()))
        };
        let Some((head, bytes)) = tokio::task::spawn_blocking(open).await.ok()? else {
            self.count("corrupt");
            return Some(Fetched::Corrupt);
        };
        self.is_current(&head).then_some(())?;
        pool.writer(slot.slot.0, slot.generation.0)
            .ok()?
            .get_mut(..bytes.len())?
            .copy_from_slice(&bytes);
        let (signed, mut claims) = (self.cluster.vouch(key, head.block.signed), head.block.claims);
        let passed = Span::secs(self.cluster.now().0.saturating_sub(head.unix));
        for claim in &mut claims {
            claim.ttl = claim.ttl.map(|ttl| Span(ttl.0.saturating_sub(passed.0)));
        }
        self.count("read");
        Some(Fetched::Verified(Box::new(signed), claims))
    }

    /// Reads blocks into their DRAM slots until the `deadline`. Dropping the future ends all writes. Returns
    /// the bytes read, if the fetch was large enough to measure the bandwidth.
    pub async fn fetch(
        &self,
        op: &FetchOp,
        pool: &Arc<Pool>,
        deadline: Instant,
        progress: &mpsc::Sender<(usize, Fetched)>,
    ) -> Option<u64> {
        let one = |at: usize| async move {
            let (key, slot) = op.blocks[at];
            (at, self.read(pool, key, slot).await.unwrap_or(Fetched::Absent))
        };
        let mut results =
            futures::stream::iter(0..op.blocks.len()).map(one).buffer_unordered(AT_ONCE);
        let mut read = 0;
        while let Ok(Some(result)) = tokio::time::timeout_at(deadline.into(), results.next()).await
        {
            read += 1;
            let _ = progress.send(result).await;
        }
        (op.blocks.len() >= AT_ONCE).then_some(op.block_bytes * read.max(1))
    }

    /// Writes a block of `pool`, unless the bucket has just failed.
    pub async fn upload(&self, pool: &Arc<Pool>, upload: kvstore::Upload) {
        self.count(self.write(pool, upload).await.map_or("not_written", |()| "written"));
    }

    async fn write(&self, pool: &Arc<Pool>, upload: kvstore::Upload) -> Option<()> {
        let kvstore::Upload { from, block, tombstones, .. } = upload;
        (!self.rests()).then_some(())?;
        let bytes = pool.reader(from.slot.0, from.generation.0).ok()?;
        let (path, mark) = (self.path(&block.key), self.cluster.purge_mark(&block, tombstones));
        let (head, seal, mut salt) =
            (Head { block, unix: self.cluster.now().0, mark }, self.seal.clone(), [0; 32]);
        getrandom::fill(&mut salt).ok()?;
        let object =
            tokio::task::spawn_blocking(move || seal.close(&head, &bytes, &salt)).await.ok()??;
        self.put(&path, object).await
    }
}
