//! Inputs and outputs of [`crate::Tables`].

use crate::commands::{Command, Refusal};
use protocol::access::{Order, Secrets};
use protocol::event::{MemberState, MemberView, Peering};
use protocol::id::{Incarnation, NodeId};
use protocol::kv::{Call, Reply, Tombstone};
use protocol::tables::{Entry, Pulled};

/// What the tables need to know of a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Member {
    /// A new one may have come back with less.
    pub incarnation: Incarnation,
    /// The agreed wire version, once it is connected.
    pub version: Option<u16>,
    /// Neither dead nor gone.
    pub is_up: bool,
    /// It is in the mesh or at the end of a link. Entries spread along these connections; others are called only for
    /// [`In::Share`].
    pub is_neighbour: bool,
}

impl From<&MemberView> for Member {
    fn from(view: &MemberView) -> Self {
        let is_up = !matches!(view.state, MemberState::Dead | MemberState::Left);
        Self {
            incarnation: view.incarnation,
            version: view.version,
            is_up,
            is_neighbour: view.peering != Peering::None,
        }
    }
}

/// What a node holds on disk, or is to add.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Batch {
    /// In the order of their arrival, which the disk must keep.
    pub entries: Vec<Entry>,
    /// The purges among them, and those from peers of wire version 6, in the order in which they came.
    pub tombstones: Vec<Tombstone>,
    /// They replace those that the node has.
    pub secrets: Option<Secrets>,
}

/// The numbers are the callers' own.
#[derive(Debug)]
pub enum In {
    /// Another member has changed.
    Member(NodeId, Member),
    /// A purge is ordered here. [`Out::Done`] follows when it is applied here.
    Purge(u64, Tombstone),
    /// Access is changed here. [`Out::Done`] follows when that is stored here.
    Command(u64, Box<Command>),
    /// The answers to [`crate::Tables::pull`]. [`Out::Done`] follows with the number of those that had news.
    Pulled(u64, Vec<(NodeId, Pulled)>),
    /// [`Out::Done`] follows when this member has applied all that is known here, or cannot be told.
    Share(u64, NodeId),
    /// [`Out::Done`] follows when this node has learned what one member knows, or has waited long enough.
    CatchUp(u64),
    /// A member calls; answered by [`Out::Reply`].
    Asked(u64, NodeId, Call),
    /// What came of an [`Out::Call`].
    Answered(NodeId, Result<Reply, String>),
    /// What came of an [`Out::Store`]: the number of blocks that its purges removed.
    Stored(Result<u64, String>),
}

/// What the machine wants done.
#[derive(PartialEq, Eq, Debug)]
pub enum Out {
    /// Call a member, within a time limit. There is one call to each at a time.
    Call(NodeId, Call),
    /// The answer to [`In::Asked`].
    Reply(u64, Reply),
    /// Write all or nothing, then apply the purges. There is one batch at a time.
    Store(Batch),
    /// These orders now count, each with its author, or there are new secrets.
    Access(Vec<(NodeId, Order)>),
    /// This node was removed by that one, or has left.
    Removed(NodeId),
    /// With the number of removed blocks for a purge.
    Done(u64, Result<u64, Refusal>),
}
