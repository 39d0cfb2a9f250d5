//! How prompts share the steps with each other and with running answers.
//!
//! - A step is bounded by time: its prompt tokens cost at most what a full chunk costs at the start
//!   of a prompt. Chunks therefore shrink as the context grows, and a new job never waits long.
//! - Higher priority goes first, then the prompt with the least work left. A step that completes a
//!   prompt takes on only others that it completes too.
//! - Once a short prompt has had to wait for a long one, more may follow: for a while, steps of long
//!   prompts take at most twice as long as its own. With a high fixed cost per step that slows them.
//! - The oldest prompt is passed over for at most [`OVERTAKE_STEPS`] full steps in a row.
//! - While answers are running, a prompt that needs several steps gets only so much time that they
//!   take [`PACE`] times as long as without it.

#[cfg(test)]
mod tests;

use crate::Costs;
use std::cmp::Reverse;

const OVERTAKE_STEPS: f64 = 4.0;
const PACE: f64 = 1.6;
/// Steps that stay short after a short prompt.
const SHORT_STEPS: u32 = 32;
/// A chunk beside running answers takes at least so many times the fixed cost of a step.
const FIXED_COSTS: f64 = 4.0;
/// After a stall, prompts pay back at most so many full steps.
const DEBT_STEPS: f64 = 8.0;

/// A prompt that could be computed now.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prompt {
    pub(crate) priority: i32,
    /// Lower is older.
    pub(crate) number: u64,
    /// Tokens before the next one to compute.
    pub(crate) context: usize,
    /// Tokens from there to its end.
    pub(crate) left: usize,
}

impl Prompt {
    /// What one of its tokens costs, in tokens at the start of a prompt.
    fn weight(&self, costs: &Costs) -> f64 {
        if costs.token > 0.0 { 1.0 + costs.pair * self.context as f64 / costs.token } else { 1.0 }
    }
}

/// The accounts that last from step to step.
pub(crate) struct Shares {
    /// Tokens of a full step.
    chunk: usize,
    /// Milliseconds that long prompts have taken from running answers beyond their share.
    spent: f64,
    /// Work given to other prompts since the oldest had some, in tokens at the start of a prompt.
    overtaken: f64,
    /// The most work of a long prompt's chunk, and for how many more steps.
    short: (f64, u32),
    /// What the running step is.
    step: Kind,
}

#[derive(Clone, Copy)]
enum Kind {
    Decode,
    /// With a chunk of a long prompt beside running answers.
    Paced,
    Other,
}

impl Shares {
    pub(crate) fn new(chunk: usize) -> Self {
        Self { chunk, spent: 0.0, overtaken: 0.0, short: (0.0, 0), step: Kind::Other }
    }

    /// Milliseconds of a full step.
    pub(crate) fn full_step(&self, costs: &Costs) -> f64 {
        costs.step + costs.token * self.chunk as f64
    }

    /// Deals out at most `room` tokens of the next step: indexes into `prompts`, with their tokens.
    /// Without running answers some prompt always gets a token.
    pub(crate) fn deal(
        &mut self,
        prompts: &[Prompt],
        decoding: bool,
        mut room: usize,
        costs: &Costs,
    ) -> Vec<(usize, usize)> {
        let chunk = self.chunk as f64;
        let oldest = prompts.iter().map(|prompt| prompt.number).min();
        let overdue = oldest.filter(|_| self.overtaken >= OVERTAKE_STEPS * chunk);
        let mut order: Vec<_> = prompts.iter().enumerate().collect();
        order.sort_by_key(|(_, prompt)| {
            let work = (prompt.left as f64 * prompt.weight(costs)) as u64;
            (Some(prompt.number) != overdue, Reverse(prompt.priority), work, prompt.number)
        });
        self.step = if decoding { Kind::Decode } else { Kind::Other };
        let (mut dealt, mut work, mut served) = (Vec::new(), 0.0, false);
        for (index, prompt) in order {
            let weight = prompt.weight(costs);
            let fitting = |work: f64| ((work / weight) as usize).max(usize::from(dealt.is_empty()));
            let mut tokens = prompt.left.min(room).min(fitting(chunk - work));
            let whole = tokens == prompt.left;
            if tokens == 0 || !whole && !dealt.is_empty() {
                break;
            }
            self.step = Kind::Other;
            if whole && dealt.is_empty() && Some(prompt.number) != oldest && costs.token > 0.0 {
                self.short = (costs.step / costs.token + 2.0 * tokens as f64 * weight, SHORT_STEPS);
            } else if let (false, (most, steps @ 1..)) = (whole, self.short) {
                (tokens, self.short) = (tokens.min(fitting(most)), (most, steps - 1));
            }
            if !whole && decoding && Some(prompt.number) != overdue {
                let Some(allowed) = self.allowance(weight, costs) else {
                    self.step = Kind::Decode;
                    continue;
                };
                (tokens, self.step) = (tokens.min(fitting(allowed)), Kind::Paced);
            }
            dealt.push((index, tokens));
            (room, work) = (room - tokens, work + tokens as f64 * weight);
            served |= Some(prompt.number) == oldest;
            if !whole {
                break;
            }
        }
        self.overtaken = if served { 0.0 } else { self.overtaken + work };
        dealt
    }

    /// The work that a long prompt may add to a decode step now; `None` while it has to save up.
    fn allowance(&self, weight: f64, costs: &Costs) -> Option<f64> {
        let full = self.full_step(costs);
        let least = (costs.step * FIXED_COSTS).max(costs.step + costs.token * weight).min(full);
        let credit = full - self.spent;
        let work = if costs.token > 0.0 { (credit - costs.step) / costs.token } else { f64::MAX };
        (credit >= least).then_some(work)
    }

    /// Takes the real time of the step that was dealt last into account.
    pub(crate) fn took(&mut self, ms: f64, costs: &Costs) {
        let beyond = match self.step {
            Kind::Decode => ms - PACE * ms,
            Kind::Paced => ms - PACE * costs.decode,
            Kind::Other => 0.0,
        };
        self.spent = (self.spent + beyond).min(DEBT_STEPS * self.full_step(costs)).max(0.0);
    }
}
