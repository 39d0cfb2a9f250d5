//! How fast the engine is, as measured.

#[cfg(test)]
mod tests;

use batch::Costs;
use std::time::Duration;

/// Weight of a new sample in the smoothed figures.
const WEIGHT: f64 = 0.2;
/// A new sample counts as at most this many times the smoothed figure, and at least this part of
/// it. A stall (a stopped or swapped-out process) is no news about the engine, and an idle engine
/// would have nothing to forget it with. So one sample moves a figure to between 0.85 and 1.6 times
/// what it was; a lasting change still gets through, a hundredfold one within about 30 steps.
const OUTLIER: f64 = 4.0;
/// Seconds below which a figure bounds new samples no further: from zero it could never grow.
const BOUND_MIN: f64 = 1e-10;
/// Steps with fewer prompt tokens say little about the prefill rate.
const ROWS_MIN: usize = 16;
/// The same far into a prompt, where chunks are small.
const ROWS_MIN_LONG: usize = 4;
/// Up to so much context per row on average, attention is a small part of a step.
const SHORT: u64 = 256;
/// A server's tokens come in bursts, so their gaps are averaged over so long.
const GAPS_OVER: Duration = Duration::from_millis(50);

/// What one step did.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Step {
    /// Prompt tokens computed.
    pub(crate) prefill: usize,
    /// Generated tokens fed back.
    pub(crate) decode: usize,
    /// Sum over all rows of the keys they saw.
    pub(crate) context: u64,
    /// How long it took.
    pub(crate) elapsed: Duration,
}

/// Smoothed rates.
#[derive(Default)]
pub(crate) struct Meter {
    /// Seconds per prompt token without attention.
    token_s: Option<f64>,
    /// Seconds per row and key.
    key_s: Option<f64>,
    /// Seconds per decode step.
    decode_s: Option<f64>,
    /// The sum of the gaps that are no sample yet, and their tokens.
    gaps: (Duration, u32),
}

fn smooth(value: &mut Option<f64>, sample: f64) {
    *value = Some(value.map_or(sample, |value| {
        let most = value.max(BOUND_MIN) * OUTLIER;
        value + WEIGHT * (sample.min(most).max(value / OUTLIER) - value)
    }));
}

impl Meter {
    /// Takes a step into account. Steps with little context tell the cost of a token, the others
    /// what the context adds to it.
    pub(crate) fn step(&mut self, step: Step) {
        let rows = step.prefill + step.decode;
        let elapsed = step.elapsed.as_secs_f64();
        if step.prefill == 0 && step.decode > 0 {
            smooth(&mut self.decode_s, elapsed);
        }
        let attention = self.key_s.unwrap_or(0.0) * step.context as f64;
        let short = step.context <= SHORT * rows as u64;
        if step.prefill < if short { ROWS_MIN } else { ROWS_MIN_LONG } {
            return;
        }
        if short {
            smooth(&mut self.token_s, (elapsed - attention).max(elapsed * 0.1) / rows as f64);
        } else if let Some(token_s) = self.token_s {
            let rest = (elapsed - token_s * rows as f64).max(0.0);
            smooth(&mut self.key_s, rest / step.context as f64);
        }
    }

    /// One of so many `running` answers has waited so long for some tokens.
    pub(crate) fn gap(&mut self, waited: Duration, tokens: u32, running: u32) {
        let (sum, tokens) = (self.gaps.0 + waited, self.gaps.1.saturating_add(tokens));
        self.gaps = (sum, tokens);
        if sum >= GAPS_OVER * running && tokens > 0 {
            self.gaps = Default::default();
            smooth(&mut self.decode_s, sum.as_secs_f64() / f64::from(tokens));
        }
    }

    /// Prompt tokens per second at short context; 0 until measured.
    pub(crate) fn prefill_rate(&self) -> f32 {
        self.token_s.filter(|s| *s > 0.0).map_or(0.0, |s| (1.0 / s) as f32)
    }

    /// What is not measured yet costs nothing.
    pub(crate) fn costs(&self) -> Costs {
        let ms = |seconds: Option<f64>| seconds.unwrap_or(0.0) * 1e3;
        Costs {
            step: 0.0,
            token: ms(self.token_s),
            pair: ms(self.key_s),
            decode: ms(self.decode_s),
        }
    }

    /// Milliseconds per decode step; 0 until measured.
    pub(crate) fn decode_ms(&self) -> f32 {
        (self.decode_s.unwrap_or(0.0) * 1e3) as f32
    }
}
