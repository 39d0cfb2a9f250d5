//! What the connector and the node say to each other, as lines of JSON.

use super::loans::LoanId;
use protocol::hash::Token;
use serde::{Deserialize, Serialize};

/// The version of this protocol.
pub(super) const VERSION: u32 = 1;

/// The first line of a connection.
#[derive(Deserialize, Debug)]
pub(in crate::guest) struct Hello {
    /// The data-parallel rank.
    pub(super) group: u32,
    #[serde(flatten)]
    pub(super) role: Role,
}

#[derive(Deserialize, Debug)]
#[serde(tag = "role", rename_all = "snake_case")]
pub(super) enum Role {
    Scheduler,
    Worker {
        rank: u32,
        layout: Layout,
    },
    /// The connector does nothing in this engine.
    Unsupported {
        why: String,
    },
}

/// A block is one part for each tensor-parallel worker, in the order of their ranks.
#[derive(Deserialize, Clone, PartialEq, Debug)]
pub(in crate::guest) struct Layout {
    pub(super) block_tokens: u32,
    pub(super) workers: u32,
    pub(super) part_bytes: u32,
    pub(super) dtype: String,
    /// All else that must be equal for equal bytes: version, backend, shapes, weights.
    pub(super) name: String,
}

#[derive(Deserialize, Debug)]
#[serde(tag = "op", rename_all = "snake_case")]
pub(super) enum Message {
    /// Which blocks follow the `have` that the engine holds? Answered by a [`Match`], or by `null` for
    /// a request that the node will have nothing to do with.
    Match { loan: LoanId, have: u32 },
    /// The engine is about to run a step; answered by a [`Plan`].
    Step { requests: Vec<Progress> },
    /// The engine has dropped the request.
    End { loan: LoanId },
    /// A worker has made a step's copies.
    Done { step: u64, load_s: f64, save_s: f64 },
}

#[derive(Serialize, PartialEq, Debug)]
pub(super) struct Match {
    /// DRAM slots, which stay as they are until they are loaded; `None` while some are on their way.
    pub(super) slots: Option<Vec<u32>>,
}

#[derive(Deserialize, Debug)]
pub(super) struct Progress {
    pub(super) loan: LoanId,
    /// In a request's first step: the blocks that the engine has, and those that it loads after them.
    pub(super) start: Option<[u32; 2]>,
    /// Blocks that are full after the step.
    pub(super) full: u32,
    /// Tokens of the answer that were not told before.
    pub(super) tokens: Vec<Token>,
}

#[derive(Serialize, PartialEq, Debug)]
pub(super) struct Plan {
    /// What the workers report when they are done; `None` if there is nothing to copy.
    pub(super) step: Option<u64>,
    /// One for each [`Progress`].
    pub(super) requests: Vec<Saves>,
}

#[derive(Serialize, PartialEq, Debug)]
pub(super) struct Saves {
    /// Index of a block in the sequence, and its slot in the staging area.
    pub(super) saves: Vec<[u32; 2]>,
    /// The node need not hear of the request again until more blocks than this are full.
    pub(super) next: u32,
}
