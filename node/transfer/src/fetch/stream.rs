//! `dn-blocks/1`, the reader's side: a batch on a stream of QUIC or TLS-TCP.

use super::Stop;
use super::job::Job;
use crate::alpn::Alpn;
use crate::connections;
use crate::frame::{self, FrameError, FrameReader};
use crate::serve::STREAM_CANCELLED;
use crate::stream::Receiver;
use crate::workers;
use protocol::block::ContentDigest;
use protocol::op::Fetched;
use protocol::wire::blocks::BlockHead;
use std::net::SocketAddr;
use std::sync::Arc;

/// Longest head of a block in bytes.
const HEAD_MAX: usize = 4096;
/// Fewer bytes are verified sooner than another thread wakes up.
const INLINE_BYTES: u64 = 256 << 10;

/// Fetches the blocks at these places of a job.
pub(super) async fn batch(
    job: &Arc<Job>,
    addrs: &[SocketAddr],
    places: Vec<usize>,
) -> Result<(), Stop> {
    let inner = &job.inner;
    let mut open = connections::open(inner, job.op.from, Alpn::Blocks, addrs)
        .await
        .map_err(Stop::Unreached)?;
    frame::write(&mut open.stream.send, &job.request(&places, Some(open.link.rtt()))).await?;
    open.stream.send.finish().await;
    let (inline, job) =
        (job.op.block_bytes.saturating_mul(places.len() as u64) < INLINE_BYTES, Arc::clone(job));
    let reading = async move {
        let outcome = blocks(&job, &mut open.stream.recv, &places).await;
        match outcome {
            Ok(()) => open.give_back(job.inner.limits.connect).await,
            Err(_) => open.stream.recv.stop(STREAM_CANCELLED),
        }
        outcome
    };
    if inline {
        return reading.await;
    }
    workers::run(&inner.workers, reading).await.unwrap_or(Err(Stop::Lost(FrameError::Ended)))
}

async fn blocks(job: &Job, stream: &mut Receiver, places: &[usize]) -> Result<(), Stop> {
    let mut reader = FrameReader::new(stream);
    for &at in places {
        let outcome = block(job, &mut reader, at).await;
        if matches!(outcome, Err(Stop::Nonsense)) {
            job.report(at, Fetched::Corrupt).await;
        }
        outcome?;
    }
    Ok(())
}

async fn block(job: &Job, reader: &mut FrameReader<&mut Receiver>, at: usize) -> Result<(), Stop> {
    let head = reader.frame::<BlockHead>(HEAD_MAX).await?;
    job.seen().heard = true;
    if head == BlockHead::Busy {
        return Err(Stop::Busy);
    }
    match (head.block(), job.writer(at)) {
        (None, slot) => {
            drop(slot);
            job.report(at, Fetched::Absent).await;
        }
        (Some((_, length, _)), _) if length != job.op.block_bytes => return Err(Stop::Nonsense),
        (Some((_, length, _)), None) => {
            // The blocks after this one may still be wanted.
            reader.skip(length).await?;
            job.report(at, Fetched::Failed).await;
        }
        (Some((signed, length, claims)), Some(mut slot)) => {
            let bytes = slot.get_mut(..length as usize).unwrap_or_default();
            reader.read_exact(bytes).await?;
            let digest = ContentDigest::of(bytes);
            drop(slot);
            job.arrived(at, signed, claims, digest).await;
        }
    }
    Ok(())
}
