//! The transfer agent: owns the connections to peers, and the fetches and uploads of blocks. The bytes go from
//! pool to socket to pool, never through its mailbox.

pub(crate) mod fetches;
pub(crate) mod host;

use crate::actors::messages::TransferMessage;
use crate::cluster::peers::Peers;
use fetches::Fetches;
use host::Services;
use protocol::event::MemberState;
use protocol::id::NodeId;
use protocol::kv::{BUCKET, Call};
use protocol::op::FetchOp;
use protocol::wire::state::StateFrame;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Semaphore;
use wiring::Input;

/// Frames about records on their way to remote members; more are dropped and sent again.
const RECORD_CALLS_MAX: usize = 256;

pub(crate) struct TransferAgent;

pub(crate) struct State {
    peers: Peers,
    fetches: Fetches,
    /// What peers get from this node, for as long as this actor lives.
    services: Arc<Services>,
    record_calls: Arc<Semaphore>,
    /// What the router knows of each path.
    reported: BTreeMap<NodeId, router::In>,
}

impl State {
    pub(crate) fn new(peers: Peers, fetches: Fetches, services: Arc<Services>) -> Self {
        let record_calls = Arc::new(Semaphore::new(RECORD_CALLS_MAX));
        Self { peers, fetches, services, record_calls, reported: BTreeMap::new() }
    }

    fn send_records(&self, to: NodeId, frame: Box<StateFrame>) {
        let Ok(permit) = self.record_calls.clone().try_acquire_owned() else { return };
        let peers = self.peers.clone();
        tokio::spawn(async move { drop((peers.call(to, &Call::State(frame)).await, permit)) });
    }

    fn fetch(&mut self, op: FetchOp) {
        let (requests, local) = (&self.services.requests, &self.services.requests.local);
        let pool = op.blocks.first().and_then(|(key, _)| local.pools.get(key.storage));
        let bucket = local.bucket.clone().filter(|_| op.from == BUCKET);
        let (peers, tables, deadline) =
            (self.peers.clone(), requests.tables.clone(), local.clock.instant(op.deadline));
        let context = local.context.clone();
        let admits = move |claims: &[_]| context.may_hold_block(&context.me, claims);
        let transfer = self.services.weights.kv_transfer();
        let monitor = local.monitor.clone();
        self.fetches.start(op, admits, move |op, progress| async move {
            let _held = (transfer, monitor.fetches.begin(&op));
            let Some(pool) = pool else { return };
            if let Some(bucket) = bucket {
                return bucket.fetch(&op, &pool, deadline, &progress).await;
            }
            // A peer that has missed a purge may still have its blocks.
            if tokio::time::timeout_at(deadline.into(), tables.share_purges(op.from)).await
                == Ok(Ok(()))
            {
                let addresses = peers.members.roster.addresses(&op.from);
                peers.transfer.fetch(op, &addresses, pool, deadline, progress).await;
            }
        });
    }

    /// The block manager bounds the number of uploads. They go on while the node stops, which waits for them.
    fn upload(&self, upload: kvstore::Upload) {
        let local = &self.services.requests.local;
        // A bucket is in no site.
        let bucket = local
            .bucket
            .clone()
            .filter(|_| local.context.may_hold_block(&BUCKET, &upload.block.claims));
        let target = bucket.zip(local.pools.get(upload.block.key.storage));
        let block_manager = local.block_manager.clone();
        tokio::spawn(async move {
            let op = upload.op;
            if let Some((bucket, pool)) = target {
                bucket.store.upload(&pool, upload).await;
            }
            block_manager.send(kvstore::In::Uploaded(op));
        });
    }

    /// Keeps the connections in step with a member's state.
    fn follow(&mut self, member: NodeId, state: MemberState, is_new: bool, restarted: bool) {
        self.reported.remove(&member);
        let transfer = &self.peers.transfer;
        if restarted {
            // Connections to its earlier process are dead. Those made before gossip first heard it are not.
            transfer.disconnect(&member);
        }
        if is_new {
            // Earlier failures say nothing of this process.
            transfer.readmit(&member);
        }
        match state {
            // If its path has failed, that is dialled again at the next report.
            MemberState::Alive if self.peers.members.is_remote(&member) => {
                transfer.readmit(&member);
            }
            // Connects ahead of need, so that the round trip is known before the first fetch is priced.
            MemberState::Alive => self.dial(member),
            MemberState::Dead | MemberState::Left => transfer.disconnect(&member),
            MemberState::Suspect | MemberState::Draining => {}
        }
    }

    fn dial(&self, member: NodeId) {
        let Peers { members, transfer } = self.peers.clone();
        tokio::spawn(async move {
            if let Err(error) = transfer.warm(member, &members.roster.addresses(&member)).await {
                tracing::debug!(peer = %member.short(), %error, "no connection to the peer yet");
            }
        });
    }

    /// A peer without a path is dialled in the background, so that no request has to find out.
    fn report_paths(&mut self) {
        let Peers { members, transfer } = &self.peers;
        for path in transfer.paths() {
            if path.no_path && members.is_alive(&path.node) && transfer.is_due(&path.node) {
                self.dial(path.node);
            }
            let input = router::In::Path {
                node: path.node,
                rtt_ms: path.rtt_ms.unwrap_or(0.0) as f32,
                bytes_s: path.bandwidth_bytes_s.unwrap_or(0.0),
                reachable: !path.no_path && path.quarantined_ms.is_none_or(|left| left == 0),
            };
            if self.reported.insert(path.node, input.clone()).as_ref() != Some(&input) {
                self.services.requests.dispatcher.send(Input::Router(input));
            }
        }
    }
}

impl Actor for TransferAgent {
    type Msg = TransferMessage;
    type State = State;
    type Arguments = State;

    async fn pre_start(
        &self,
        _: ActorRef<Self::Msg>,
        state: State,
    ) -> Result<State, ActorProcessingErr> {
        Ok(state)
    }

    async fn handle(
        &self,
        _: ActorRef<Self::Msg>,
        message: Self::Msg,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            TransferMessage::Fetch(op) => state.fetch(op),
            TransferMessage::CancelFetch(op) => state.fetches.cancel(op),
            TransferMessage::Upload(upload) => state.upload(*upload),
            TransferMessage::Member { member, state: now, is_new, restarted } => {
                state.follow(member, now, is_new, restarted);
            }
            TransferMessage::Records(to, frame) => state.send_records(to, frame),
            TransferMessage::Renewed => state.peers.transfer.set_hello(state.peers.members.hello()),
            TransferMessage::ReportPaths => state.report_paths(),
        }
        Ok(())
    }
}
