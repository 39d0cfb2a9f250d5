//! A [`Compute`] without a model: steps take virtual time ([`Timing`]), and blocks have real bytes.
//!
//! The bytes of a block follow from a [`Pattern`], which follows from the block's tokens and its
//! parent. Each slot remembers the pattern of what it holds, and each new token is a pure function of
//! the patterns that its sequence really used. So equal prompts give equal answers whether their
//! blocks were computed, reused or brought, and a wrong, torn or misplaced block changes the answer
//! and is counted. So does a wrong or missing checkpoint, where the storage namespace has these.

mod config;
mod pattern;
mod script;
mod timing;

pub use config::{Config, ConfigError, storage_namespace};
pub use pattern::Pattern;
pub use script::Script;
pub use timing::{Timing, TimingError};

use crate::{Choice, Compute, Costs, Part, Picked, Scheduler, Sequence};
use protocol::block::SlotId;
use protocol::controls::Logprobs;
use protocol::hash::Token;
use protocol::time::Span;
use rand_chacha::ChaCha8Rng;
use rand_core::{RngCore, SeedableRng};
use std::sync::Arc;

/// Weight of a new sample in the smoothed time of a decode step.
const WEIGHT: f64 = 0.2;

/// A mock engine; [`Config::engine`] makes one.
pub type Engine = Scheduler<Mock>;
/// Its jobs.
pub type Job = crate::Job<Answer>;
/// Its inputs.
pub type In = crate::In<Answer>;

/// What the mock keeps for a sequence. The default is a drawn answer.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Answer {
    script: Option<Arc<Script>>,
    logprobs: Option<u8>,
    /// It does not end by itself before it has so many tokens.
    min_tokens: usize,
    /// Whole blocks so far.
    blocks: usize,
    /// What the tokens of these blocks imply.
    implied: Option<Pattern>,
    /// Follows from what their slots really held: equal to `implied` while all was right.
    used: Option<Pattern>,
}

impl Answer {
    /// One that plays `script` if there is one, with so many alternatives in its log probabilities.
    pub fn new(script: Option<Arc<Script>>, logprobs: Option<u8>) -> Self {
        Self { script, logprobs, ..Self::default() }
    }

    /// The same with drawn tokens in the place of an early end.
    pub fn at_least(self, tokens: u32) -> Self {
        Self { min_tokens: tokens as usize, ..self }
    }
}

/// See the module's documentation.
pub struct Mock {
    config: Config,
    /// What each slot holds.
    patterns: Vec<Pattern>,
    rng: ChaCha8Rng,
    decode_ms: f64,
    wrong_blocks: u64,
}

impl Mock {
    fn new(config: Config) -> Self {
        Self {
            patterns: vec![Pattern::TORN; config.spec.slots as usize],
            rng: ChaCha8Rng::seed_from_u64(config.seed),
            decode_ms: config.timing.step(0, 0, Some(0.0)).as_ms(),
            wrong_blocks: 0,
            config,
        }
    }

    /// Changes [`Timing::decode_speedup_ratio`].
    pub fn set_decode_speed(&mut self, ratio: f64) {
        self.config.timing.decode_speedup_ratio = ratio;
    }

    fn block(&self) -> usize {
        self.config.spec.storage.block_tokens as usize
    }

    /// Computes or reads the blocks that a part makes whole.
    fn fill(&mut self, Part { sequence, state, chunk }: &mut Part<'_, Answer>) {
        while state.blocks < (chunk.last + 1) / self.block() {
            let (block, tokens) = (state.blocks, sequence.block_tokens(state.blocks));
            let slot = sequence.slot(block).map(|slot| slot.slot.0 as usize);
            let Some(held) = slot.and_then(|slot| self.patterns.get_mut(slot)) else { return };
            let implied = Pattern::of(state.implied, tokens);
            let right = state.used == state.implied;
            let computed = if right { implied } else { Pattern::of(state.used, tokens) };
            match sequence.is_present(block) {
                true => self.wrong_blocks += u64::from(*held != implied),
                false => *held = computed,
            }
            // Every later block and token follows from what was wrong, whatever comes between.
            state.used = Some(if *held == computed { computed } else { computed.and(*held) });
            if let Some(loaded) = sequence.checkpoint_after(block) {
                let right = (0..self.config.spec.storage.checkpoint_pieces())
                    .map(|number| Some(piece(Some(implied), number)));
                if !loaded.map(Pattern::recognise).eq(right) {
                    self.wrong_blocks += 1;
                    state.used = state.used.map(|used| used.and(Pattern::TORN));
                }
            }
            (state.implied, state.blocks) = (Some(implied), block + 1);
        }
    }

    fn jittered(&mut self, takes: Span) -> Span {
        let jitter = self.config.timing.jitter;
        if jitter <= 0.0 {
            return takes;
        }
        let drawn = f64::from(self.rng.next_u32()) / f64::from(u32::MAX);
        Span(((takes.0 as f64 * (1.0 + jitter * (2.0 * drawn - 1.0))) as u64).max(1))
    }

