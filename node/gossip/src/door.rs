//! What goes into the machine and what comes out.

use crate::sites::Topology;
use protocol::event::{
    BlockEvent, BucketDigests, Buckets, BucketsWanted, Contact, EngineReport, EventBatch,
    MemberView, Seq, Snapshot,
};
use protocol::id::{Incarnation, NodeId};
use protocol::plan::{Announcement, Profile};
use protocol::sketch;
use protocol::tenant::Used;
use protocol::trust::{MemberCert, Trust, UnixTime};
use protocol::wire::gossip::{Direct, Published};
use protocol::wire::handshake::Mismatch;

/// What can happen to the gossip machine.
#[derive(Clone, PartialEq, Debug)]
pub enum In {
    /// The own store changed.
    Event(BlockEvent),
    /// The own engines, and what else the heartbeat says. Replaces the last report.
    Report {
        /// Engines.
        engines: Vec<EngineReport>,
        /// Bytes promised to others and not yet sent.
        owed_bytes: u64,
        /// Blocks held: engine, DRAM, NVMe.
        blocks: [u64; 3],
        /// True while it takes nothing new.
        draining: bool,
    },
    /// This node's labels and the roles of its engines. Replaces the last profile.
    Profile(Box<Profile>),
    /// This node has placed a prompt.
    Placed(Box<Announcement>),
    /// What the whole site has used of the quotas, for the other sites.
    Tenants(Vec<Used>),
    /// A direct stream to this node works now.
    Connected(NodeId),
    /// The same, if this node has dialled it at its own address.
    Dialled(NodeId),
    /// It is gone.
    Disconnected(NodeId),
    /// A frame on a direct stream; `from` is what the connection proved.
    Direct {
        /// The peer.
        from: NodeId,
        /// What it said.
        frame: Direct,
    },
    /// A message on the topic. `from` only passed it on.
    Published {
        /// The neighbour that passed it on.
        from: NodeId,
        /// What it says.
        frame: Published,
    },
    /// This node admitted a member: the others must know.
    Admitted(MemberCert),
    /// A member known from elsewhere (the join answer, the disk), and where it was.
    Known {
        /// Its certificate.
        cert: MemberCert,
        /// Its last known addresses; a hint until it says so itself.
        contact: Contact,
    },
    /// Who may belong has changed.
    Trust(Box<Trust>),
    /// Answer to [`Out::CutSnapshot`].
    SnapshotCut {
        /// For whom.
        to: NodeId,
        /// One per origin.
        snapshots: Vec<Snapshot>,
    },
    /// The index holds another set for this origin than its signed digest says.
    Diverged {
        /// The origin.
        origin: NodeId,
        /// In which life.
        incarnation: Incarnation,
        /// After which batch.
        seq: Seq,
        /// What the index holds there.
        buckets: BucketDigests,
    },
    /// Answer to [`Out::CutBuckets`].
    BucketsCut {
        /// For whom.
        to: NodeId,
        /// `None` where the index cannot help.
        buckets: Option<Box<Buckets>>,
    },
    /// The wall clock, a few times a minute; only certificates look at it.
    WallClock(UnixTime),
    /// Before leaving for good: withdraw the own addresses, so that nobody looks for this node.
    Withdraw,
    /// Say goodbye; the machine does nothing after it.
    Leave,
}

