//! The reader's end of a bulk connection: one batch into its slots.

use super::Carrier;
use super::pool::{Counted, Pool};
use super::records::Records;
use crate::fetch::job::Job;
use crate::frame::FrameError;
use crate::rdma::{self, Queue};
use crate::workers;
use kernels::SlotWriter;
use protocol::op::Fetched;
use protocol::wire::blocks::BlockHead;
use protocol::wire::bulk::{BatchAnswer, BatchRequest};
use std::sync::Arc;
use std::time::Instant;

const UNREGISTERED_HERE: &str =
    "this node's DRAM is not registered for RDMA yet; if that lasts, see its warnings";
const DECLINED: &str = "the peer is throttled, or its DRAM is not registered for RDMA yet; if that lasts, see its status";

pub(crate) struct Connection {
    pub(super) records: Records,
    pub(super) rdma: Option<Receiving>,
    /// It is not used after this.
    pub(super) until: Instant,
    pub(super) counted: Option<Counted>,
}

pub(super) struct Receiving {
    pub(super) queue: Queue<SlotWriter>,
    /// Our port, and both ends in words.
    pub(super) port: usize,
    pub(super) route: String,
}

/// Why a batch ends before its last block.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("the peer's answer makes no sense")]
    Nonsense,
    #[error("{0}")]
    Lost(FrameError),
    #[error(
        "RDMA failed {route}: {why}; check the link, that these addresses reach each other and that the network \
         carries their MTU, or name other ports in transfer.rdma_devices"
    )]
    Rdma { route: String, why: String },
}

impl From<FrameError> for Failure {
    fn from(error: FrameError) -> Self {
        if matches!(error, FrameError::Wire(_)) { Self::Nonsense } else { Self::Lost(error) }
    }
}

/// Fetches the blocks at these places of a job, on the workers. The connection goes back to its pool if all
/// went well.
pub(crate) async fn batch(
    mut connection: Connection,
    pool: Arc<Pool>,
    job: Arc<Job>,
    places: Vec<usize>,
) -> Result<(), Failure> {
    let threads = job.inner.workers.clone();
    let work = async move {
        let outcome = connection.fetch(&job, &places).await;
        match (&outcome, &connection.rdma) {
            (Ok((carrier, why)), Some(_)) => {
                pool.note(|it| (it.carrier, it.why) = (Some(*carrier), why.map(String::from)));
            }
            (Err(failure @ Failure::Rdma { .. }), Some(rdma)) => {
                pool.rdma_failed(rdma.port, failure.to_string());
            }
            _ => {}
        }
        outcome.map(|_| pool.put(connection)).inspect_err(|_| pool.clear())
    };
    workers::run(&threads, work).await.unwrap_or(Err(Failure::Lost(FrameError::Ended)))
}

impl Connection {
    /// Returns what carried the bytes, and why that was not its queue pair.
    pub(super) async fn fetch(
        &mut self,
        job: &Job,
        places: &[usize],
    ) -> Result<(Carrier, Option<&'static str>), Failure> {
        let (mut asked, mut slots) = (Vec::new(), Vec::new());
        for &at in places {
            match job.writer(at) {
                Some(slot) => {
                    asked.push(at);
                    slots.push(slot);
                }
                None => job.report(at, Fetched::Failed).await,
            }
        }
        let can = |it: &Receiving| slots.iter().all(|slot| it.queue.pair.can_receive(slot));
        let rdma = self.rdma.as_ref().is_some_and(can);
        self.records.write(&BatchRequest { blocks: job.request(&asked, None), rdma }).await?;
        let answer: BatchAnswer = self.records.read().await?;
        job.seen().heard = true;
        let fits = |head: &BlockHead| match head {
            BlockHead::Claimed { length, .. } => *length == job.op.block_bytes,
            other => *other == BlockHead::Absent,
        };
        if answer.heads.len() != asked.len()
            || answer.rdma && !rdma
            || !answer.heads.iter().all(fits)
        {
            return Err(Failure::Nonsense);
        }
        let mut coming = Vec::new();
        for ((at, slot), head) in asked.into_iter().zip(slots).zip(answer.heads) {
            match head.block() {
                Some((signed, _, claims)) => coming.push((slot, (at, signed, claims))),
                None => {
                    drop(slot);
                    job.report(at, Fetched::Absent).await;
                }
            }
        }
        let length = job.op.block_bytes as usize;
        let Some(Receiving { queue, route, .. }) = self.rdma.as_mut().filter(|_| answer.rdma)
        else {
            for (mut slot, (at, signed, claims)) in coming {
                let digest =
                    self.records.read_block(slot.get_mut(..length).unwrap_or_default()).await?;
                drop(slot);
                job.arrived(at, signed, claims, digest).await;
            }
            return Ok((
                Carrier::over_tcp(self.records.plain),
                Some(if rdma { DECLINED } else { UNREGISTERED_HERE }),
            ));
        };
        let failed = |why: String| Failure::Rdma { route: route.clone(), why };
        let (slots, heads): (Vec<_>, Vec<_>) = coming.into_iter().unzip();
        slots
            .into_iter()
            .try_for_each(|slot| queue.pair.receive(slot, length))
            .map_err(|e| failed(e.to_string()))?;
        self.records.write(&()).await?;
        for (at, signed, claims) in heads {
            // A posted slot never learns that its sender has failed, so the connection is watched too.
            let (slot, received) = tokio::select! {
                biased;
                done = queue.completion() => done.map_err(|e| failed(e.to_string()))?,
                said = self.records.read::<String>() => {
                    return Err(failed(said.map_or_else(|e| e.to_string(), |why| rdma::printable(&why))));
                }
            };
            let digest = self.records.hash(slot.get(..received).unwrap_or_default()).await;
            drop(slot);
            job.arrived(at, signed, claims, digest).await;
        }
        Ok((Carrier::Rdma, None))
    }
}
