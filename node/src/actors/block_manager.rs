//! The KV block manager: owns the stores and the NVMe tiers, orders copies from engines, and answers requests
//! for leases.

use crate::actors::dispatch::Dispatcher;
use crate::actors::machine::{Driver, Message};
use crate::actors::messages::{BlockCall, BlockMessage, OpenDisk};
use crate::blocks::pools::Pools;
use crate::engines::table::Engines;
use kvstore::{In, Stores};
use protocol::block::{StorageId, Tier};
use protocol::disk::{DiskEvent, DiskRead};
use protocol::kv::Done;
use protocol::op::{Grant, LeaseId, ReadId, Readable};
use protocol::prompt::Refusal;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tiers::nvme::NvmeTier;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use wiring::{Delivery, Effect};

#[cfg(test)]
mod tests;

/// Longest wait for the result of an order or a purge.
const ORDER_WITHIN: Duration = Duration::from_secs(60);
/// When the node stops: the longest wait until all blocks are written, and the polling interval.
const FLUSH_WITHIN: Duration = Duration::from_secs(5);
const FLUSH_POLL: Duration = Duration::from_millis(10);

pub(crate) struct BlockManager;

pub(crate) struct State {
    pub(crate) stores: Driver<Stores>,
    pub(crate) disks: BTreeMap<StorageId, Arc<NvmeTier>>,
    pub(crate) pools: Arc<Pools>,
    pub(crate) engines: Arc<Engines>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) callers: Callers,
}

/// Callers that wait for the stores' answers.
#[derive(Default)]
pub(crate) struct Callers {
    leases: BTreeMap<LeaseId, oneshot::Sender<Result<Grant, Refusal>>>,
    reads: BTreeMap<ReadId, oneshot::Sender<Vec<Readable>>>,
    orders: BTreeMap<u64, oneshot::Sender<Done>>,
    last_order: u64,
}

/// False if the caller is gone.
fn reply<T>(caller: Option<oneshot::Sender<T>>, value: T) -> bool {
    caller.is_some_and(|caller| caller.send(value).is_ok())
}

impl Callers {
    fn order(&mut self, caller: oneshot::Sender<Done>) -> u64 {
        self.last_order += 1;
        self.orders.insert(self.last_order, caller);
        self.last_order
    }

    /// Passes an answer to its caller. Returns the input that takes back what a caller who is gone was granted.
    fn answer(&mut self, delivery: Delivery) -> Option<In> {
        match delivery {
            // A request that went away has released its lease.
            Delivery::Granted(grant) => _ = reply(self.leases.remove(&grant.lease), Ok(grant)),
            Delivery::Refused(lease, refusal) => {
                _ = reply(self.leases.remove(&lease), Err(refusal));
            }
            Delivery::Done(order, done) => _ = reply(self.orders.remove(&order), done),
            Delivery::ReadGranted { read, blocks } => {
                return (!reply(self.reads.remove(&read), blocks)).then_some(In::ReadDone(read));
            }
            _ => {}
        }
        None
    }
}

impl State {
    fn call(&mut self, call: BlockCall) {
        let input = match call {
            BlockCall::Lease(prepare, caller) => {
                self.callers.leases.insert(prepare.lease, caller);
                In::Prepare(prepare)
            }
            BlockCall::Release(lease) => {
                // A cancelled lease may get no answer.
                self.callers.leases.remove(&lease);
                In::Released(lease)
            }
            BlockCall::Read(read, input, caller) => {
                self.callers.reads.insert(read, caller);
                input
            }
            BlockCall::Order(order, caller) => In::Order(self.callers.order(caller), order),
            BlockCall::Purge(blocks, tombstones, caller) => {
                In::Purge { call: self.callers.order(caller), blocks, tombstones }
            }
            BlockCall::Stats(caller) => return drop(caller.send(self.stores.machine.stats())),
            BlockCall::Tenants(caller) => return drop(caller.send(self.stores.machine.tenants())),
            BlockCall::Populate(all, caller) => {
                return drop(caller.send(self.stores.machine.populate(all)));
            }
            BlockCall::Disks(caller) => {
                return drop(caller.send(self.disks.values().cloned().collect()));
            }
            BlockCall::Configure(configs, caller) => {
                let done =
                    self.stores.change(|stores, now, out| stores.configure(now, configs, out));
                return drop(caller.send(done));
            }
            BlockCall::TakeDisk(storage, caller) => {
                return drop(caller.send(self.disks.remove(&storage)));
            }
            BlockCall::SetDisk(storage, disk) => return self.set_disk(storage, disk),
        };
        self.stores.input(input);
    }

    fn set_disk(&mut self, storage: StorageId, disk: Option<OpenDisk>) {
        let (slots, purged) =
            disk.as_ref().map_or((0, &[][..]), |it| (it.tier.slots(), &it.purged));
        self.stores.change(|stores, _, out| stores.replace_disk(storage, slots, purged, out));
        let Some(OpenDisk { tier, first, .. }) = disk else { return };
        self.disks.insert(storage, tier);
        first.into_iter().for_each(|event| self.stores.input(disk_input(storage, event)));
    }
}

