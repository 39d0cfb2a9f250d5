//! Object storage: a peer that never computes. It is asked only while that is quicker than computing,
//! and whatever goes wrong with it costs time alone.

mod object;
mod sweep;

pub(crate) use sweep::sweep;

use crate::clock::Clock;
use crate::config::BucketConfig;
use crate::node::Node;
use common::CliError;
use futures::future::join_all;
use futures::{FutureExt, StreamExt};
use kvstore::Search;
use object::{HEAD_MAX, Head, Seal};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use protocol::block::{BlockKey, SignedDigest, SlotRef};
use protocol::op::{FetchOp, Fetched};
use protocol::sign::Keypair;
use protocol::time::Span;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc};

/// Longest single operation, and longest search for a prompt.
const WITHIN: Duration = Duration::from_secs(30);
const PROBE_WITHIN: Duration = Duration::from_secs(2);
/// After a failure nothing is written for so long, and nothing is searched until a write succeeds.
const REST: Duration = Duration::from_secs(5);
const AT_ONCE: usize = 16;

#[derive(Default)]
struct Health {
    /// Seconds for a small read, and for each byte of a fetch. Smoothed; 0 until measured.
    latency: f64,
    per_byte: f64,
    /// The last failure, until something succeeds.
    failure: Option<(Instant, String)>,
    /// Blocks by what became of them.
    counts: BTreeMap<&'static str, u64>,
}

fn smooth(mean: &mut f64, value: f64) {
    *mean = if *mean > 0.0 { *mean * 0.7 + value * 0.3 } else { value };
}

pub(crate) struct Bucket {
    store: Box<dyn ObjectStore>,
    /// The folder of this cluster's objects.
    root: Path,
    seal: Arc<Seal>,
    keypair: Keypair,
    health: Mutex<Health>,
    sweep: Notify,
}

impl Bucket {
    /// Clusters with one `secret` share their objects, and others do not see them.
    pub(crate) fn open(
        config: &BucketConfig,
        secret: &[u8; 32],
        keypair: Keypair,
    ) -> Result<Option<Self>, CliError> {
        let Some((store, path)) = config.open()? else { return Ok(None) };
        let name =
            blake3::Hash::from(blake3::derive_key("dynamo-node 2026-12 object folder", secret));
        let root = path.parts().chain([name.to_hex()[..32].to_owned().into()]).collect();
        let seal = Arc::new(Seal::new(secret));
        Ok(Some(Self {
            store,
            root,
            seal,
            keypair,
            health: Mutex::default(),
            sweep: Notify::new(),
        }))
    }

    fn health(&self) -> MutexGuard<'_, Health> {
        self.health.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn count(&self, what: &'static str) {
        *self.health().counts.entry(what).or_default() += 1;
    }

