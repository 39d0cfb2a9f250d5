//! Agents on 64 workers: 128 live sessions over one system prompt. A turn is a prefill of 16 to 48
//! blocks and 4 to 20 decoded blocks, one event each; 3 % of the turns move to another worker.

use std::collections::BTreeMap;

pub const WORKERS: u32 = 64;
const SYSTEM: usize = 256;
const LONGEST: usize = 2048;

/// SplitMix64.
pub struct Dice(pub u64);

impl Dice {
    pub fn any(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    fn below(&mut self, n: usize) -> usize {
        self.any() as usize % n
    }

    pub fn block(&mut self) -> Block {
        Block { content: self.any(), prefix: self.any() }
    }
}

/// The hash of a block's tokens, and that of all tokens up to its end.
#[derive(Clone, Copy)]
pub struct Block {
    pub content: u64,
    pub prefix: u64,
}

/// A worker stores the blocks of a session from one position to another.
pub struct Event {
    pub worker: u32,
    pub session: usize,
    pub from: usize,
    pub to: usize,
}

#[derive(Default)]
pub struct Load {
    pub sessions: Vec<Vec<Block>>,
    pub events: Vec<Event>,
    /// Session and length in blocks.
    pub queries: Vec<(usize, usize)>,
    pub entries: usize,
}

struct Session {
    id: usize,
    worker: u32,
    length: usize,
    /// How much of it each worker has.
    held: BTreeMap<u32, usize>,
}

impl Load {
    /// Until workers hold so many blocks together.
    pub fn new(entries: usize) -> Self {
        let (mut load, mut dice) = (Self::default(), Dice(1));
        let system: Vec<Block> = (0..SYSTEM).map(|_| dice.block()).collect();
        let mut live: Vec<Session> = (0..128).map(|_| load.open(&mut dice, &system)).collect();
        let mut warm = [0; WORKERS as usize];
        while load.entries < entries {
            let at = dice.below(live.len());
            let it = &mut live[at];
            if it.length > 0 && dice.below(100) < 3 {
                it.worker = dice.below(WORKERS as usize) as u32;
            }
            let shared = std::mem::replace(&mut warm[it.worker as usize], SYSTEM);
            let mut from = it.held.get(&it.worker).copied().unwrap_or(shared);
            let prompt = it.length.max(SYSTEM) + 16 + dice.below(33);
            if it.length > 0 && dice.below(2) == 0 {
                load.queries.push((it.id, prompt));
            }
            it.length = prompt + 4 + dice.below(17);
            while from < it.length {
                let to = if from < prompt { prompt.min(from + 256) } else { from + 1 };
                load.events.push(Event { worker: it.worker, session: it.id, from, to });
                (load.entries, from) = (load.entries + to - from, to);
            }
            it.held.insert(it.worker, it.length);
            if it.length > LONGEST {
                *it = load.open(&mut dice, &system);
            }
        }
        load
    }

    fn open(&mut self, dice: &mut Dice, system: &[Block]) -> Session {
        let own = (SYSTEM..LONGEST + 70).map(|_| dice.block());
        self.sessions.push(system.iter().copied().chain(own).collect());
        let worker = dice.below(WORKERS as usize) as u32;
        Session { id: self.sessions.len() - 1, worker, length: 0, held: BTreeMap::new() }
    }

    /// An event's blocks, and the one before them.
    pub fn blocks(&self, event: &Event) -> (Option<Block>, &[Block]) {
        let blocks = &self.sessions[event.session];
        (event.from.checked_sub(1).map(|parent| blocks[parent]), &blocks[event.from..event.to])
    }
}
