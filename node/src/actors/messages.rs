//! The messages of the actors.

use crate::actors::machine::Message;
use crate::config::GossipConfig;
use axum::Router;
use protocol::block::StorageId;
use protocol::disk::DiskEvent;
use protocol::event::{Contact, MemberState, MemberView};
use protocol::id::{Incarnation, NodeId};
use protocol::kv::{Blocks, Call, Done, Order};
use protocol::op::{FetchOp, Grant, LeaseId, OpId, ReadId, Readable};
use protocol::prompt::Refusal;
use protocol::trust::MemberCert;
use std::convert::Infallible;
use std::sync::Arc;
use tiers::nvme::NvmeTier;
use tokio::sync::oneshot::Sender as Reply;

pub(crate) type GossipMessage = Message<gossip::In, GossipCall>;
pub(crate) type RouterMessage = Message<router::In, Infallible>;
pub(crate) type BlockMessage = Message<kvstore::In, BlockCall>;
pub(crate) type RecordsMessage = Message<state::In, RecordsCall>;
pub(crate) type TablesMessage = Message<tables::In, TablesCall>;

pub(crate) enum FrontendMessage {
    /// Begin to accept connections.
    Serve(Routes),
    /// Read the API keys and the certificate again, and take over the configuration in force.
    Refresh(Option<Reply<()>>),
    /// Begin or cancel a drain. The reply is false if the node is stopping, which cannot be cancelled.
    SetDraining(bool, Reply<bool>),
    /// Drain and stop. The others keep looking for this node unless it leaves for good.
    Leave { for_good: bool },
    /// Wait for no more requests.
    Hurry,
    /// Other owners have all replicated records.
    HandedOver,
    /// The drain's deadline may have come.
    Tick,
}

/// What the listeners serve.
#[derive(Clone)]
pub(crate) struct Routes {
    pub(crate) cluster: Arc<dyn frontend::Cluster>,
    pub(crate) admin: Router,
    /// `/metrics` for everybody, and for admins only.
    pub(crate) metrics: [Router; 2],
}

pub(crate) enum GossipCall {
    Intervals(GossipConfig),
    /// The tables have changed who may belong, or the issuing key.
    Trust,
    /// See [`gossip::Gossip::lag`].
    Lag(protocol::time::Time, Reply<protocol::time::Span>),
}

pub(crate) enum BlockCall {
    Lease(Box<kvstore::Prepare>, Reply<Result<Grant, Refusal>>),
    /// Give up a lease that no engine has, granted or not.
    Release(LeaseId),
    /// A peer's [`kvstore::In::Read`] with this id.
    Read(ReadId, kvstore::In, Reply<Vec<Readable>>),
    Order(Order, Reply<Done>),
    /// Apply purges; the node then knows so many.
    Purge(Vec<Blocks>, u64, Reply<Done>),
    Stats(Reply<Vec<kvstore::Stats>>),
    /// See [`kvstore::Stores::tenants`].
    Tenants(Reply<Vec<(protocol::block::Tier, protocol::id::TenantId, u64)>>),
    /// See [`kvstore::Stores::populate`].
    Populate(bool, Reply<Option<(StorageId, Vec<protocol::block::SlotId>)>>),
    Disks(Reply<Vec<Arc<NvmeTier>>>),
    /// Have a store for each of these, and no other.
    Configure(Vec<kvstore::Config>, Reply<Result<(), kvstore::ConfigError>>),
    /// Give a store's NVMe tier away to be closed. Its operations count as running until [`Self::SetDisk`].
    TakeDisk(StorageId, Reply<Option<Arc<NvmeTier>>>),
    SetDisk(StorageId, Option<OpenDisk>),
}

/// An NVMe tier that has just been opened.
pub(crate) struct OpenDisk {
    pub(crate) tier: Arc<NvmeTier>,
    /// The purges that it has missed.
    pub(crate) purged: Vec<Blocks>,
    /// What it holds, or why it fails.
    pub(crate) first: Option<DiskEvent>,
}

pub(crate) enum TransferMessage {
    Fetch(FetchOp),
    CancelFetch(OpId),
    Upload(Box<kvstore::Upload>),
    /// A member's state has changed, or it has restarted or entered the mesh.
    Member {
        member: NodeId,
        state: MemberState,
        /// Its incarnation is news.
        is_new: bool,
        /// An earlier one was known.
        restarted: bool,
    },
    /// A frame about records for a remote member.
    Records(NodeId, Box<protocol::wire::state::StateFrame>),
    /// This node has a new certificate.
    Renewed,
    /// Tell the router what the paths to peers measure.
    ReportPaths,
}

pub(crate) enum RecordsCall {
    /// A read or a write: the input, given the number of its call.
    Record(Box<dyn FnOnce(u64) -> state::In + Send>, Reply<state::Answer>),
    Stats(Reply<(state::Stats, state::Counters)>),
}

pub(crate) enum TablesCall {
    /// An input that ends with [`tables::Out::Done`], given the number of its call.
    Wait(Box<dyn FnOnce(u64) -> tables::In + Send>, Reply<Result<u64, tables::Refusal>>),
    Asked(NodeId, Call, Reply<protocol::kv::Reply>),
    Read(Box<dyn FnOnce(&tables::Tables) + Send>),
}

/// What gossip has learnt about membership. The number of members bounds how many of these wait.
pub(crate) enum MembershipEvent {
    /// A member is allowed in.
    Allow(Box<MemberCert>),
    /// A node is no member any more.
    Disallow(NodeId),
    /// A member's state, address or load.
    Member(Box<MemberView>),
    /// Another process runs under this identity, at that address.
    Twin(Incarnation, Contact),
    /// This node's renewed certificate.
    Renewed(Box<MemberCert>),
    /// Gateways or relays have changed.
    Topology(Box<gossip::Topology>),
    /// What another site has used of the quotas.
    Tenants(String, Vec<protocol::tenant::Used>),
    /// The site's level rose.
    Level(u16),
    /// Others have seen this node with this boot counter, which it has not reached.
    JumpPast(u64),
}
