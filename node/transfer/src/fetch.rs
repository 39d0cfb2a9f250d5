//! Blocks of one holder into DRAM slots, each verified before it is reported.
//!
//! A fetch hands batches of its blocks, in order, to whichever bulk connection is free. While there is none, they
//! go on a stream: so no fetch waits for a connection, and one that fails costs only its batch.

pub(crate) mod job;
mod stream;

use crate::bulk::dial;
use crate::bulk::read::{self, Failure};
use crate::clock;
use crate::error::TransferError;
use crate::frame::FrameError;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use job::Job;
use protocol::block::BlockKey;
use protocol::op::Fetched;
use protocol::wire::blocks::BLOCKS_MAX;
use protocol::wire::bulk::BATCH_MAX;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A peer that says nothing until the deadline has failed only if it had at least this long.
const PATIENCE: Duration = Duration::from_millis(250);
/// The smallest batch, and the bytes for which one more connection is made.
const BATCH_BYTES_MIN: u64 = 1 << 20;
/// The largest batch for each millisecond of round trip. Larger ones would delay the first blocks and other
/// fetches, and smaller ones leave a connection idle between them.
const BATCH_BYTES: u64 = 8 << 20;
/// After so many bulk connections beyond those that it began with have failed, a fetch keeps to the stream.
const FAILURES_MAX: usize = 2;

/// Why a fetch ends before its last block.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Stop {
    /// The path has been marked by whoever tried.
    #[error("{0}")]
    Unreached(TransferError),
    #[error("the peer is over its limits")]
    Busy,
    #[error("the peer's answer makes no sense")]
    Nonsense,
    #[error("{0}")]
    Lost(FrameError),
}

impl From<FrameError> for Stop {
    fn from(e: FrameError) -> Self {
        match e {
            FrameError::TooLong(..) | FrameError::Wire(_) => Self::Nonsense,
            FrameError::Ended | FrameError::Lost(_) => Self::Lost(e),
        }
    }
}

/// How a batch ended.
enum Ended {
    Stream(Result<(), Stop>),
    Bulk(Result<(), Failure>),
}

/// See [`crate::Transfer::fetch`].
pub(crate) async fn fetch(job: &Arc<Job>, addrs: &[SocketAddr]) -> Vec<(BlockKey, Fetched)> {
    let begun = clock::now();
    if job.inner.paths.admit(&job.op.from, begun).is_ok() {
        let outcome = tokio::time::timeout_at(job.deadline.into(), run(job, addrs)).await;
        mark_path(job, outcome.ok(), begun);
    }
    let results = std::mem::take(&mut job.seen().results);
    let results = results.into_iter().map(|result| result.unwrap_or(Fetched::Failed));
    job.op.blocks.iter().map(|(key, _)| *key).zip(results).collect()
}

