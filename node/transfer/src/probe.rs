//! Tests and measures paths with fetches of a block that every node has.

use crate::bulk::dial;
use crate::clock;
use crate::fetch::{self, job::Job};
use crate::host::ReadBlock;
use crate::rdma::Rdma;
use crate::transfer::Inner;
use kernels::Pool;
use kernels::rdma::Registration;
use protocol::block::{ContentDigest, Generation, SignedDigest, SlotId, SlotRef};
use protocol::id::{Incarnation, NodeId};
use protocol::op::{FetchOp, OpId};
use protocol::sign::Keypair;
use protocol::time::Time;
use protocol::wire::bulk::{PROBE, PROBE_BYTES};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// A measurement fetches twice as many blocks in each round up to this many, and goes on for so long.
const BLOCKS_MAX: u32 = 128;
const MEASURE_FOR: Duration = Duration::from_millis(500);

/// The block on its holder.
pub(crate) struct Probe {
    pub(crate) pool: Arc<Pool>,
    digest: SignedDigest,
}

impl Probe {
    pub(crate) fn new(keypair: &Keypair, incarnation: Incarnation) -> std::io::Result<Self> {
        let digest = SignedDigest::sign(
            keypair,
            incarnation,
            PROBE,
            ContentDigest::of(&vec![0; PROBE_BYTES]),
        );
        Ok(Self { pool: Pool::new(PROBE_BYTES, 1)?, digest })
    }

    pub(crate) fn block(&self) -> Option<ReadBlock> {
        let bytes = self.pool.reader(0, 0).ok()?;
        Some(ReadBlock { digest: self.digest.clone(), claims: Vec::new(), bytes, lease: None })
    }
}

/// Slots to fetch it into.
pub(crate) struct Scratch {
    pool: Arc<Pool>,
    _registrations: Vec<Registration>,
}

impl Scratch {
    pub(crate) fn new(slots: u32, rdma: Option<&Rdma>) -> Result<Self, String> {
        let pool =
            Pool::new(PROBE_BYTES, slots).and_then(|pool| pool.populate(0..slots).map(|()| pool));
        let pool = pool.map_err(|error| format!("no memory for a test: {error}"))?;
        Ok(Self { _registrations: rdma.map_or(Ok(Vec::new()), |it| it.register(&pool))?, pool })
    }

    pub(crate) fn job(&self, inner: &Arc<Inner>, from: NodeId, blocks: u32) -> Arc<Job> {
        let blocks = (0..blocks)
            .map(|slot| (PROBE, SlotRef { slot: SlotId(slot), generation: Generation(0) }));
        let op = FetchOp {
            op: OpId(0),
            from,
            blocks: blocks.collect(),
            block_bytes: PROBE_BYTES as u64,
            deadline: Time::ZERO,
        };
        Job::new(inner, op, Arc::clone(&self.pool), clock::now() + inner.limits.idle * 2, None)
    }
}

/// See [`crate::Transfer::measure`].
pub(crate) async fn measure(
    inner: &Arc<Inner>,
    node: NodeId,
    addrs: &[SocketAddr],
) -> Result<f64, String> {
    let pool = inner.bulk_pools.of(node);
    let mut state = pool.state.subscribe();
    drop(state.wait_for(|state| !state.dialling).await);
    pool.resume();
    dial::grow(inner, &pool, addrs, usize::MAX);
    drop(state.wait_for(|state| !state.dialling).await);
    let rdma = inner.rdma.get().and_then(Result::ok);
    let scratch = move || {
        Scratch::new(BLOCKS_MAX, rdma.as_deref()).or_else(|_| Scratch::new(BLOCKS_MAX, None))
    };
    let scratch =
        tokio::task::spawn_blocking(scratch).await.map_err(|error| error.to_string())??;
    let (end, mut blocks, mut best) = (clock::now() + MEASURE_FOR, 1, 0f64);
    while clock::now() < end {
        let (job, begun) = (scratch.job(inner, node, blocks), clock::now());
        let outcome = tokio::time::timeout_at(job.deadline.into(), fetch::run(&job, addrs)).await;
        outcome.map_err(|_| "no block came in time")?.map_err(|stop| stop.to_string())?;
        let bytes = job.seen().bytes;
        if bytes < u64::from(blocks) * PROBE_BYTES as u64 {
            return Err("it did not send the test blocks, or wrong ones".into());
        }
        best = best.max(
            bytes as f64 / clock::now().saturating_duration_since(begun).as_secs_f64().max(1e-6),
        );
        blocks = (blocks * 2).min(BLOCKS_MAX);
    }
    Ok(best)
}
