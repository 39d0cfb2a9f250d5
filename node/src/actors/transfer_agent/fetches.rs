//! Fetches under way. Each tells the block manager of every block as it arrives, and of its end.

use crate::actors::block_manager::BlockManagerRef;
use crate::jobs::Jobs;
use kvstore::In;
use protocol::block::Claim;
use protocol::id::NodeId;
use protocol::op::{FetchOp, Fetched, OpId};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

#[cfg(test)]
mod tests;

pub(crate) struct Fetches {
    /// A fetch cancels its own token when it ends.
    running: BTreeMap<OpId, CancellationToken>,
    block_manager: BlockManagerRef,
    jobs: Jobs,
    /// Takes the source and the bytes of each block that has come.
    count: Arc<dyn Fn(NodeId, u64) + Send + Sync>,
}

impl Fetches {
    pub(crate) fn new(
        block_manager: BlockManagerRef,
        jobs: Jobs,
        count: impl Fn(NodeId, u64) + Send + Sync + 'static,
    ) -> Self {
        Self { running: BTreeMap::new(), block_manager, jobs, count: Arc::new(count) }
    }

    /// `read` fetches the blocks and sends each one's index and outcome. Dropping it must end all its writes.
    /// A block counts as absent unless `admits` takes its claims.
    pub(super) fn start<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        op: FetchOp,
        admits: impl Fn(&[Claim]) -> bool + Send + Sync + 'static,
        read: impl FnOnce(FetchOp, mpsc::Sender<(usize, Fetched)>) -> F,
    ) {
        let (id, stop, block_manager) =
            (op.op, self.jobs.stop().child_token(), self.block_manager.clone());
        self.running.retain(|_, stop| !stop.is_cancelled());
        self.running.insert(id, stop.clone());
        let (progress, mut arrived) = mpsc::channel(op.blocks.len().max(1));
        let (count, from, bytes) = (self.count.clone(), op.from, op.block_bytes);
        let mut reading = Box::pin(read(op, progress));
        self.jobs.request(async move {
            let tell = |(index, result)| {
                if matches!(result, Fetched::Corrupt) {
                    tracing::warn!(
                        "a peer or the bucket sent a block that does not match its signed digest"
                    );
                }
                let is_foreign = matches!(&result, Fetched::Verified(_, claims) if !admits(claims));
                let result = if is_foreign { Fetched::Absent } else { result };
                if matches!(result, Fetched::Verified(..)) {
                    count(from, bytes);
                }
                block_manager.send(In::Fetched { op: id, index, result });
            };
            loop {
                tokio::select! {
                    biased;
                    Some(block) = arrived.recv() => tell(block),
                    () = &mut reading => break,
                    () = stop.cancelled() => break,
                }
            }
            // The block manager reuses the slots after the end, so all writes must have ended before it.
            drop(reading);
            std::iter::from_fn(|| arrived.try_recv().ok()).for_each(tell);
            stop.cancel();
            block_manager.send(In::FetchEnded { op: id });
        });
    }

    pub(super) fn cancel(&self, op: OpId) {
        self.running.get(&op).inspect(|stop| stop.cancel());
    }
}
