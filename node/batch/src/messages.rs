//! What can happen to the scheduler, and what it wants done.

use protocol::block::{ContentDigest, SlotRef};
use protocol::hash::Token;
use protocol::id::NodeId;
use protocol::op::{EngineEvent, EngineOp, Grant, LeaseId, OpId};
use protocol::prompt::{Limits, Refusal, Sampling, StreamItem};
use protocol::time::Time;
use std::sync::Arc;

/// One sequence to run.
#[derive(Clone, PartialEq, Debug)]
pub struct Job<S> {
    /// Its slots; they must cover the prompt.
    pub grant: Grant,
    /// The whole prompt; at least one token.
    pub prompt: Arc<Vec<Token>>,
    /// How to choose tokens.
    pub sampling: Sampling,
    /// When to stop.
    pub limits: Limits,
    /// Higher goes sooner.
    pub priority: i32,
    /// When the request reached this node; earlier goes sooner among equal priorities.
    pub arrived: Time,
    /// This node, to be told in the stream.
    pub serving_node: NodeId,
    /// Tokens at the prompt's end that earlier runs of the same request generated.
    pub resumed: u32,
    /// What the [`crate::Compute`] keeps for it.
    pub state: S,
}

/// What can happen to a [`crate::Scheduler`].
#[derive(Clone, PartialEq, Debug)]
pub enum In<S> {
    /// A sequence to run.
    Submit(Box<Job<S>>),
    /// An operation of the block manager. It may come before its lease's job.
    Op(EngineOp),
    /// The reader of a lease's stream went away: the sequence ends without a word.
    Gone(LeaseId),
    /// The reader's channel is full (`true`), or has room again.
    Blocked(LeaseId, bool),
    /// The engine's process died and is up again, empty. Leases granted before must not be submitted
    /// any more: their slots went with the pool.
    Restart,
}

/// What a [`crate::Scheduler`] wants done.
#[derive(Clone, PartialEq, Debug)]
pub enum Out {
    /// For the stream of a lease.
    Item(LeaseId, StreamItem),
    /// A job that is not run.
    Refused(LeaseId, Refusal),
    /// For the block manager, in this order.
    Event(EngineEvent),
    /// No more write to the lease's slots can land: its guard may drop. The last output for a lease.
    Done(LeaseId),
    /// Call [`crate::Scheduler::copy_out`] with the bytes of a DRAM slot.
    Write {
        /// The operation.
        op: OpId,
        /// The slot of the engine's pool.
        from: SlotRef,
        /// The DRAM slot.
        to: SlotRef,
    },
    /// Call [`crate::Scheduler::copy_in`] with the bytes of a DRAM slot.
    Read {
        /// The operation.
        op: OpId,
        /// The DRAM slot.
        from: SlotRef,
        /// What the bytes must be.
        digest: ContentDigest,
    },
}
