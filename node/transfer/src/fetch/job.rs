//! One fetch, as all that work on it see it.

use crate::clock;
use crate::transfer::Inner;
use kernels::{Pool, SlotWriter};
use protocol::block::{Claim, ContentDigest, SignedDigest};
use protocol::op::{FetchOp, Fetched};
use protocol::wire::blocks::BlocksRequest;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Blocks are named by their places in `op.blocks`.
pub(crate) struct Job {
    pub(crate) inner: Arc<Inner>,
    pub(crate) op: FetchOp,
    pub(crate) deadline: Instant,
    pool: Arc<Pool>,
    progress: Option<mpsc::Sender<(usize, Fetched)>>,
    seen: Mutex<Seen>,
}

#[derive(Default)]
pub(crate) struct Seen {
    pub(crate) results: Vec<Option<Fetched>>,
    /// Bytes that arrived and were right.
    pub(crate) bytes: u64,
    /// When the first request went out.
    pub(crate) asked: Option<Instant>,
    /// The round trip, if a stream was used.
    pub(crate) rtt: Option<Duration>,
    /// Whether anything came back.
    pub(crate) heard: bool,
    /// Whether the peer sent something wrong.
    pub(crate) lied: bool,
}

impl Job {
    pub(crate) fn new(
        inner: &Arc<Inner>,
        op: FetchOp,
        pool: Arc<Pool>,
        deadline: Instant,
        progress: Option<mpsc::Sender<(usize, Fetched)>>,
    ) -> Arc<Self> {
        let seen = Mutex::new(Seen { results: vec![None; op.blocks.len()], ..Seen::default() });
        Arc::new(Self { inner: Arc::clone(inner), op, deadline, pool, progress, seen })
    }

    pub(crate) fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The request for these blocks, which is about to be sent.
    pub(crate) fn request(&self, places: &[usize], rtt: Option<Duration>) -> BlocksRequest {
        let (now, mut seen) = (clock::now(), self.seen());
        (seen.asked, seen.rtt) = (seen.asked.or(Some(now)), seen.rtt.or(rtt));
        let keys = places.iter().filter_map(|at| Some(self.op.blocks.get(*at)?.0)).collect();
        let left = self.deadline.saturating_duration_since(now).as_millis();
        BlocksRequest { keys, within_ms: u32::try_from(left).unwrap_or(u32::MAX).max(1) }
    }

    /// A block's slot; `None` if its lease has ended meanwhile.
    pub(crate) fn writer(&self, at: usize) -> Option<SlotWriter> {
        let (_, slot) = self.op.blocks.get(at)?;
        let writer = self.pool.writer(slot.slot.0, slot.generation.0).ok()?;
        (writer.len() as u64 >= self.op.block_bytes).then_some(writer)
    }

    /// Reports a block whose bytes have this `digest`. Its slot must have been given back.
    pub(crate) async fn arrived(
        &self,
        at: usize,
        signed: Box<SignedDigest>,
        claims: Vec<Claim>,
        digest: ContentDigest,
    ) {
        let fetched = if !self.op.blocks.get(at).is_some_and(|(key, _)| signed.signs(key, digest)) {
            tracing::warn!("{:?} sent a corrupt block", self.op.from);
            self.seen().lied = true;
            Fetched::Corrupt
        } else if self.inner.host.is_producer(&signed.producer) {
            self.seen().bytes += self.op.block_bytes;
            Fetched::Verified(signed, claims)
        } else {
            // Not the sender's lie: it may not know yet that the producer has left.
            tracing::info!("discarded a block produced by non-member {:?}", signed.producer);
            Fetched::Corrupt
        };
        self.report(at, fetched).await;
    }

    pub(crate) async fn report(&self, at: usize, fetched: Fetched) {
        if let Some(result) = self.seen().results.get_mut(at) {
            *result = Some(fetched.clone());
        }
        if let Some(progress) = &self.progress {
            let _ = progress.send((at, fetched)).await;
        }
    }
}
