//! Where deliveries of the machines go in a real node. Performs, decides nothing.

use crate::actors::machine::Mail;
use crate::cluster::network;
use crate::engines::table::Engines;
use protocol::block::StorageId;
use protocol::op::{FetchOp, Grant, LeaseId, OpId, ReadId, Readable};
use protocol::prompt::Refusal;
use ractor::ActorRef;
use state::DiskOp;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use tiers::nvme::NvmeTier;
use tokio::sync::{Notify, OwnedSemaphorePermit, mpsc, oneshot};
use wiring::{Delivery, Input};

/// MembershipEvent about membership that the node itself acts on, in order.
pub(crate) enum MembershipEvent {
    /// A member is allowed in.
    Allow(Box<protocol::trust::MemberCert>),
    /// A node is no member any more.
    Disallow(protocol::id::NodeId),
    /// A member's state, place or load.
    Member(Box<protocol::event::MemberView>),
    /// Another process runs under this identity, there.
    Twin(protocol::id::Incarnation, protocol::event::Contact),
    /// This node's renewed certificate.
    Renewed(Box<protocol::trust::MemberCert>),
    /// The site's level rose.
    Level(u16),
    /// This identity has lived beyond this counter.
    JumpPast(u64),
}

/// An order for the transfer agent.
pub(crate) enum FetchOrder {
    /// Fetch.
    Start(FetchOp),
    /// Stop.
    Cancel(OpId),
}

/// The actors of the machines.
pub(crate) struct Machines {
    /// Gossip.
    pub(crate) gossip: ActorRef<Mail<gossip::In>>,
    /// Router.
    pub(crate) router: ActorRef<Mail<router::In>>,
    /// Block manager.
    pub(crate) store: ActorRef<Mail<kvstore::In>>,
    /// Replicated records.
    pub(crate) state: ActorRef<Mail<state::In>>,
}

/// All ways out of the machines.
pub(crate) struct Dispatcher {
    machines: OnceLock<Machines>,
    engines: Arc<Engines>,
    disks: Mutex<BTreeMap<StorageId, Arc<NvmeTier>>>,
    rim: mpsc::Sender<network::Command>,
    news: mpsc::UnboundedSender<MembershipEvent>,
    fetches: mpsc::UnboundedSender<FetchOrder>,
    leases: Waiting<LeaseId, Result<Grant, Refusal>>,
    reads: Waiting<ReadId, Vec<Readable>>,
    calls: Waiting<u64, state::Answer>,
    orders: Waiting<u64, protocol::kv::Done>,
    last_order: AtomicU64,
    uploads: OnceLock<mpsc::UnboundedSender<Box<kvstore::Upload>>>,
    records: Mutex<Option<mpsc::Sender<state::DiskOp>>>,
    handed_over: Notify,
}

/// Callers that wait for a machine's answer, by id.
struct Waiting<K, V>(Mutex<BTreeMap<K, oneshot::Sender<V>>>);

impl<K: Ord, V> Waiting<K, V> {
    fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    fn expect(&self, key: K) -> oneshot::Receiver<V> {
        let (sender, receiver) = oneshot::channel();
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(key, sender);
        receiver
    }

    /// False when nobody waits any more.
    fn answer(&self, key: &K, value: V) -> bool {
        let waiting = self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(key);
        waiting.is_some_and(|sender| sender.send(value).is_ok())
    }
}

impl Dispatcher {
    /// A board whose machines are connected later, once, by [`Self::connect`].
    ///
    /// The two unbounded channels carry what the block manager and gossip have bounded already:
    /// fetches by their slots, news by the number of members.
    pub(crate) fn new(
        engines: Arc<Engines>,
        rim: mpsc::Sender<network::Command>,
        news: mpsc::UnboundedSender<MembershipEvent>,
        fetches: mpsc::UnboundedSender<FetchOrder>,
    ) -> Self {
        Self {
            machines: OnceLock::new(),
            engines,
            disks: Mutex::default(),
            rim,
            news,
            fetches,
            leases: Waiting::new(),
            reads: Waiting::new(),
            calls: Waiting::new(),
            orders: Waiting::new(),
            last_order: AtomicU64::new(0),
            uploads: OnceLock::new(),
            records: Mutex::new(None),
            handed_over: Notify::new(),
        }
    }

