//! Makes DRAM ready before it is used: faults its pages in, and registers them for RDMA.

use crate::actors::block_manager::BlockManagerRef;
use crate::actors::messages::BlockCall;
use crate::blocks::pools::Pools;
use protocol::block::{SlotId, StorageId};
use std::sync::Arc;
use std::time::Duration;
use transfer::Transfer;

const LOOK_EVERY: Duration = Duration::from_millis(500);

pub(crate) struct Memory {
    pub(crate) block_manager: BlockManagerRef,
    pub(crate) pools: Arc<Pools>,
    pub(crate) transfer: Arc<Transfer>,
    /// Only slots that have memory can be registered, so with RDMA all get some.
    pub(crate) rdma: bool,
}

impl Memory {
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            let all = self.rdma && self.transfer.warning().is_none();
            let next = self
                .block_manager
                .ask(|reply| BlockCall::Populate(all, reply))
                .await
                .ok()
                .flatten();
            let (idle, memory) = (next.is_none(), self.clone());
            if !idle || self.rdma {
                let _ = tokio::task::spawn_blocking(move || memory.prepare(next)).await;
            }
            if idle {
                tokio::time::sleep(LOOK_EVERY).await;
            }
        }
    }

    fn prepare(&self, next: Option<(StorageId, Vec<SlotId>)>) {
        if let Some((pool, slots)) =
            next.and_then(|(storage, slots)| Some((self.pools.get(storage)?, slots)))
        {
            for run in slots.chunk_by(|a, b| a.0 + 1 == b.0) {
                if let Err(error) = pool.populate(run[0].0..run[0].0 + run.len() as u32) {
                    tracing::debug!(%error, "DRAM slots get their memory only when they are used");
                }
            }
        }
        self.transfer.register(&self.pools.all());
    }
}
