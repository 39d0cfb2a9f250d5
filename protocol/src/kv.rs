//! What clients and operators ask of the block managers, and the frames of `dn-kv/1`, which carries
//! one [`Call`] and its [`Reply`] on each stream. Since wire version 6.

use crate::block::{BlockClass, Tier};
use crate::hash::PrefixHash;
use crate::id::{EngineId, NodeId, RequestId, SessionId, TenantId};
use crate::sign::{Keypair, Signature};
use crate::tables::Exchange;
use crate::time::Span;
use crate::wire::models::{Answer, Question};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The object store as a source in a plan. No key has this id.
pub const BUCKET: NodeId = NodeId([0xff; 32]);
/// Longest pin; longer ones are clipped.
pub const PIN_MAX: Span = Span::secs(2 * 3600);
/// Most rows of one listing.
pub const ROWS_MAX: usize = 10_000;

/// Which blocks are meant.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub enum Blocks {
    /// All of a tenant.
    Tenant(TenantId),
    /// Those that this session or its sub-agents were the first to send.
    Session(TenantId, SessionId),
    /// Those that a node computed.
    Producer(NodeId),
    /// The block that ends a prefix. A purge takes those after it too, all else those before it.
    Prefix(TenantId, PrefixHash),
}

impl Blocks {
    /// All that mean the blocks of this owner. A sub-agent owns blocks as its parent, `/`, and its own id.
    pub fn of_owner(tenant: &TenantId, session: Option<&SessionId>) -> BTreeSet<Self> {
        let id = session.map_or("", SessionId::as_str);
        let splits = id.match_indices('/').flat_map(|(at, _)| [id.get(..at), id.get(at + 1..)]);
        let sessions = splits.flatten().chain([id]).filter_map(SessionId::new);
        let sessions = sessions.map(|session| Self::Session(tenant.clone(), session));
        sessions.chain([Self::Tenant(tenant.clone())]).collect()
    }
}

/// Why an answer ended, which tells much about when the next turn comes.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub enum Stop {
    /// Not told.
    #[default]
    Unknown,
    /// The agent runs tools.
    ToolCalls,
    /// A person is to answer.
    EndTurn,
}

/// An order for a node's block manager.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Order {
    /// A request that ran there has ended so.
    Ended {
        /// Which.
        request: RequestId,
        /// Why.
        stop: Stop,
        /// Its answer begins with reasoning that the next turn will not carry.
        reasoning: bool,
    },
    /// A session sends no more: its claims end.
    Final(TenantId, SessionId),
    /// Pin blocks for so long.
    Pin(Blocks, Span),
    /// End their pins.
    Unpin(Blocks),
    /// Bring blocks from NVMe to DRAM.
    Prefetch {
        /// Chosen at random by the asker.
        id: u64,
        /// Which.
        blocks: Blocks,
        /// Not before so long.
        after: Span,
        /// Of no use after so long.
        deadline: Span,
    },
    /// Bring no more for a prefetch.
    Cancel(u64),
    /// Tell what is held of these blocks, or of all.
    List(Option<Blocks>),
}

/// What came of an order.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Done {
    /// Blocks that it applied to; a block in two tiers counts twice.
    pub blocks: u64,
    /// Blocks that a budget or limit left out.
    pub refused: u64,
    /// The answer to [`Order::List`].
    pub rows: Vec<Row>,
}

/// The blocks of one owner and class in one tier.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Row {
    /// Whose; not known of some blocks that an older release wrote.
    pub tenant: Option<TenantId>,
    /// The first that sent them, if it had a name.
    pub session: Option<SessionId>,
    /// Where.
    pub tier: Tier,
    /// What they hold.
    pub class: BlockClass,
    /// How many.
    pub blocks: u32,
    /// The longest prefix among them.
    pub prefix: PrefixHash,
    /// Its length.
    pub tokens: u32,
    /// The highest priority of a claim.
    pub priority: Option<i32>,
    /// How many have a pin.
    pub pinned: u32,
    /// Until the last pin ends.
    pub pin: Option<Span>,
    /// Until the last of them reaches its `max_age`; none if one has no such limit.
    pub ends: Option<Span>,
    /// The tenant's `max_age` on this node.
    pub max_age: Option<Span>,
}

