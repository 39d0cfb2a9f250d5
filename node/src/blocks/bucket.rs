//! The bucket as this node uses it: priced, and swept now and then.

use crate::clock::Clock;
use crate::cluster::members::Members;
use crate::database::{get, put};
use crate::events::{Event, Events};
use crate::table_store::TableStore;
use common::CliError;
use kvstore::{Sweep, Sweeps};
use parking_lot::Mutex;
use protocol::block::{BlockKey, SignedDigest};
use protocol::disk::DiskBlock;
use protocol::kv::BucketReport;
use protocol::op::{FetchOp, Fetched};
use protocol::time::{Span, Time};
use protocol::trust::UnixTime;
use router::BucketPrice;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tiers::Records;
use tokio::sync::{Notify, mpsc};

/// After a purge, nodes write the blocks again that have passed to another session. A sweep at the same time
/// could read the old object and delete the new one.
const REWRITE_WITHIN: Duration = Duration::from_secs(5);
/// Longest wait for the bucket when a receipt is made.
const REPORT_WITHIN: Duration = Duration::from_secs(2);
/// Between two plans, and up to a fifth more, so that members do not look at the same moment.
const PLAN_EVERY: Duration = Duration::from_secs(10);

/// All purges at a moment when the objects of some may be left.
#[derive(Clone, Copy)]
struct Open {
    count: u64,
    /// The XOR of their ids.
    ids: u128,
    /// Of the newest.
    age: Span,
}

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
        folder, an endpoint as http://HOST:PORT, and bucket.keep_days as 1 or more; `dynamo-node config` shows the options";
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
        let Some(within) = within.filter(|_| !keys.is_empty() && self.store.is_readable()) else {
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

    /// The purges whose objects may be left, and what is wrong with the bucket.
    pub(crate) async fn report(&self) -> BucketReport {
        let is_silent = tokio::time::timeout(REPORT_WITHIN, self.look()).await.is_err();
        let mut warnings = self.store.warnings();
        if is_silent && warnings.is_empty() {
            warnings.push("the bucket does not answer; check its store".into());
        }
        let member = self.cluster.members.id.short();
        let warnings = warnings.iter().map(|it| format!("on {member}, {it}")).collect();
        let swept = self.swept.load(Ordering::Relaxed);
        let open = self.cluster.purges.purges().after(swept).iter().map(|it| it.id).collect();
        BucketReport { open, warnings }
    }

    /// The purges so far, unless this member or another has swept them out.
    async fn look(&self) -> Option<Open> {
        let open = {
            let purges = self.cluster.purges.purges();
            let unswept = purges.after(self.swept.load(Ordering::Relaxed));
            let newest = unswept.iter().map(|it| it.unix).max()?;
            Open {
                count: purges.count(),
                ids: purges.after(0).iter().fold(0, |ids, it| ids ^ it.id),
                age: Span::secs(Clock::unix().0.saturating_sub(newest)),
            }
        };
        if self.store.is_rid_of(open.ids).await {
            self.confirm(open.count);
            return None;
        }
        Some(open)
    }

    pub(crate) async fn watch(self: Arc<Self>) {
        self.store.watch().await;
    }

    /// Sweeps after each purge that is ordered here, and when it is this member's turn.
    pub(crate) async fn sweep(self: Arc<Self>) {
        let owed = self.cluster.purges.purge_count() > self.swept.load(Ordering::Relaxed);
        let (mut sweeps, began) = (Sweeps::new(owed), Instant::now());
        let now = || Time::ZERO + span(began.elapsed());
        loop {
            let [jitter, random] = common::entropy().unwrap_or([u8::MAX; 2]);
            let pause = PLAN_EVERY + PLAN_EVERY / 5 * u32::from(jitter) / 255;
            let ordered = tokio::time::timeout(pause, self.purged.notified()).await.is_ok();
            if ordered {
                tokio::time::sleep(REWRITE_WITHIN).await;
            }
            let open = self.look().await;
            match sweeps.plan(now(), ordered, open.map(|it| it.age), random) {
                Sweep::Now => {}
                Sweep::Unless(within)
                    if self.store.is_sweep_due(Duration::from_nanos(within.0)).await => {}
                Sweep::Unless(_) | Sweep::NotNow => continue,
            }
            let is_whole = self.store.sweep(open.is_some()).await;
            if sweeps.ended(now(), ordered, is_whole)
                && let Some(open) = open
            {
                self.store.note_rid_of(open.ids).await;
                self.confirm(open.count);
            }
        }
    }

    fn confirm(&self, tombstones: u64) {
        if self.swept.fetch_max(tombstones, Ordering::Relaxed) < tombstones {
            let _ =
                tokio::task::block_in_place(|| put(&self.records, "bucket", b"swept", &tombstones));
            self.events.publish(Event::BucketSwept { tombstones });
        }
    }
}
