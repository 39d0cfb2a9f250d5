//! The search along a prompt: how far each holder has it.

use super::table::Table;
use super::{IndexReader, LANE_SET_EMPTY, Lane, MAX_WORDS, each_lane};
use protocol::hash::PrefixHash;

/// How far a holder has the prompt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Run {
    /// The holder.
    pub lane: Lane,
    /// Granules from the prompt's start that it has.
    pub granules: u32,
}

/// Retries of a torn read before the entry counts as absent.
const RETRIES: usize = 8;
/// Granules that are looked up together, so that their cache misses overlap.
const PROBES: usize = 8;

struct Search<'a> {
    reader: &'a IndexReader,
    table: &'a Table,
    directory: &'a [Option<Lane>],
    prefix: &'a [PrefixHash],
    out: &'a mut Vec<Run>,
    /// Lanes whose runs have not ended.
    live: &'a mut [u64],
    /// The set that was read last, and its content.
    last: u32,
    content: [u64; MAX_WORDS],
}

impl Search<'_> {
    /// Reads the holders of so many leading granules into `content`.
    fn read(&mut self, granules: usize) {
        let hash = self.prefix.get(granules - 1);
        for _ in 0..RETRIES {
            let Some(found) = hash.and_then(|hash| self.table.find(*hash)) else { break };
            if found.set == self.last {
                return;
            }
            self.reader.shared.sets.read(found.set, self.live.len(), &mut self.content);
            self.last = if found.still_holds() { found.set } else { u32::MAX };
            if self.last == found.set {
                return;
            }
        }
        self.last = LANE_SET_EMPTY;
        self.content.iter_mut().take(self.live.len()).for_each(|word| *word = 0);
    }

    /// Ends the runs of the lanes that are not in `content`.
    fn end(&mut self, granules: usize) {
        for (live, held) in self.live.iter_mut().zip(&mut self.content) {
            (*live, *held) = (*live & *held, *live & !*held);
        }
        self.last = u32::MAX;
        each_lane(self.content.get(..self.live.len()).unwrap_or_default(), |lane| {
            if let Some(Some(lane)) = self.directory.get(usize::from(lane.0)) {
                self.out.push(Run { lane: *lane, granules: granules as u32 });
            }
        });
    }

    /// All live lanes have `low` granules. Ends the runs of those that do not have `high`.
    fn between(&mut self, mut low: usize, high: usize) {
        let (start, span) = (low, high - low);
        let probes = (1..=span.min(PROBES)).map(|n| start + (n * span / PROBES).max(n));
        self.table.touch(probes.clone().filter_map(|granules| self.prefix.get(granules - 1)));
        for probe in probes {
            self.read(probe);
            if self.live.iter().zip(&self.content).any(|(live, held)| live & !held != 0) {
                if probe == low + 1 {
                    self.end(low);
                } else {
                    self.between(low, probe);
                }
                if self.live.iter().all(|live| *live == 0) {
                    return;
                }
            }
            low = probe;
        }
    }
}

impl IndexReader {
    /// How far each holder has the prompt whose granules (every
    /// [`INDEX_GRANULE`](protocol::event::INDEX_GRANULE) tokens) are named `prefix`. `out` is cleared and
    /// filled, shortest runs first; holders without the first granule are left out.
    pub fn match_prefix(&self, prefix: &[PrefixHash], out: &mut Vec<Run>) {
        out.clear();
        let (directory, table) = (self.shared.directory.load(), self.shared.table.load());
        let mut live = [0; MAX_WORDS];
        let (live, _) = live.split_at_mut(self.shared.sets.words().min(MAX_WORDS));
        let (last, content) = (u32::MAX, [0; MAX_WORDS]);
        let mut search = Search {
            reader: self,
            table: &table,
            directory: &directory,
            prefix,
            out,
            live,
            last,
            content,
        };
        search.read(1);
        search.live.iter_mut().zip(&search.content).for_each(|(live, held)| *live = *held);
        if search.live.iter().any(|live| *live != 0) {
            search.between(1, prefix.len());
            search.content.fill(0);
            search.end(prefix.len());
        }
    }
}
