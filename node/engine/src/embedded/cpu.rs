//! The scheduler's steps, computed by the decoder.

use super::answer::Answer;
use crate::decoder::{Decoder, Scratch, Slice};
use crate::guided::Helpers;
use crate::meter::{Meter, Step};
use crate::pool::{BLOCK, KvPool};
use batch::{Choice, Compute, Costs, Part, Sequence};
use protocol::block::SlotId;
use protocol::hash::Token;
use protocol::time::Span;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Prompt tokens of a step of the first measurement.
const WARM_UP_ROWS: usize = 16;
/// And its longest context.
const WARM_UP_CONTEXT: usize = 1024;

pub(crate) struct Cpu {
    decoder: Decoder,
    pool: KvPool,
    helpers: Arc<Helpers>,
    scratch: Scratch,
    meter: Meter,
}

/// What a [`Slice`] borrows.
struct Rows {
    tokens: Vec<Token>,
    positions: Vec<u32>,
    write: Vec<bool>,
    slots: Vec<usize>,
    logits: bool,
    prefill: bool,
}

impl Rows {
    fn of(Part { sequence, chunk, .. }: &Part<'_, Answer>) -> Self {
        let positions = || sequence.positions(chunk);
        Self {
            tokens: positions().map(|position| sequence.tokens()[position]).collect(),
            positions: positions().map(|position| position as u32).collect(),
            write: positions().map(|position| !sequence.is_present(position / BLOCK)).collect(),
            slots: sequence.slots().iter().map(|slot| slot.slot.0 as usize).collect(),
            logits: sequence.ends_with(chunk),
            prefill: sequence.is_prefilling(),
        }
    }

    /// Meaningless tokens whose blocks all lie in the pool's first slot.
    fn made_up(start: usize, count: usize) -> Self {
        Self {
            tokens: vec![Token(0); count],
            positions: (start as u32..).take(count).collect(),
            write: vec![true; count],
            slots: vec![0; (start + count).div_ceil(BLOCK)],
            logits: count == 1,
            prefill: count > 1,
        }
    }

    fn slice(&self) -> Slice<'_> {
        let Self { tokens, positions, write, slots, logits, .. } = self;
        Slice { tokens, positions, write, slots, logits: *logits }
    }
}

impl Cpu {
    /// Measures a few steps, so that placement has rates before the first request. `context` is the
    /// longest in tokens.
    pub(super) fn new(
        decoder: Decoder,
        pool: KvPool,
        helpers: Arc<Helpers>,
        context: usize,
    ) -> Self {
        let (scratch, meter) = Default::default();
        let mut cpu = Self { decoder, pool, helpers, scratch, meter };
        let rows = WARM_UP_ROWS.min(context);
        // The first step only fills caches.
        cpu.forward(&[Rows::made_up(0, 1)]);
        cpu.meter = Meter::default();
        for (start, rows) in [(0, rows), (WARM_UP_CONTEXT.min(context - rows), rows), (0, 1)] {
            cpu.forward(&[Rows::made_up(start, rows)]);
        }
        cpu
    }

    /// The logits of those that want them, and the time taken.
    fn forward(&mut self, parts: &[Rows]) -> (&[f32], Duration) {
        let begun = Instant::now();
        let slices: Vec<_> = parts.iter().map(Rows::slice).collect();
        let logits = self.decoder.forward(&mut self.pool, &slices, &mut self.scratch);
        let positions = |prefill: bool| {
            parts
                .iter()
                .filter(move |part| part.prefill == prefill)
                .flat_map(|part| &part.positions)
        };
        let elapsed = begun.elapsed();
        self.meter.step(Step {
            prefill: positions(true).count(),
            decode: positions(false).count(),
            context: positions(true).chain(positions(false)).map(|at| u64::from(*at) + 1).sum(),
            elapsed,
        });
        (logits, elapsed)
    }
}

impl Compute for Cpu {
    type State = Answer;

    fn run(&mut self, parts: &mut [Part<'_, Answer>]) -> Span {
        parts.iter_mut().for_each(|part| part.state.begin_grammar(part.sequence, &self.helpers));
        let (rows, vocab) = (parts.iter().map(Rows::of).collect::<Vec<_>>(), self.decoder.vocab());
        let (logits, elapsed) = self.forward(&rows);
        let wanted = parts.iter_mut().filter(|part| part.sequence.ends_with(&part.chunk));
        for (part, logits) in wanted.zip(logits.chunks_exact(vocab)) {
            logits.clone_into(&mut part.state.logits);
        }
        Span(u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX))
    }

    fn choose(&mut self, sequence: &Sequence, answer: &mut Answer) -> Choice {
        answer.choose(sequence)
    }

    fn copy_in(&mut self, to: SlotId, block: &[u8]) {
        self.pool.import(to.0 as usize, block);
    }

    fn copy_out(&self, from: SlotId, block: &mut [u8]) {
        self.pool.export(from.0 as usize, block);
    }

    fn costs(&self) -> Costs {
        self.meter.costs()
    }
}