impl Row {
    /// One without blocks.
    pub fn empty(tenant: Option<TenantId>, tier: Tier) -> Self {
        let (class, prefix) = (BlockClass::default(), PrefixHash(0));
        let (session, priority, pin, ends, max_age) = Default::default();
        Self {
            tenant,
            session,
            tier,
            class,
            blocks: 0,
            prefix,
            tokens: 0,
            priority,
            pinned: 0,
            pin,
            ends,
            max_age,
        }
    }
}

/// The signed record of a purge. Every node keeps it for good.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Tombstone {
    /// Drawn at random.
    pub id: u128,
    /// What must go.
    pub blocks: Blocks,
    /// When it was ordered, in Unix seconds. No result depends on it.
    pub unix: u64,
    /// On which node.
    pub by: NodeId,
    /// That node's, over the fields above.
    pub signature: Signature,
}

impl Tombstone {
    fn signed_bytes(id: u128, blocks: &Blocks, unix: u64) -> Vec<u8> {
        let fields = crate::wire::encode(&(id, blocks, unix)).unwrap_or_default();
        [b"dynamo-node tombstone 1".as_slice(), &fields].concat()
    }

    /// A new one.
    pub fn sign(signer: &Keypair, id: u128, blocks: Blocks, unix: u64) -> Self {
        let signature = signer.sign(&Self::signed_bytes(id, &blocks, unix));
        Self { id, blocks, unix, by: signer.node(), signature }
    }

    /// Whether it is as its node signed it.
    pub fn is_genuine(&self) -> bool {
        self.signature.verify(&self.by, &Self::signed_bytes(self.id, &self.blocks, self.unix))
    }
}

/// What usage is counted by.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub struct UsageKey {
    /// Days since 1970, in UTC.
    pub day: u32,
    /// Whose.
    pub tenant: TenantId,
    /// The name of the API key; empty without one.
    pub key: String,
    /// The entry node, which alone counts it.
    pub node: NodeId,
    /// That node's boot, so that counts never fall.
    pub boot: u64,
}

/// Requests, then cached, computed and generated tokens. Copies merge by their maximum.
pub type Usage = (UsageKey, [u64; 4]);

/// What one member asks another.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Call {
    /// Answered by [`Reply::Done`].
    Order(Order),
    /// Apply these tombstones, and tell yours from this position of your log on.
    Purges(Vec<Tombstone>, u64),
    /// Keep these counts, and tell yours after this key and up to this day.
    Usage(Vec<Usage>, Option<(UsageKey, u32)>),
    /// Answered by [`Reply::Tables`]. Since version 7, which needs [`Self::Purges`] only for older peers.
    Tables(Exchange),
    /// Answered by [`Reply::Bucket`]. Since version 7.
    Bucket,
    /// A frame about records, from a remote member. Answered by an empty [`Reply::Done`]. Since version 7.
    State(Box<crate::wire::state::StateFrame>),
    /// A request waits for this engine on standby. Answered by an empty [`Reply::Done`]. Since version 7.
    Wake(EngineId),
    /// Answered by [`Reply::Models`]. Since version 7.
    Models(Question),
    /// For a snapshot of the cluster, in steps of so many seconds and with so many of its latest requests.
    /// Answered by [`Reply::Json`]. Since version 7.
    Report(u32, u32),
    /// Explain the request with this id, to its tenant or else to an admin. Answered by [`Reply::Json`].
    /// Since version 7.
    Explain(String, Option<TenantId>),
}

/// What a member knows of its bucket, which need not be that of the others.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct BucketReport {
    /// The ids of the purges whose objects may be left.
    pub open: Vec<u128>,
    /// What its operator should mend.
    pub warnings: Vec<String>,
}

/// The answer to a [`Call`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Reply {
    /// The order was carried out.
    Done(Done),
    /// The tombstones are applied and durable. These follow the position; none if that is the end.
    Purges(Vec<Tombstone>),
    /// The next counts; none if there are no more.
    Usage(Vec<Usage>),
    /// Why not, for people.
    Failed(String),
    /// The caller's entries are durable and applied.
    Tables(Exchange),
    /// `None` from a member without one.
    Bucket(Option<BucketReport>),
    /// About models.
    Models(Answer),
    /// Only for people to see, so releases may add fields.
    Json(String),
}