    fn draw(&self, sequence: &Sequence, state: &Answer) -> Token {
        let (config, tokens) = (&self.config, sequence.tokens());
        let length = state.min_tokens.max(config.answer_tokens as usize);
        if config.answer_tokens > 0 && sequence.answer().len() >= length {
            return config.stop_token;
        }
        let seed = if sequence.sampling.temperature > 0.0 { sequence.sampling.seed } else { 0 };
        let tail = tokens.get(state.blocks * self.block()..).unwrap_or_default();
        let mut weights = [0; 8];
        weights.iter_mut().zip(config.spec.routing.weights).for_each(|(to, from)| *to = from);
        let salt = seed ^ u64::from_le_bytes(weights);
        let drawn = Pattern::of(state.used, tail).draw(salt.wrapping_add(tokens.len() as u64));
        // A drawn token never ends the answer: how long it gets is for the limits to say.
        let stops = &sequence.limits.stop_tokens;
        let mut words =
            (0..=stops.len() as u64 + 1).map(|more| self.word(drawn.wrapping_add(more)));
        words.find(|token| !stops.contains(token)).unwrap_or(config.stop_token)
    }

    /// The word that a drawn number names.
    fn word(&self, drawn: u64) -> Token {
        let Config { words, stop_token, vocabulary, .. } = &self.config;
        if let Some(index) = drawn.checked_rem(words.len() as u64) {
            return words.get(index as usize).copied().unwrap_or(*stop_token);
        }
        let token = (drawn % u64::from(vocabulary - 1)) as u32;
        Token(if token >= stop_token.0 { token + 1 } else { token })
    }
}

/// A piece of the checkpoint after a block.
fn piece(block: Option<Pattern>, number: u32) -> Pattern {
    Pattern::of(block, &[Token(number)])
}

impl Compute for Mock {
    type State = Answer;

    fn run(&mut self, parts: &mut [Part<'_, Answer>]) -> Span {
        let (mut prefill, mut pairs, mut contexts) = (0, 0, 0);
        for part in parts {
            self.fill(part);
            if part.sequence.is_prefilling() {
                prefill += part.chunk.new as u64;
                pairs += part.chunk.pairs;
            } else {
                contexts += part.chunk.last + 1;
            }
        }
        let capacity = self.patterns.len() * self.block();
        let utilisation = (contexts > 0).then(|| contexts as f64 / capacity as f64);
        let takes = self.jittered(self.config.timing.step(prefill, pairs, utilisation));
        if prefill == 0 {
            self.decode_ms += WEIGHT * (takes.as_ms() - self.decode_ms);
        }
        takes
    }

    fn choose(&mut self, sequence: &Sequence, state: &mut Answer) -> Choice {
        let index = sequence.answer().len();
        let (token, joined, rest) = match &state.script {
            Some(script) if index < script.len() || index >= state.min_tokens => {
                let token = script.token(index).unwrap_or(self.config.stop_token);
                let ends = script.ends_before(index + 1);
                (token, !ends, if ends { script.pace() } else { Span::ZERO })
            }
            _ => (self.draw(sequence, state), false, Span::ZERO),
        };
        // The mock has no alternatives, so each of its tokens is certain.
        let certain =
            |wanted: u8| Logprobs { chosen: 0.0, top: vec![(token, 0.0); wanted.min(1).into()] };
        Choice::Token(Picked {
            token,
            logprobs: state.logprobs.map(certain),
            last: false,
            joined,
            rest,
        })
    }

    /// Bytes that are no pattern are used all the same, as by an engine that cannot tell.
    fn copy_in(&mut self, to: SlotId, block: &[u8]) {
        if let Some(held) = self.patterns.get_mut(to.0 as usize) {
            *held = Pattern::recognise(block).unwrap_or(Pattern::TORN);
        }
    }

    fn copy_out(&self, from: SlotId, block: &mut [u8]) {
        self.patterns.get(from.0 as usize).unwrap_or(&Pattern::TORN).fill(block);
    }

    fn checkpoint(&self, state: &Answer, number: u32, bytes: &mut [u8]) {
        piece(state.used, number).fill(bytes);
    }

    fn catch_up(&self) -> Span {
        Span::from_ms(self.config.timing.catch_up_ms)
    }

    fn wrong_blocks(&self) -> u64 {
        self.wrong_blocks
    }

    fn costs(&self) -> Costs {
        let timing = &self.config.timing;
        Costs {
            step: timing.prefill_base_ms / timing.speedup_ratio,
            token: timing.prefill_linear_ms / timing.speedup_ratio,
            pair: timing.attention_ms / timing.speedup_ratio,
            decode: self.decode_ms,
        }
    }
}
