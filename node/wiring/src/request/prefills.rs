//! The prefills that this node took last. Entry nodes that place equal cold prompts at the same moment
//! all expect an empty queue. Sending the later ones back would compute the prefix a second time.

use protocol::hash::{GRANULE, PrefixHash};
use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

const REMEMBERED: usize = 64;

/// Of each, the granule in the middle of what it computes: its position and hash.
#[derive(Debug, Default)]
pub(super) struct Prefills(Mutex<VecDeque<(usize, PrefixHash)>>);

impl Prefills {
    /// Whether one of them computes a part of the last `computed` tokens of this prompt.
    pub(super) fn overlap(&self, prefix: &[PrefixHash], computed: u32) -> bool {
        let first = prefix.len().saturating_sub(computed as usize / GRANULE);
        let taken = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        taken.iter().any(|(at, hash)| *at >= first && prefix.get(*at) == Some(hash))
    }

    pub(super) fn add(&self, prefix: &[PrefixHash], computed: u32) {
        let middle = prefix.len().saturating_sub(computed as usize / GRANULE / 2);
        let mut taken = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(hash) = prefix.get(middle) {
            taken.push_front((middle, *hash));
            taken.truncate(REMEMBERED);
        }
    }
}
