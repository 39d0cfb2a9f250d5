//! The holder's end of a bulk connection.

use super::KEPT;
use super::records::Records;
use crate::error::TransferError;
use crate::frame::FrameError;
use crate::host::ReadBlock;
use crate::rdma::Queue;
use crate::tcp::Opened;
use crate::transfer::Inner;
use crate::{blocks, hello, workers};
use kernels::SlotReader;
use protocol::id::NodeId;
use protocol::wire::blocks::BlockHead;
use protocol::wire::bulk::{
    BATCH_MAX, BatchAnswer, BatchRequest, Choice, QueuePair, RdmaAnswer, Terms,
};
use protocol::wire::handshake::Hello;
use std::any::Any;
use std::sync::Arc;

type Sending = Queue<(SlotReader, Option<Box<dyn Any + Send + Sync>>)>;

struct Holder {
    inner: Arc<Inner>,
    peer: NodeId,
    version: u16,
    records: Records,
    queue: Option<Sending>,
}

/// Answers a member's batches on the workers, until its connection ends or it is no member any more.
pub(crate) async fn serve(inner: &Arc<Inner>, opened: Opened) {
    let (peer, shared) = (opened.peer, Arc::clone(inner));
    let work = async move {
        let mut holder = Holder::greet(shared, opened).await?;
        tokio::select! {
            biased;
            () = holder.inner.refusal(peer, holder.version) => Ok(()),
            outcome = holder.answer_all() => outcome.map_err(TransferError::from),
        }
    };
    if let Some(Err(error)) = workers::run(&inner.workers, work).await {
        tracing::debug!("a bulk connection from {peer:?} ended: {error}");
    }
}

impl Holder {
    async fn greet(inner: Arc<Inner>, opened: Opened) -> Result<Self, TransferError> {
        let (peer, ours) = (opened.peer, inner.hello());
        let (pipe, secret) = opened.into_pipe().map_err(FrameError::Lost)?;
        let pipe = pipe.move_here().map_err(|e| FrameError::Lost(e.to_string()))?.unwrap_or(pipe);
        // A reader that compares addresses answers when it has measured the others.
        let mut records = Records::new(pipe, &secret, true, KEPT * 2);
        let rdma =
            inner.rdma.get().unwrap_or(Err("transfer.rdma is off; set it on both nodes".into()));
        let ports = rdma.clone().map(|rdma| rdma.addresses());
        records
            .write(&(&*ours, Terms { plain: inner.bulk.plain, ports, clock_ms: hello::unix_ms() }))
            .await?;
        let (theirs, choice): (Hello, Choice) = records.read().await?;
        let version = hello::check(&inner, &ours, &theirs, peer)?;
        let unencrypted = choice.plain || choice.rdma.is_some();
        if choice.plain && !inner.bulk.plain
            || unencrypted && ours.contact.site != theirs.contact.site
        {
            return Err(TransferError::Hello {
                node: peer,
                reason: "it wants blocks unencrypted".into(),
            });
        }
        records.plain = choice.plain;
        let mut queue = None;
        if let Some((theirs, port)) = choice.rdma {
            let answer: RdmaAnswer = rdma.and_then(|rdma| {
                let (sending, ours): (Sending, QueuePair) = rdma.queue(port.into())?;
                rdma.connect(queue.insert(sending), ours, theirs).map(|()| ours)
            });
            records.write(&answer).await?;
        }
        Ok(Self { inner, peer, version, records, queue })
    }

    async fn answer_all(&mut self) -> Result<(), FrameError> {
        loop {
            let request: BatchRequest = self.records.read().await?;
            if request.blocks.keys.len() > BATCH_MAX || !self.inner.host.is_member(&self.peer) {
                return Ok(());
            }
            let within = blocks::within(&request.blocks);
            tokio::time::timeout(within, self.answer(request))
                .await
                .unwrap_or(Err(FrameError::Ended))?;
        }
    }

    async fn answer(&mut self, request: BatchRequest) -> Result<(), FrameError> {
        let (mut heads, mut blocks) = (Vec::new(), Vec::new());
        for block in blocks::read(&self.inner, self.peer, request.blocks).await {
            heads.push(block.map_or(
                BlockHead::Absent,
                |ReadBlock { digest, claims, bytes, lease }| {
                    let head = BlockHead::present(digest, bytes.len() as u64, claims, self.version);
                    blocks.push((bytes, lease));
                    head
                },
            ));
        }
        let throttle = self.inner.throttle();
        let queue = self.queue.as_mut().filter(|queue| {
            request.rdma
                && throttle.is_none()
                && blocks.iter().all(|(slot, _)| queue.pair.can_send(slot))
        });
        self.records.write(&BatchAnswer { heads, rdma: queue.is_some() }).await?;
        let Some(queue) = queue else {
            let mut buffer = Vec::new();
            for block in blocks {
                self.records.write_block(&block.0, &mut buffer, throttle.as_deref()).await?;
            }
            return Ok(());
        };
        self.records.read::<()>().await?;
        let sending = async {
            let count = blocks.len();
            blocks.into_iter().try_for_each(|(slot, lease)| queue.pair.send(slot, lease))?;
            for _ in 0..count {
                queue.completion().await?;
            }
            std::io::Result::Ok(())
        };
        let Err(error) = sending.await else { return Ok(()) };
        self.records.write(&error.to_string()).await?;
        Err(FrameError::Lost(error.to_string()))
    }
}
