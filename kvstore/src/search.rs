//! How much of a prompt a bucket can give. A bucket has no index, so it is asked for single objects, in
//! rounds.

use protocol::block::BlockKey;

/// Objects asked for in one round.
const AT_ONCE: usize = 16;
/// A checkpoint is looked for after so many of the last blocks.
const CHECKPOINT_WITHIN: usize = 256;

/// The search for one prompt. It may be given up after any round.
#[derive(Debug)]
pub struct Search<'a> {
    keys: &'a [BlockKey],
    /// The bucket has so many blocks from the first on, and not `missing` many.
    held: usize,
    missing: usize,
    /// Of the held blocks, so many at the end have no checkpoint after them.
    without_checkpoint: usize,
    /// Blocks before the checkpoint that was found.
    checkpoint: Option<usize>,
}

impl<'a> Search<'a> {
    /// For a prompt with these blocks.
    pub fn new(keys: &'a [BlockKey]) -> Self {
        Self { keys, held: 0, missing: keys.len() + 1, without_checkpoint: 0, checkpoint: None }
    }

    fn needs_checkpoint(&self) -> bool {
        self.keys.first().is_some_and(|key| key.storage.has_checkpoints())
    }

    fn has_all_blocks(&self) -> bool {
        self.held + 1 == self.missing
    }

    /// The lengths in blocks that the next round tries, the longest first.
    fn round(&self) -> Vec<usize> {
        if self.has_all_blocks() {
            let open = self.needs_checkpoint() && self.checkpoint.is_none();
            let last = (1..=self.held).rev().take(CHECKPOINT_WITHIN).filter(|_| open);
            last.skip(self.without_checkpoint).take(AT_ONCE).collect()
        } else if self.held == 0 {
            // Most prompts are new, which one read shows.
            vec![1]
        } else {
            let step = (self.missing - self.held).div_ceil(AT_ONCE);
            (self.held + 1..self.missing).rev().step_by(step).collect()
        }
    }

    /// The objects to ask for next; none when the search is over.
    pub fn wanted(&self) -> Vec<BlockKey> {
        let last = self.round().into_iter().filter_map(|blocks| self.keys.get(blocks - 1));
        let object = |key: &BlockKey| match self.has_all_blocks() {
            true => BlockKey { prefix: key.prefix.checkpoint(), ..*key },
            false => *key,
        };
        last.map(object).collect()
    }

    /// Which of the [wanted](Self::wanted) objects are there.
    pub fn answer(&mut self, found: &[bool]) {
        let mut round = self.round().into_iter().zip(found);
        if self.has_all_blocks() {
            self.without_checkpoint += round.len();
            self.checkpoint = round.find_map(|(blocks, found)| found.then_some(blocks));
            return;
        }
        for (blocks, found) in round.rev() {
            if !found {
                self.missing = blocks;
                break;
            }
            self.held = blocks;
        }
    }

    /// Blocks that a request can use, by what is known so far.
    pub fn usable(&self) -> usize {
        if self.needs_checkpoint() { self.checkpoint.unwrap_or(0) } else { self.held }
    }
}

#[cfg(test)]
mod tests;