fn disk_input(storage: StorageId, event: DiskEvent) -> In {
    match &event {
        DiskEvent::Found(blocks) => tracing::info!(blocks = blocks.len(), "NVMe tier in use"),
        DiskEvent::Quarantined { reason } => {
            tracing::error!(
                reason,
                "the NVMe tier cannot be used; the node continues without it and will retry: \
                 repair or free up the disk of nvme.dir, or move the folder `nvme` away"
            );
        }
        DiskEvent::Read { result: DiskRead::Corrupt, .. } => {
            tracing::warn!("a block on NVMe does not match its signed digest; it was dropped");
        }
        DiskEvent::Read { .. } | DiskEvent::Written { .. } => {}
    }
    In::Disk(storage, event)
}

impl Actor for BlockManager {
    type Msg = BlockMessage;
    type State = State;
    type Arguments = State;

    async fn pre_start(
        &self,
        _: ActorRef<Self::Msg>,
        state: State,
    ) -> Result<State, ActorProcessingErr> {
        Ok(state)
    }

    async fn post_start(
        &self,
        me: ActorRef<Self::Msg>,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        state.dispatcher.connected().await;
        let _ = me.cast(Message::Tick);
        Ok(())
    }

    async fn handle(
        &self,
        me: ActorRef<Self::Msg>,
        message: Self::Msg,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        if let Some(call) = state.stores.handle(message) {
            state.call(call);
        }
        let State { stores, disks, pools, engines, dispatcher, callers } = state;
        dispatcher.dispatch(stores.finish(&me).map(Effect::Store), |delivery| match delivery {
            Delivery::Engine(id, op) => {
                if let Some(instance) = engines.instance(id) {
                    instance.engine.perform(op);
                }
            }
            Delivery::Disk(op) => {
                if let Some(tier) = disks.get(&op.key().storage) {
                    tier.submit(op);
                }
            }
            Delivery::Discard(storage, slots) => pools.discard(storage, &slots),
            answer => {
                if let Some(input) = callers.answer(answer) {
                    let _ = me.cast(Message::Input(input, None));
                }
            }
        });
        Ok(())
    }

    async fn post_stop(
        &self,
        _: ActorRef<Self::Msg>,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        // Their threads end, and the last removals become durable.
        let disks = std::mem::take(&mut state.disks);
        Ok(tokio::task::spawn_blocking(move || drop(disks)).await?)
    }
}

/// A handle on the block manager. Once that has stopped, questions get empty answers.
#[derive(Clone)]
pub(crate) struct BlockManagerRef(pub(crate) ActorRef<BlockMessage>);

impl BlockManagerRef {
    pub(crate) fn send(&self, input: In) {
        self.send_with(input, None);
    }

    /// Sends an input with its place in the mailbox.
    pub(crate) fn send_with(&self, input: In, permit: Option<OwnedSemaphorePermit>) {
        let _ = self.0.cast(Message::Input(input, permit));
    }

    pub(crate) fn ask<T>(
        &self,
        call: impl FnOnce(oneshot::Sender<T>) -> BlockCall,
    ) -> oneshot::Receiver<T> {
        let (caller, answer) = oneshot::channel();
        self.tell(call(caller));
        answer
    }

    pub(crate) fn tell(&self, call: BlockCall) {
        let _ = self.0.cast(Message::Call(call));
    }

    /// Waits for the result of an order or a purge.
    pub(crate) async fn carry_out(
        &self,
        call: impl FnOnce(oneshot::Sender<Done>) -> BlockCall,
    ) -> Result<Done, String> {
        let done = tokio::time::timeout(ORDER_WITHIN, self.ask(call)).await;
        done.ok().and_then(Result::ok).ok_or_else(|| "its block manager has stopped".into())
    }

    /// The counters of each storage namespace.
    pub(crate) async fn stats(&self) -> Vec<kvstore::Stats> {
        self.ask(BlockCall::Stats).await.unwrap_or_default()
    }

    pub(crate) async fn disks(&self) -> Vec<Arc<NvmeTier>> {
        self.ask(BlockCall::Disks).await.unwrap_or_default()
    }

    /// Blocks held in engines, in DRAM and on NVMe.
    pub(crate) async fn blocks(&self) -> [u64; 3] {
        let mut held = [0; 3];
        for tier in self.stats().await.into_iter().flat_map(|stats| stats.tiers) {
            let place = match tier.tier {
                Tier::Engine(_) => 0,
                Tier::Dram => 1,
                Tier::Nvme => 2,
            };
            held[place] += u64::from(tier.blocks);
        }
        held
    }

    /// Passes on an NVMe tier's events until it has ended.
    pub(crate) async fn follow_disk(
        self,
        storage: StorageId,
        mut events: mpsc::UnboundedReceiver<DiskEvent>,
    ) {
        while let Some(event) = events.recv().await {
            self.send(disk_input(storage, event));
        }
    }

    /// Waits until all blocks are written to NVMe and the bucket; false if that takes too long.
    pub(crate) async fn flush(&self) -> bool {
        let is_busy = |stats: &kvstore::Stats| {
            let counted = &stats.counters;
            stats.nvme_waiting + stats.uploads > 0
                || counted.nvme_writes != counted.nvme_written + counted.nvme_write_failed
        };
        let written = async {
            while self.stats().await.iter().any(is_busy) {
                tokio::time::sleep(FLUSH_POLL).await;
            }
        };
        let late =
            |_: &_| tracing::warn!("some blocks were not written to NVMe or the bucket in time");
        tokio::time::timeout(FLUSH_WITHIN, written).await.inspect_err(late).is_ok()
    }
}
