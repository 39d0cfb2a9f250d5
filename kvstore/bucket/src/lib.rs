//! Object storage: a peer that never computes. It is asked only while that is quicker than computing,
//! and whatever goes wrong with it costs time alone.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::indexing_slicing)] // does I/O

mod config;
mod fault;
mod health;
mod object;
mod sweep;

pub use config::Config;

use futures::future::join_all;
use futures::{FutureExt, StreamExt};
use health::{Access, Health};
use kernels::Pool;
use kvstore::Search;
use object::{HEAD_MAX, Head, Seal};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutPayload};
use parking_lot::Mutex;
use protocol::block::{BlockKey, SignedDigest, SlotRef};
use protocol::disk::DiskBlock;
use protocol::op::{FetchOp, Fetched};
use protocol::time::Span;
use protocol::trust::UnixTime;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc};

/// Longest operation on a folder. The clients of other stores have the option `timeout`.
const FOLDER_WITHIN: Duration = Duration::from_secs(30);
const SEARCH_WITHIN: Duration = Duration::from_secs(2);
/// A block waits so long for a bucket that fails, and looks so often. Those behind it wait in the block manager.
const UPLOAD_WITHIN: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Computing a block again is better than a long wait for it, but nobody waits for a sweep.
const RETRIES: usize = 1;
const SWEEP_RETRIES: usize = 8;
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

/// A cluster's objects in one store.
pub struct Bucket {
    store: Box<dyn ObjectStore>,
    /// The same store, with more retries.
    sweeper: Box<dyn ObjectStore>,
    within: Duration,
    /// Whether a version in the answer to a write means that old ones are kept. GCS always tells one.
    tells_versioning: bool,
    /// The folder of this cluster's objects.
    root: Path,
    seal: Arc<Seal>,
    keep_days: u32,
    cluster: Box<dyn Cluster>,
    health: Mutex<Health>,
    failing: Notify,
    /// Blocks by outcome.
    counts: Mutex<BTreeMap<&'static str, u64>>,
}

impl Bucket {
    /// Clusters with one `secret` share their objects, and others do not see them. Nothing is sent yet.
    pub fn open(
        config: &Config,
        secret: &[u8; 32],
        cluster: Box<dyn Cluster>,
    ) -> Result<Self, String> {
        let (store, path) = config.client(RETRIES).map_err(|error| error.to_string())?;
        let (sweeper, _) = config.client(SWEEP_RETRIES).map_err(|error| error.to_string())?;
        let name =
            blake3::Hash::from(blake3::derive_key("dynamo-node 2026-12 object folder", secret));
        let root = path.parts().chain([name.to_hex()[..32].to_owned().into()]).collect();
        let (seal, keep_days) = (Arc::new(Seal::new(secret)), config.keep_days);
        let within = config.folder().map_or(Duration::MAX, |_| FOLDER_WITHIN);
        let (tells_versioning, (health, failing, counts)) =
            (!config.url.starts_with("gs:"), Default::default());
        Ok(Self {
            store,
            sweeper,
            within,
            tells_versioning,
            root,
            seal,
            keep_days,
            cluster,
            health,
            failing,
            counts,
        })
    }

    fn count(&self, outcome: &'static str) {
        *self.counts.lock().entry(outcome).or_default() += 1;
    }

