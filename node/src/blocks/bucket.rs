//! The bucket as this node uses it: priced, and swept now and then.

use crate::clock::Clock;
use crate::cluster::members::Members;
use crate::database::{get, put};
use crate::events::{Event, Events};
use crate::table_store::TableStore;
use common::CliError;
use parking_lot::Mutex;
use protocol::block::{BlockKey, SignedDigest};
use protocol::disk::DiskBlock;
use protocol::op::{FetchOp, Fetched};
use protocol::time::Span;
use protocol::trust::UnixTime;
use router::BucketPrice;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tiers::Records;
use tokio::sync::{Notify, mpsc};

/// A member sweeps if none has begun to for so long. Each looks after a random pause of up to `LOOK_EVERY`.
const SWEEP_AFTER: Duration = Duration::from_secs(50 * 60);
const LOOK_EVERY: Duration = Duration::from_secs(10 * 60);
/// Pause before the first look, and after a sweep that failed or followed a purge.
const SWEEP_AGAIN: Duration = Duration::from_secs(30);
/// After a purge, nodes write the blocks again that have passed to another session. A sweep at the same time
/// could read the old object and delete the new one.
const REWRITE_WITHIN: Duration = Duration::from_secs(5);

#[derive(Clone)]
struct Cluster {
    members: Arc<Members>,
    purges: Arc<TableStore>,
}

impl bucket::Cluster for Cluster {
    fn purge_mark(&self, block: &DiskBlock, known: u64) -> u128 {
        self.purges.purges().mark(block, known)
    }

    /// Peers take no block from a producer that is gone, so this node signs those.
    fn vouch(&self, key: BlockKey, signed: SignedDigest) -> SignedDigest {
        let Members { keypair, incarnation, .. } = &*self.members;
        match self.members.is_member(&signed.producer) {
            true => signed,
            false => SignedDigest::sign(keypair, *incarnation, key, signed.digest),
        }
    }

    fn now(&self) -> UnixTime {
        Clock::unix()
    }
}

pub(crate) struct Bucket {
    pub(crate) store: bucket::Bucket,
    pub(crate) price: Mutex<BucketPrice>,
    /// Notified after a purge that was ordered here.
    pub(crate) purged: Notify,
    /// So many purges have left no object.
    swept: AtomicU64,
    cluster: Cluster,
    records: Arc<Records>,
    events: Events,
}

fn span(duration: Duration) -> Span {
    Span::from_ms(duration.as_secs_f64() * 1e3)
}

pub(crate) fn unusable(why: impl std::fmt::Display) -> CliError {
    let help = "give bucket.url as s3://BUCKET/PATH, gs://BUCKET/PATH, az://CONTAINER/PATH or a \
        folder, and bucket.keep_days as 1 or more; `dynamo-node config` shows the options";
    CliError::usage(format!("[bucket] cannot be used: {why}"), help)
}

impl Bucket {
    /// `None` if the configuration names none.
    pub(crate) fn open(
        config: &bucket::Config,
        members: Arc<Members>,
        purges: Arc<TableStore>,
        records: Arc<Records>,
        events: Events,
    ) -> Result<Option<Arc<Self>>, CliError> {
        if config.url.is_empty() {
            return Ok(None);
        }
        let (membership, cluster) = (members.membership(), Cluster { members, purges });
        let store =
            bucket::Bucket::open(config, &membership.salt_root.1, Box::new(cluster.clone()));
        let store = store.map_err(unusable)?;
        let (price, purged) = Default::default();
        let swept = AtomicU64::new(get(&records, "bucket", b"swept").ok().flatten().unwrap_or(0));
        Ok(Some(Arc::new(Self { store, price, purged, swept, cluster, records, events })))
    }

    /// How many of a prompt's `keys` it has from the first on, if reading all their `bytes` is quicker than to
    /// `compute` them.
    pub(crate) async fn probe(&self, keys: &[BlockKey], bytes: u64, compute: Span) -> usize {
        let within = self.price.lock().search_time(bytes, compute);
        let Some(within) = within.filter(|_| !keys.is_empty() && self.store.failure().is_none())
        else {
            return 0;
        };
        let (found, latency) = self.store.search(keys, Duration::from_nanos(within.0)).await;
        self.price.lock().answered(span(latency));
        found
    }

    /// See [`bucket::Bucket::fetch`].
    pub(crate) async fn fetch(
        &self,
        op: &FetchOp,
        pool: &Arc<kernels::Pool>,
        deadline: Instant,
        progress: &mpsc::Sender<(usize, Fetched)>,
    ) {
        let began = Instant::now();
        if let Some(bytes) = self.store.fetch(op, pool, deadline, progress).await {
            self.price.lock().fetched(bytes, span(began.elapsed()));
        }
    }

    /// Whether the objects of this purge are known to be gone.
    pub(crate) fn has_confirmed(&self, purge: u128) -> bool {
        self.cluster
            .purges
            .purges()
            .after(self.swept.load(Ordering::Relaxed))
            .iter()
            .all(|it| it.id != purge)
    }

    pub(crate) async fn watch(self: Arc<Self>) {
        self.store.watch().await;
    }

    /// Sweeps after each purge that is ordered here, and when it is this member's turn.
    pub(crate) async fn sweep(self: Arc<Self>) {
        // A purge may have been ordered just before a restart.
        let (mut pause, mut owed) =
            (SWEEP_AGAIN, self.cluster.purges.purge_count() > self.swept.load(Ordering::Relaxed));
        loop {
            let ordered = tokio::time::timeout(pause, self.purged.notified()).await.is_ok();
            if ordered {
                tokio::time::sleep(REWRITE_WITHIN).await;
            }
            let (tombstones, ids) = {
                let purges = self.cluster.purges.purges();
                (purges.count(), purges.after(0).iter().fold(0, |ids, it| ids ^ it.id))
            };
            let mut open = tombstones > self.swept.load(Ordering::Relaxed);
            if open && !ordered && self.store.is_rid_of(ids).await {
                self.confirm(tombstones);
                open = false;
            }
            if ordered || owed || self.store.is_sweep_due(SWEEP_AFTER).await {
                // A write that was under way at a purge may land after the first sweep.
                owed = !self.store.sweep(open).await || ordered;
                if open && !owed {
                    self.store.note_rid_of(ids).await;
                    self.confirm(tombstones);
                }
            }
            let [random] = common::entropy().unwrap_or([u8::MAX]);
            pause = if owed {
                SWEEP_AGAIN
            } else {
                SWEEP_AGAIN.max(LOOK_EVERY * u32::from(random) / 255)
            };
        }
    }

    fn confirm(&self, tombstones: u64) {
        self.swept.store(tombstones, Ordering::Relaxed);
        let _ = tokio::task::block_in_place(|| put(&self.records, "bucket", b"swept", &tombstones));
        self.events.publish(Event::BucketSwept { tombstones });
    }
}
