//! Calls about the models that a member serves: how it runs them, and their files. Since wire version 7.
//!
//! Files travel as blocks of [`RANGE_BYTES`], the last one filled with zeros, so they take the fastest path.

use crate::block::{BlockKey, ContentDigest, StorageId};
use crate::hash::{PrefixHash, first_half};
use serde::{Deserialize, Serialize};

/// Length of a range of a file.
pub const RANGE_BYTES: usize = 1 << 20;
/// Most digests in one answer.
pub const DIGESTS_MAX: usize = 64;
/// Stands for files in the key of a block.
pub const FILES: StorageId = StorageId(2);

/// What is asked.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Question {
    /// Answered by [`Answer::Recipes`].
    Recipes,
    /// Answered by [`Answer::Files`] or [`Answer::Wanted`]. The name is `org/name@revision`, perhaps with `:FILE.gguf`.
    Files(String),
    /// The digests of a listed file's ranges from this one on. Answered by [`Answer::Digests`].
    Digests(FileId, u32),
}

/// What is answered.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Answer {
    /// For each engine its recipe, or why it has none; `None` while it loads.
    Recipes(Vec<Option<Result<Recipe, String>>>),
    /// The member has the whole model, at this commit.
    Files(String, Vec<File>),
    /// The member lacks the model too. True if it is fetching it from outside its site.
    Wanted(bool),
    /// At most [`DIGESTS_MAX`].
    Digests(Vec<ContentDigest>),
}

/// Names a file's content among the members.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub struct FileId(u128);

impl FileId {
    /// The key of one of its ranges.
    pub fn key(self, range: u32) -> BlockKey {
        BlockKey { prefix: PrefixHash(self.0 | u128::from(range)), storage: FILES }
    }

    /// The file and the range of such a key.
    pub fn of(key: &BlockKey) -> (Self, u32) {
        (Self(key.prefix.0 >> 32 << 32), key.prefix.0 as u32)
    }
}

/// A file of a model.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct File {
    /// Within the model's folder.
    pub path: String,
    /// Its name in the hub's cache: the SHA-256 of a large one.
    pub etag: String,
    /// In bytes.
    pub size: u64,
}

impl File {
    /// Equal on all members that have it.
    pub fn id(&self) -> FileId {
        let name = crate::wire::encode(&(&self.etag, self.size)).unwrap_or_default();
        FileId(first_half(blake3::hash(&name)) << 32)
    }

    /// The number of its ranges.
    pub fn ranges(&self) -> u32 {
        self.size.div_ceil(RANGE_BYTES as u64).try_into().unwrap_or(u32::MAX)
    }
}

/// The settings that another node needs to run the same engine, and to share its blocks.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
#[serde(default, deny_unknown_fields)]
pub struct Recipe {
    /// `engine.kind`
    pub kind: String,
    /// A name on the hub with its commit, or `builtin`.
    pub model: String,
    /// `engine.served_name`
    pub served_name: String,
    /// `engine.aliases`
    pub aliases: Vec<String>,
    /// `engine.format`
    pub format: String,
    /// The harmless ones of `engine.server.args`.
    pub args: Vec<String>,
    /// The names of the others.
    pub left_out: Vec<String>,
    /// `engine.server.context`
    pub context: u32,
    /// `engine.server.connector`
    pub connector: bool,
    /// `engine.kv_tokens`
    pub kv_tokens: u32,
    /// `block_tokens`, `block_kib` and `hybrid` of the mock engine.
    pub mock: (u32, u32, bool),
    /// Of the model's files.
    pub bytes: u64,
}