    /// Blocks by outcome, since the start.
    pub fn counts(&self) -> [(&'static str, u64); 6] {
        let counts = self.counts.lock();
        let names = ["written", "not_written", "read", "corrupt", "purged", "deleted"];
        names.map(|name| (name, counts.get(name).copied().unwrap_or(0)))
    }

    /// Whether it is searched now.
    pub fn is_readable(&self) -> bool {
        !self.health.lock().is_unreadable
    }

    /// Why it is not written now, with the remedy.
    pub fn failure(&self) -> Option<String> {
        self.health.lock().failure()
    }

    /// All that its operator should mend.
    pub fn warnings(&self) -> Vec<String> {
        self.health.lock().warnings()
    }

    /// The folder of this cluster's objects.
    pub fn folder(&self) -> &str {
        self.root.as_ref()
    }

    /// Checks the rights at once, and again for as long as the bucket fails. Only a write shows that all is well: a
    /// bucket that does not exist reads like an empty one. Never returns.
    pub async fn watch(&self) {
        let mut first = true;
        loop {
            let check = self.named("check");
            if self.put(&check, Vec::new()).await.is_some() {
                self.health.lock().checked();
                if std::mem::take(&mut first) {
                    let failure = self.may_sweep().await.err();
                    self.health.lock().swept(failure);
                }
            } else if !self.is_readable() && self.run(self.store.head(&check)).await.is_ok() {
                self.health.lock().is_unreadable = false;
            }
            loop {
                let rest = self.health.lock().rest();
                match rest {
                    Some(rest) => break tokio::time::sleep(rest).await,
                    None => self.failing.notified().await,
                }
            }
        }
    }

    /// An object that is not a block.
    fn named(&self, name: &str) -> Path {
        self.root.parts().chain([name.into()]).collect()
    }

    fn path(&self, key: &BlockKey) -> Path {
        self.root
            .parts()
            .chain([format!("{:016x}", key.storage.0).into(), key.prefix.to_string().into()])
            .collect()
    }

    /// `None` if the object is absent.
    async fn run<T>(
        &self,
        operation: impl Future<Output = object_store::Result<T>>,
    ) -> Result<Option<T>, String> {
        // The client panics at some settings that it cannot put into a request.
        let operation = std::panic::AssertUnwindSafe(operation).catch_unwind();
        match tokio::time::timeout(self.within, operation).await {
            Ok(Ok(Ok(value))) => Ok(Some(value)),
            Ok(Ok(Err(object_store::Error::NotFound { .. }))) => Ok(None),
            Ok(Ok(Err(error))) => Err(fault::cause(&error)),
            Ok(Err(_)) => {
                Err("an option or credential has a character that HTTP does not allow".into())
            }
            Err(_) => Err(format!("no answer within {} s", self.within.as_secs())),
        }
    }

    /// Takes the bucket out of use.
    fn failed(&self, access: Access, why: String) {
        self.health.lock().failed(access, why);
        self.failing.notify_one();
    }

    async fn put(&self, path: &Path, object: impl Into<PutPayload>) -> Option<()> {
        // "Not found" is the bucket then.
        let put = async { Ok(self.store.put(path, object.into()).await) };
        let done = self.run(put).await.transpose()?;
        let done = done.and_then(|it| it.map_err(|error| fault::cause(&error)));
        let done = done.map_err(|why| self.failed(Access::Write, why)).ok()?;
        let has_version = done.version.is_some_and(|it| it != "null");
        self.health.lock().set_versioned(self.tells_versioning && has_version);
        Some(())
    }

    /// `Some(None)` for an object that does not open.
    async fn head(
        &self,
        store: &dyn ObjectStore,
        key: &BlockKey,
    ) -> Result<Option<Option<Head>>, String> {
        let start = self.run(store.get_range(&self.path(key), 0..HEAD_MAX)).await?;
        Ok(start.map(|start| self.seal.head(key, &mut start.to_vec())))
    }

    /// How many of a prompt's `keys` it has from the first on, as far as is found `within` this time; and how
    /// long its first answer took. Where the model needs a checkpoint, the keys found end at one.
    pub async fn search(&self, keys: &[BlockKey], within: Duration) -> (usize, Duration) {
        let has = async |key: BlockKey| {
            let head = self.head(&*self.store, &key).await;
            let head = head.map_err(|why| self.failed(Access::Read, why)).ok().flatten();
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
            self.failed(Access::Read, format!("no answer within {} s", SEARCH_WITHIN.as_secs()));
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
        let object = self.run(get).await.map_err(|why| self.failed(Access::Read, why)).ok()?;
        let (mut object, seal) = (object?, self.seal.clone());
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

    /// Writes a block of `pool`. It waits for a while if the bucket fails.
    pub async fn upload(&self, pool: &Arc<Pool>, upload: kvstore::Upload) {
        self.count(self.write(pool, upload).await.map_or("not_written", |()| "written"));
    }

    async fn write(&self, pool: &Arc<Pool>, upload: kvstore::Upload) -> Option<()> {
        let kvstore::Upload { from, block, tombstones, .. } = upload;
        let bytes = pool.reader(from.slot.0, from.generation.0).ok()?;
        let (path, mark) = (self.path(&block.key), self.cluster.purge_mark(&block, tombstones));
        let (head, seal, mut salt) =
            (Head { block, unix: self.cluster.now().0, mark }, self.seal.clone(), [0; 32]);
        getrandom::fill(&mut salt).ok()?;
        let close = move || Some((PutPayload::from(seal.close(&head, &bytes, &salt)?), head));
        let ((object, head), began) =
            (tokio::task::spawn_blocking(close).await.ok()??, Instant::now());
        // The sweep of a purge may be over by the time that the bucket takes the block.
        while began.elapsed() < UPLOAD_WITHIN && !self.is_purged(&head) {
            if self.failure().is_none() && self.put(&path, object.clone()).await.is_some() {
                self.health.lock().written();
                return Some(());
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        None
    }
}
