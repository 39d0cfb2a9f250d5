//! Sketches: the few of a node's prefixes that other sites hear of. Since wire version 7.
//!
//! A sketch has the prefixes of some fixed lengths, eight for each doubling, so it understates what a node holds by
//! about a ninth at most.

use crate::block::StorageId;
use crate::event::{Holder, INDEX_GRANULE, index_step};
use crate::hash::PrefixHash;
use crate::id::NodeId;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// The fixed lengths, counted in index granules, have at most so many significant bits.
const BITS: u32 = 4;

/// The shortest fixed length above so many tokens.
fn next_length(tokens: u32) -> u32 {
    let granules = tokens / INDEX_GRANULE + 1;
    let step = 1 << (granules.ilog2() + 1).saturating_sub(BITS);
    granules.next_multiple_of(step).saturating_mul(INDEX_GRANULE)
}

/// Whether a prefix is the first index entry at or above a fixed length, in a tier with such blocks. Lengths count as
/// block events round them.
pub fn has_length(tokens: u32, block_tokens: u32) -> bool {
    let [tokens, step] = [tokens, index_step(block_tokens)]
        .map(|it| it.checked_next_multiple_of(INDEX_GRANULE).unwrap_or(0));
    next_length(tokens.saturating_sub(step)) <= tokens
}

/// Stands for a prefix in a storage namespace. A collision costs only time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub struct Fingerprint([u8; 6]);

impl Fingerprint {
    /// Of this prefix.
    pub fn of(prefix: PrefixHash, storage: StorageId) -> Self {
        let [a, b, c, d, e, f, ..] = (prefix.0 ^ u128::from(storage.0)).to_le_bytes();
        Self([a, b, c, d, e, f])
    }
}

/// The first bytes of a node's id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug, Default)]
pub struct ShortId([u8; 4]);

impl ShortId {
    /// Of this node.
    pub fn of(NodeId([a, b, c, d, ..]): NodeId) -> Self {
        Self([a, b, c, d])
    }

    /// The ids that begin so.
    pub fn ids(self) -> RangeInclusive<NodeId> {
        let id = |rest| NodeId(std::array::from_fn(|at| self.0.get(at).copied().unwrap_or(rest)));
        id(0)..=id(u8::MAX)
    }
}

/// A prefix that a node holds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub struct Entry {
    /// Which.
    pub prefix: Fingerprint,
    /// Who.
    pub node: ShortId,
    /// DRAM if it is there, otherwise NVMe, otherwise an engine.
    pub holder: Holder,
}

/// How the sketch of a gateway's members has changed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Changes {
    /// New entries.
    pub added: Vec<Entry>,
    /// Entries that are gone.
    pub removed: Vec<Entry>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_lengths_come_close_to_every_prefix_whatever_the_blocks() {
        for block in [16, 48, 64, 80, 528] {
            let (mut last, mut count) = (0, 0);
            for tokens in (index_step(block)..200_000).step_by(index_step(block) as usize) {
                if has_length(tokens, block) {
                    (last, count) = (tokens, count + 1);
                }
                assert!(tokens - last <= tokens / 8, "{block}: {tokens}");
            }
            assert!(count < 160, "{block}: {count}");
        }
        assert!(!has_length(0, 16) && next_length(u32::MAX) == u32::MAX);
    }
}