/// Returns when each block has been reported.
pub(crate) async fn run(job: &Arc<Job>, addrs: &[SocketAddr]) -> Result<(), Stop> {
    let (inner, node, block_bytes) = (&job.inner, job.op.from, job.op.block_bytes.max(1));
    if !inner.host.is_member(&node) {
        return Err(Stop::Unreached(TransferError::NotMember(node)));
    }
    let (pool, mut left) = (inner.bulk_pools.of(node), BTreeSet::from_iter(0..job.op.blocks.len()));
    let bytes = block_bytes.saturating_mul(left.len() as u64);
    let wanted = ((bytes / BATCH_BYTES_MIN) as usize).min(left.len()).min(inner.bulk.connections);
    // A stream takes the first address that answers, which may be on a management network.
    let wanted = wanted.max((addrs.len() > 1 && !inner.host.is_far(&node)).into());
    let largest =
        BATCH_BYTES * inner.paths.rtt(&node).map_or(1, |rtt| rtt.as_millis().max(1) as u64);
    let blocks = |bytes: u64| (bytes / block_bytes).max(1) as usize;
    let batch_blocks =
        blocks((bytes / wanted.max(1) as u64).clamp(BATCH_BYTES_MIN, largest)).min(BATCH_MAX);
    let take = |left: &mut BTreeSet<usize>, count| {
        Vec::from_iter(std::iter::from_fn(|| left.pop_first()).take(count))
    };

    let (mut changes, mut running, mut turn) =
        (pool.state.subscribe(), FuturesUnordered::new(), None);
    let (mut streams, mut busy, mut stream_blocks) = (false, false, blocks(BATCH_BYTES_MIN));
    let mut failures_left = changes.borrow().open + FAILURES_MAX;
    while !(left.is_empty() && running.is_empty()) {
        let bulk = !left.is_empty() && failures_left > 0;
        if bulk {
            dial::grow(inner, &pool, addrs, wanted);
        }
        let state = *changes.borrow_and_update();
        let (open, coming) = (bulk && state.open > 0, bulk && state.dialling);
        if state.closed {
            return Err(Stop::Lost(FrameError::Lost("disconnected".into())));
        } else if busy && !open && !coming && running.is_empty() {
            return Err(Stop::Busy);
        } else if !(open || streams || busy || left.is_empty()) {
            // The batches grow, because the connections may never come.
            let places = take(&mut left, if coming { stream_blocks } else { BLOCKS_MAX });
            (streams, stream_blocks) = (true, (stream_blocks * 2).min(BLOCKS_MAX));
            running.push(
                stream::batch(job, addrs, places.clone())
                    .map(|it| (Ended::Stream(it), places))
                    .boxed(),
            );
            continue;
        }
        // A fetch keeps its place in the pool's queue only while it has blocks to give.
        turn = open.then(|| turn.take().unwrap_or_else(|| Box::pin(pool.take())));
        tokio::select! {
            biased;
            Some((ended, places)) = running.next() => {
                match ended {
                    Ended::Stream(Ok(())) => streams = false,
                    Ended::Stream(Err(Stop::Busy)) => (streams, busy) = (false, true),
                    Ended::Stream(Err(stop)) => return Err(stop),
                    Ended::Bulk(Ok(())) => {}
                    Ended::Bulk(Err(Failure::Nonsense)) => return Err(Stop::Nonsense),
                    Ended::Bulk(Err(failure)) => {
                        tracing::debug!("a bulk connection to {node:?} failed: {failure}");
                        failures_left = failures_left.saturating_sub(1);
                    }
                }
                let results = &job.seen().results;
                left.extend(places.into_iter().filter(|at| results.get(*at).is_some_and(Option::is_none)));
            }
            Some(connection) = async { Some(turn.as_mut()?.await) } => {
                let places = take(&mut left, batch_blocks);
                let batch = read::batch(connection, Arc::clone(&pool), Arc::clone(job), places.clone());
                running.push(batch.map(|it| (Ended::Bulk(it), places)).boxed());
                turn = None;
            }
            _ = changes.changed() => {}
        }
    }
    Ok(())
}

/// Notes what the fetch says about the path. `outcome` is `None` after the deadline.
fn mark_path(job: &Job, outcome: Option<Result<(), Stop>>, begun: Instant) {
    let (paths, node, now, seen) = (&job.inner.paths, &job.op.from, clock::now(), job.seen());
    let lied = seen.lied || matches!(outcome, Some(Err(Stop::Nonsense)));
    let silent = !seen.heard && now.saturating_duration_since(begun) >= PATIENCE;
    match (&outcome, seen.asked) {
        _ if lied => paths.sent_corrupt(node, now),
        (Some(Err(Stop::Unreached(e))), _) => tracing::debug!("block fetch failed: {e}"),
        (Some(Err(Stop::Lost(e))), _) => {
            tracing::info!("block fetch from {node:?} failed: {e}");
            paths.failed(node, now);
        }
        (None, Some(_)) if silent => {
            job.inner.bulk_pools.of(*node).clear();
            paths.failed(node, now);
        }
        (_, Some(asked)) if seen.heard => {
            let rtt = seen.rtt.or(paths.rtt(node)).unwrap_or_default();
            paths.answered(node, rtt);
            paths.fetched(node, seen.bytes, now.saturating_duration_since(asked), rtt);
        }
        _ => {}
    }
}