    /// The NVMe tiers that are connected, by storage namespace.
    pub(crate) fn disks(&self) -> std::sync::MutexGuard<'_, BTreeMap<StorageId, Arc<NvmeTier>>> {
        self.disks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Connects the durable records. The machine of replicated records has no more than
    /// [`state::config::DISK_OPS_MAX`] operations under way and bounds their bytes, so a channel of
    /// that length is never full; if it were, the machine would hear that nothing was kept.
    pub(crate) fn connect_records(&self, records: mpsc::Sender<state::DiskOp>) {
        *self.records.lock().unwrap_or_else(PoisonError::into_inner) = Some(records);
    }

    /// Gives the durable records nothing more to do: their thread ends when it has done all.
    pub(crate) fn disconnect_records(&self) {
        *self.records.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Waits for the answer to a call about a replicated record.
    pub(crate) fn expect_answer(&self, call: u64) -> oneshot::Receiver<state::Answer> {
        self.calls.expect(call)
    }

    /// Waits until other nodes have this one's replicated records.
    pub(crate) async fn handed_over(&self) {
        self.handed_over.notified().await;
    }

    /// Connects the machines.
    pub(crate) fn connect(&self, machines: Machines) {
        let _ = self.machines.set(machines);
    }

    /// The machines, once connected.
    pub(crate) fn machines(&self) -> Option<&Machines> {
        self.machines.get()
    }

    /// Asks the block manager for a lease.
    pub(crate) fn lease(
        &self,
        prepare: Box<kvstore::Prepare>,
    ) -> oneshot::Receiver<Result<Grant, Refusal>> {
        let answer = self.leases.expect(prepare.lease);
        self.tell_store(kvstore::In::Prepare(prepare), None);
        answer
    }

    /// Gives the block manager an order with a fresh number, and waits for what comes of it.
    pub(crate) async fn ask_store(
        &self,
        order: impl FnOnce(u64) -> kvstore::In,
    ) -> Result<protocol::kv::Done, String> {
        let call = self.last_order.fetch_add(1, Ordering::Relaxed) + 1;
        let done = self.orders.expect(call);
        self.tell_store(order(call), None);
        let done = tokio::time::timeout(std::time::Duration::from_secs(60), done).await;
        done.ok().and_then(Result::ok).ok_or_else(|| "its block manager has stopped".into())
    }

    /// The blocks for the object store from now on.
    pub(crate) fn uploads(&self) -> mpsc::UnboundedReceiver<Box<kvstore::Upload>> {
        let (sender, uploads) = mpsc::unbounded_channel();
        let _ = self.uploads.set(sender);
        uploads
    }

    /// Gives up a lease that no engine has, granted or not.
    pub(crate) fn release(&self, lease: LeaseId) {
        // One that waits for another's prefill is never answered now.
        self.leases.answer(&lease, Err(Refusal::Gone));
        self.tell_store(kvstore::In::Released(lease), None);
    }

    /// Sends an input to the block manager, with its place in the mailbox.
    pub(crate) fn tell_store(&self, input: kvstore::In, permit: Option<OwnedSemaphorePermit>) {
        if let Some(machines) = self.machines.get() {
            let _ = machines.store.cast(Mail::Input(input, permit));
        }
    }

    /// Waits for the answer to a `Read`.
    pub(crate) fn expect_read(&self, read: ReadId) -> oneshot::Receiver<Vec<Readable>> {
        self.reads.expect(read)
    }

    /// Sends an input to a machine of this node.
    pub(crate) fn send(&self, input: Input) {
        let Some(machines) = self.machines.get() else { return };
        // An actor that is gone means that the node stops; there is nobody left to tell.
        match input {
            Input::Gossip(input) => drop(machines.gossip.cast(Mail::Input(input, None))),
            Input::Router(input) => drop(machines.router.cast(Mail::Input(input, None))),
            Input::Store(input) => drop(machines.store.cast(Mail::Input(input, None))),
            Input::State(input) => drop(machines.state.cast(Mail::Input(input, None))),
        }
    }

    fn to_rim(&self, command: network::Command) {
        if let Err(error) = self.rim.try_send(command) {
            tracing::debug!(%error, "a command to the network task was dropped; gossip will recover");
        }
    }

    /// Sends one delivery where it belongs.
    pub(crate) fn dispatch(&self, delivery: Delivery) {
        match delivery {
            Delivery::Local(input) => self.send(input),
            Delivery::Direct { to, frame } => {
                self.to_rim(network::Command::Direct(to, Box::new(frame)));
            }
            Delivery::Publish(message) => self.to_rim(network::Command::Publish(message)),
            Delivery::Allow(cert) => {
                self.to_rim(network::Command::Allow(cert.node));
                let _ = self.news.send(MembershipEvent::Allow(Box::new(cert)));
            }
            Delivery::Disallow(node) => {
                self.to_rim(network::Command::Close(node));
                let _ = self.news.send(MembershipEvent::Disallow(node));
            }
            Delivery::Dial { node, contact } => {
                self.to_rim(network::Command::Contact(node, contact))
            }
            Delivery::Hangup(node) => self.to_rim(network::Command::Hangup(node)),
            Delivery::Incompatible { node, reason } => {
                tracing::warn!(peer = %node.short(), %reason, "refused a peer");
            }
            Delivery::Member(view) => drop(self.news.send(MembershipEvent::Member(view))),
            Delivery::Twin { theirs, contact, .. } => {
                let _ = self.news.send(MembershipEvent::Twin(theirs, contact));
            }
            Delivery::Renewed(cert) => {
                drop(self.news.send(MembershipEvent::Renewed(Box::new(cert))))
            }
            Delivery::Level(level) => drop(self.news.send(MembershipEvent::Level(level))),
            Delivery::JumpPast(counter) => drop(self.news.send(MembershipEvent::JumpPast(counter))),
            Delivery::Engine(id, op) => {
                if let Some(life) = self.engines.life(id) {
                    life.engine.perform(op);
                }
            }
            Delivery::Fetch(op) => drop(self.fetches.send(FetchOrder::Start(op))),
            Delivery::CancelFetch(op) => drop(self.fetches.send(FetchOrder::Cancel(op))),
            Delivery::Disk(op) => {
                // Without a tier, at the end, nobody waits for the answer.
                let tier = self.disks().get(&op.key().storage).cloned();
                if let Some(tier) = tier {
                    tier.submit(op);
                }
            }
            Delivery::Upload(upload) => {
                drop(self.uploads.get().map(|uploads| uploads.send(upload)));
            }
            Delivery::Done(call, done) => drop(self.orders.answer(&call, done)),
            // A request that went away has released its lease.
            Delivery::Granted(grant) => {
                let lease = grant.lease;
                self.leases.answer(&lease, Ok(grant));
            }
            Delivery::Refused(lease, refusal) => drop(self.leases.answer(&lease, Err(refusal))),
            Delivery::ReadGranted { read, blocks } => {
                if !self.reads.answer(&read, blocks) {
                    self.send(Input::Store(kvstore::In::ReadDone(read)));
                }
            }
            Delivery::Record(op) => {
                let records = self.records.lock().unwrap_or_else(PoisonError::into_inner).clone();
                // Without a thread, at the end, nobody waits for the answer.
                let Some(records) = records else { return };
                let (DiskOp::Write { write, .. } | DiskOp::Erase { write, .. }) = op;
                if matches!(records.try_send(op), Err(mpsc::error::TrySendError::Full(_))) {
                    self.send(Input::State(state::In::Written { write, durable: false }));
                }
            }
            Delivery::Answered { call, answer } => {
                // Who called may have gone away.
                self.calls.answer(&call, answer);
            }
            Delivery::HandedOver => self.handed_over.notify_one(),
        }
    }
}

#[cfg(test)]
mod tests;