    pub(crate) fn counts(&self) -> [(&'static str, u64); 6] {
        let health = self.health();
        let names = ["written", "not_written", "read", "corrupt", "purged", "deleted"];
        names.map(|name| (name, health.counts.get(name).copied().unwrap_or(0)))
    }

    /// What is wrong with it, for people.
    pub(crate) fn failure(&self) -> Option<String> {
        let (_, why) = self.health().failure.clone()?;
        Some(format!(
            "the bucket fails, and the node goes on without it; check [bucket] and its credentials: {why}"
        ))
    }

    pub(crate) fn status(&self) -> Value {
        let blocks: BTreeMap<_, _> = self.counts().into();
        let (failure, latency_ms) = (self.failure(), self.health().latency * 1e3);
        json!({ "folder": self.root.as_ref(), "failure": failure, "latency_ms": latency_ms, "blocks": blocks })
    }

    pub(crate) fn sweep_soon(&self) {
        self.sweep.notify_one();
    }

    fn rests(&self) -> bool {
        self.health().failure.as_ref().is_some_and(|(since, _)| since.elapsed() < REST)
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
        let first = self.health().failure.replace((Instant::now(), why)).is_none();
        self.failure().iter().filter(|_| first).for_each(|text| tracing::warn!("{text}"));
    }

    /// Only a write shows that all is well: a bucket that does not exist reads like an empty one.
    async fn put(&self, path: &Path, object: Vec<u8>) -> Option<()> {
        let put = async { Ok(self.store.put(path, object.into()).await) };
        self.attempt(put).await?.map_err(|error| self.failed(error.to_string())).ok()?;
        if self.health().failure.take().is_some() {
            tracing::info!("the bucket works again");
        }
        Some(())
    }

    /// `Some(None)` for an object that does not open.
    async fn head(&self, key: &BlockKey) -> Option<Option<Head>> {
        let start = self.attempt(self.store.get_range(&self.path(key), 0..HEAD_MAX)).await?;
        Some(self.seal.head(key, &mut start.to_vec()))
    }

    /// How many of a prompt's `keys` it has from the first on, if reading all their `bytes` is quicker
    /// than to `compute` them. Where the model needs a checkpoint, they end at one.
    pub(crate) async fn probe(
        &self,
        node: &Node,
        keys: &[BlockKey],
        bytes: u64,
        compute: Duration,
    ) -> usize {
        let slower = {
            let mut health = self.health();
            let slower =
                health.latency * 4.0 + health.per_byte * bytes as f64 > compute.as_secs_f64();
            if slower {
                // So that it is measured again some time.
                (health.latency, health.per_byte) = (health.latency * 0.95, health.per_byte * 0.95);
            }
            slower
        };
        if slower || self.health().failure.is_some() || keys.is_empty() {
            return 0;
        }
        let has = async |key: BlockKey| {
            let head = self.head(&key).await;
            head.as_ref().filter(|head| head.is_none()).inspect(|_| self.count("corrupt"));
            head.flatten().is_some_and(|head| self.is_current(node, &head))
        };
        let (mut search, began, mut first) = (Search::new(keys), Instant::now(), None);
        let rounds = async {
            while let wanted @ [_, ..] = &search.wanted()[..] {
                search.answer(&join_all(wanted.iter().copied().map(has)).await);
                first.get_or_insert_with(|| began.elapsed());
            }
        };
        let _ = tokio::time::timeout((compute / 2).min(PROBE_WITHIN), rounds).await;
        if first.is_none() && compute / 2 >= PROBE_WITHIN {
            self.failed(format!("no answer within {} s", PROBE_WITHIN.as_secs()));
        }
        smooth(&mut self.health().latency, first.unwrap_or(began.elapsed()).as_secs_f64());
        search.usable()
    }

    fn is_current(&self, node: &Node, head: &Head) -> bool {
        let current = head.mark == node.purges.mark(&head.block, u64::MAX);
        if !current {
            self.count("purged");
        }
        current
    }

    async fn read(
        &self,
        node: &Node,
        pool: &Arc<kernels::Pool>,
        key: BlockKey,
        slot: SlotRef,
    ) -> Option<Fetched> {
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
        self.is_current(node, &head).then_some(())?;
        pool.writer(slot.slot.0, slot.generation.0)
            .ok()?
            .get_mut(..bytes.len())?
            .copy_from_slice(&bytes);
        let (mut signed, mut claims) = (head.block.signed, head.block.claims);
        // Peers take no block from a producer that is gone, so this node vouches for it.
        if !node.roster.is_member(&signed.producer, Clock::unix()) {
            signed = SignedDigest::sign(&self.keypair, node.incarnation, key, signed.digest);
        }
        let passed = Span::secs(Clock::unix().0.saturating_sub(head.unix));
        for claim in &mut claims {
            claim.ttl = claim.ttl.map(|ttl| Span(ttl.0.saturating_sub(passed.0)));
        }
        self.count("read");
        Some(Fetched::Verified(Box::new(signed), claims))
    }

    /// Reads blocks into their DRAM slots. Dropping the future ends all writes.
    pub(crate) async fn fetch(
        &self,
        node: &Node,
        op: &FetchOp,
        pool: &Arc<kernels::Pool>,
        progress: &mpsc::Sender<(usize, Fetched)>,
    ) {
        let (began, mut read) = (Instant::now(), 0);
        let one = |at: usize| async move {
            let (key, slot) = op.blocks[at];
            (at, self.read(node, pool, key, slot).await.unwrap_or(Fetched::Absent))
        };
        let mut results =
            futures::stream::iter(0..op.blocks.len()).map(one).buffer_unordered(AT_ONCE);
        let deadline = node.clock.instant(op.deadline).into();
        while let Ok(Some(result)) = tokio::time::timeout_at(deadline, results.next()).await {
            read += 1;
            let _ = progress.send(result).await;
        }
        if op.blocks.len() >= AT_ONCE {
            let bytes = op.block_bytes as f64 * f64::from(read).max(1.0);
            smooth(&mut self.health().per_byte, began.elapsed().as_secs_f64() / bytes);
        }
    }

    async fn write(&self, node: &Node, upload: kvstore::Upload) -> Option<()> {
        let kvstore::Upload { from, block, tombstones, .. } = upload;
        let pool = node.dram.get(&block.key.storage).filter(|_| !self.rests())?;
        let bytes = pool.reader(from.slot.0, from.generation.0).ok()?;
        let (path, mark, seal) =
            (self.path(&block.key), node.purges.mark(&block, tombstones), self.seal.clone());
        let (head, salt) = (Head { block, unix: Clock::unix().0, mark }, common::entropy().ok()?);
        let object =
            tokio::task::spawn_blocking(move || seal.close(&head, &bytes, &salt)).await.ok()??;
        self.put(&path, object).await
    }
}

/// Writes the blocks that the block manager offers, which bounds their number.
pub(crate) async fn upload(
    node: Arc<Node>,
    mut uploads: mpsc::UnboundedReceiver<Box<kvstore::Upload>>,
) {
    while let Some(upload) = uploads.recv().await {
        let node = node.clone();
        tokio::spawn(async move {
            let op = upload.op;
            if let Some(bucket) = &node.bucket {
                bucket.count(
                    bucket.write(&node, *upload).await.map_or("not_written", |()| "written"),
                );
            }
            node.board.tell_store(kvstore::In::Uploaded(op), None);
        });
    }
}