/// What the machine wants done.
#[derive(Clone, PartialEq, Debug)]
pub enum Out {
    /// Send on the direct stream. May be dropped or, rarely, overtaken: the peer will ask.
    Direct {
        /// The peer.
        to: NodeId,
        /// What to say.
        frame: Direct,
    },
    /// Publish on the site's topic.
    Publish(Published),
    /// For the index: the next verified batch of its origin, own ones too.
    Learn(Box<EventBatch>),
    /// For the index: replaces the origin's set; batches after the watermark follow.
    LearnSnapshot(Box<Snapshot>),
    /// For the index: replaces some buckets of the origin's set as it was at their watermark, and
    /// applies `later` again: all that came after it up to the last batch learned. The place from
    /// which batches continue stays.
    LearnBuckets {
        /// The buckets, all parts in one.
        buckets: Box<Buckets>,
        /// In order, without a gap.
        later: Vec<EventBatch>,
    },
    /// For the index: cut these sets and answer with [`In::SnapshotCut`]. Never this node's own.
    CutSnapshot {
        /// Who wants them.
        to: NodeId,
        /// Whose; at least one.
        origins: Vec<NodeId>,
    },
    /// For the index: cut what differs from what a peer has, and answer with [`In::BucketsCut`].
    /// Never of this node's own set.
    CutBuckets {
        /// Who wants it.
        to: NodeId,
        /// What it has, and of whom.
        wanted: Box<BucketsWanted>,
        /// The origin's batches after the peer's place, up to the last one learned.
        later: Vec<EventBatch>,
    },
    /// For the index: the entries of that life go now.
    Forget {
        /// The node.
        node: NodeId,
        /// The life that is over.
        incarnation: Incarnation,
    },
    /// For the router: another node has placed prompts.
    Placed {
        /// Who.
        by: NodeId,
        /// Which, and where.
        placed: Vec<Announcement>,
    },
    /// A member (this node too) changed state, contact or load.
    Member(Box<MemberView>),
    /// The same for a remote member of which only the load has changed.
    Load(Box<MemberView>),
    /// A valid member, new or renewed: let it in, and keep its certificate.
    Allow(MemberCert),
    /// This node's certificate was renewed: keep it, and show it from now on.
    Renewed(MemberCert),
    /// The site's level rose: keep it. Signed frames, frames that are passed on and disk formats may
    /// now use this version.
    Level(u16),
    /// No member any more: let it in no longer.
    Disallow(NodeId),
    /// Try to connect.
    Dial {
        /// Whom.
        node: NodeId,
        /// Where.
        contact: Contact,
    },
    /// Dial a remote member once, and not through a relay.
    Link {
        /// Whom.
        node: NodeId,
        /// Where.
        contact: Contact,
    },
    /// For the router: prefixes that remote members hold.
    Sketch {
        /// Whose summary says so.
        author: NodeId,
        /// They replace all that it has said.
        is_whole: bool,
        /// The prefixes.
        changes: sketch::Changes,
    },
    /// Gateways or relays have changed.
    Topology(Box<Topology>),
    /// What another site has used of the quotas.
    Tenants {
        /// Which.
        site: String,
        /// By tenant.
        used: Vec<Used>,
    },
    /// Close the connection.
    Close(NodeId),
    /// Why a connection is closed, for the log.
    Refused {
        /// The peer.
        node: NodeId,
        /// Why.
        reason: Refused,
    },
    /// Another process runs under this identity: stop, unless this one started before it.
    Twin {
        /// This life.
        ours: Incarnation,
        /// The other.
        theirs: Incarnation,
        /// Where the other runs.
        contact: Contact,
    },
    /// This identity has lived with this counter before (an old disk came back): write a higher one
    /// to disk and restart.
    JumpPast(u64),
}

/// Why a peer is refused at `Hello`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refused {
    /// The two builds or clusters do not fit.
    #[error(transparent)]
    Mismatch(#[from] Mismatch),
    /// It names another node than the connection proved.
    #[error("the peer claims an identity that is not its own (field `node`)")]
    NotItself,
    /// Its certificate is not the issuer's, or has run out.
    #[error(
        "the peer has no valid membership certificate (field `cert`); check both clocks, or join it again"
    )]
    NotMember,
    /// It would not enforce what the cluster has withdrawn.
    #[error(
        "the peer runs an older release, which cannot enforce removals and revocations; upgrade it"
    )]
    Outdated,
    /// No room.
    #[error("this node has reached its limit of cluster members")]
    Full,
}
