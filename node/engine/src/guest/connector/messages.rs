//! What the connector and the node say to each other, as lines of JSON.

use super::keys::Key;
use super::loans::LoanId;
use protocol::hash::Token;
use serde::{Deserialize, Serialize};

/// The versions of this protocol. Version 1 knows none of the fields that have a default.
pub(super) const VERSIONS: std::ops::RangeInclusive<u64> = 1..=2;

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
        /// How it copies, and how fast that was in its self-test.
        #[serde(default)]
        copier: Copier,
    },
    /// The connector does nothing in this engine.
    Unsupported {
        why: String,
    },
}

#[derive(Deserialize, Serialize, Clone, Debug, Default)]
pub(super) struct Copier {
    path: String,
    gb_s: f64,
    /// Why it is not the CUDA copier, where that was tried.
    pub(super) why: Option<String>,
    /// The CUDA copier's methods that the driver refuses, with the reasons.
    #[serde(default)]
    refused: Vec<String>,
}

/// A block is one part for each tensor-parallel worker, in the order of their ranks.
#[derive(Deserialize, Clone, PartialEq, Debug, Default)]
pub(in crate::guest) struct Layout {
    pub(super) block_tokens: u32,
    pub(super) workers: u32,
    /// So many consecutive workers hold equal bytes, and share one part.
    #[serde(default)]
    pub(super) replicas: u32,
    pub(super) part_bytes: u32,
    /// Of one checkpoint.
    #[serde(default)]
    pub(super) pieces: u32,
    /// The engine names its pages by keys of its own, and sends [`Pages`].
    #[serde(default)]
    pub(super) keyed: bool,
    pub(super) dtype: String,
    /// All else that must be equal for equal bytes: version, backend, shapes, weights.
    pub(super) name: String,
}

#[derive(Deserialize, Debug)]
#[serde(tag = "op", rename_all = "snake_case")]
pub(super) enum Message {
    /// Which blocks follow the `have` that the engine holds? Answered by a [`Match`], or by `null` for
    /// a request that the node will have nothing to do with.
    Match(Question),
    /// The engine is about to load or save; answered by a [`Plan`].
    Step { requests: Vec<Progress> },
    /// One worker asks about consecutive pages; answered by [`Found`].
    Pages(Pages),
    /// The engine has dropped the request, and saves nothing more of it.
    End { loan: LoanId },
    /// A worker has made a step's copies.
    Done { step: u64, load_s: f64, save_s: f64 },
    /// The scheduler has met something unexpected, and neither loads nor saves from now on.
    Off { why: String },
    /// A worker has fallen back to another way to copy.
    Copier(Copier),
    /// A worker has read back other bytes than it copied.
    Corrupt,
}

#[derive(Deserialize, Debug)]
pub(super) struct Question {
    pub(super) loan: LoanId,
    pub(super) have: u32,
    /// Of prompt and answer so far.
    pub(super) tokens: Option<u32>,
    /// How often the request was preempted.
    #[serde(default)]
    pub(super) round: u32,
    /// The first block that is not copied ahead.
    pub(super) ahead: Option<u32>,
}

/// DRAM slots in it stay as they are until they are loaded.
#[derive(Serialize, PartialEq, Debug, Default)]
pub(super) struct Match {
    /// The blocks after those that the engine has; `None` while some are on their way.
    pub(super) slots: Option<Vec<u32>>,
    /// The pieces of the checkpoint at their end.
    pub(super) checkpoint: Vec<u32>,
    /// While some are on their way: those that have come, from [`Question::ahead`] on.
    pub(super) ahead: Vec<u32>,
    /// The first block to save.
    pub(super) next: u32,
    /// The checkpoints to save, by the blocks before each.
    pub(super) wanted: Vec<u32>,
}

#[derive(Deserialize, Debug)]
pub(super) struct Progress {
    pub(super) loan: LoanId,
    /// When the request is scheduled: the blocks that the engine has, and those that it loads after them.
    pub(super) start: Option<[u32; 2]>,
    /// Of the latter, so many were copied while others were on their way.
    #[serde(default)]
    pub(super) ahead: u32,
    /// Blocks that are full after the step.
    pub(super) full: u32,
    /// Checkpoints that the engine holds for saving, ascending.
    #[serde(default)]
    pub(super) checkpoints: Vec<u32>,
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

#[derive(Serialize, PartialEq, Debug, Default)]
pub(super) struct Saves {
    /// Index of a block in the sequence, and its slot in the staging area.
    pub(super) saves: Vec<[u32; 2]>,
    /// The slots for the first of the checkpoints; none for one that is not wanted. The others must wait.
    pub(super) checkpoints: Vec<Vec<u32>>,
    /// The node need not hear of the request again until more blocks than this are full.
    pub(super) next: u32,
}

#[derive(Deserialize, Clone, Copy, PartialEq, Debug)]
#[serde(rename_all = "snake_case")]
pub(super) enum Wish {
    Look,
    Load,
    Save,
}

#[derive(Deserialize, Debug)]
pub(super) struct Pages {
    pub(super) wish: Wish,
    /// The worker's part of each block.
    pub(super) part: u32,
    /// The index of the first page in its sequence, and the key of the page before it.
    pub(super) first: u32,
    pub(super) parent: Option<Key>,
    pub(super) keys: Vec<Key>,
}

#[derive(Serialize, PartialEq, Debug, Default)]
pub(super) struct Found {
    /// What the worker reports when it is done; `None` if there is nothing to copy.
    pub(super) step: Option<u64>,
    /// For the leading pages: their slots in DRAM, or in the staging area. `None` is one that need not be saved.
    pub(super) slots: Vec<Option<u32>>,
    /// The next page can be saved soon: there is no room yet, or its tokens are on their way to the node.
    pub(super) later: bool,
}
