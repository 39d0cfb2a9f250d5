//! An engine's ITL as a function of what it runs, fitted to its heartbeats. Every release reports its
//! batch, its KV use and the time of its last steps, so all members have such a curve.

use protocol::event::EngineReport;
use protocol::time::{Span, Time};
use std::ops::{Add, Mul};

#[cfg(test)]
mod tests;

/// Tokens that count like one answer in the fit, so that both slopes are of one size.
const TOKENS_UNIT: f64 = 8192.0;
/// Until they are measured, an answer adds this share to an empty step, and a full KV pool this.
const ANSWER_SHARE: f64 = 0.01;
const POOL_SHARE: f64 = 2.0;
/// Tokens of a pool whose size is not reported.
const POOL_TOKENS: f64 = 262_144.0;
/// What remains of earlier changes with each new one.
const MEMORY: f64 = 0.95;
/// Weight of a new heartbeat in the time of an empty step.
const WEIGHT: f64 = 0.3;
/// An empty step takes at least this share of a measured one.
const BASE_SHARE_MIN: f64 = 0.1;
/// An idle engine's measurement counts half after this time, so that a slow one is tried again.
const STALE_HALVES: Span = Span::secs(30);

/// Answers that run together. Fractions stand for expectations.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Batch {
    pub(crate) answers: f64,
    /// Their KV.
    pub(crate) tokens: f64,
}

impl Batch {
    pub(crate) fn one(tokens: u32) -> Self {
        Self { answers: 1.0, tokens: tokens.into() }
    }

    /// The running answers of a report.
    pub(crate) fn running(report: &EngineReport) -> Self {
        let tokens = f64::from(report.load.active_blocks) * f64::from(report.block_tokens);
        Self { answers: report.load.running.into(), tokens }
    }

    /// After a subtraction.
    pub(crate) fn at_least_empty(self) -> Self {
        Self { answers: self.answers.max(0.0), tokens: self.tokens.max(0.0) }
    }

    /// With so many answers of the same mean size, at least none.
    pub(crate) fn resized(self, answers: f64) -> Self {
        let answers = answers.max(0.0);
        Self {
            answers,
            tokens: if self.answers > 0.0 { self.tokens / self.answers * answers } else { 0.0 },
        }
    }
}

impl Add for Batch {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { answers: self.answers + other.answers, tokens: self.tokens + other.tokens }
    }
}

impl Mul<f64> for Batch {
    type Output = Self;

    fn mul(self, share: f64) -> Self {
        Self { answers: self.answers * share, tokens: self.tokens * share }
    }
}

/// Milliseconds of a decode step.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Curve {
    base: f64,
    per_answer: f64,
    per_token: f64,
}

impl Curve {
    fn assumed(base: f64, report: &EngineReport) -> Self {
        let pool = f64::from(report.load.total_blocks) * f64::from(report.block_tokens);
        let per_token = base * POOL_SHARE / if pool > 0.0 { pool } else { POOL_TOKENS };
        Self { base, per_answer: base * ANSWER_SHARE, per_token }
    }

    /// What these answers add to a step.
    pub(crate) fn added_ms(&self, batch: Batch) -> f64 {
        self.per_answer * batch.answers + self.per_token * batch.tokens
    }

    pub(crate) fn itl_ms(&self, batch: Batch) -> f64 {
        self.base + self.added_ms(batch)
    }
}

/// Least squares on the changes from one heartbeat to the next. So an engine that suddenly slows down
/// moves its curve at once, and spoils the slopes by only one sample.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Fit {
    curve: Curve,
    /// The last heartbeat with running answers, and its milliseconds per step.
    last: Option<(Time, Batch, f64)>,
    /// Sums of products of the changes in answers `a`, tokens `t` and step time `s`.
    aa: f64,
    at: f64,
    tt: f64,
    sa: f64,
    st: f64,
}

impl Fit {
    pub(crate) fn observe(&mut self, now: Time, report: &EngineReport) {
        let (batch, step) = (Batch::running(report), f64::from(report.load.decode_ms));
        if batch.answers == 0.0 || !step.is_normal() || step < 0.0 {
            return;
        }
        let last = self.last.replace((now, batch, step));
        if let Some((_, before, step_before)) = last.filter(|(_, before, _)| *before != batch) {
            let (a, t) =
                (batch.answers - before.answers, (batch.tokens - before.tokens) / TOKENS_UNIT);
            let s = step - step_before;
            let sums = [&mut self.aa, &mut self.at, &mut self.tt, &mut self.sa, &mut self.st];
            for (sum, new) in sums.into_iter().zip([a * a, a * t, t * t, s * a, s * t]) {
                *sum = *sum * MEMORY + new;
            }
        }
        // The assumed slopes count as one sample each, which decides where answers and tokens move together.
        let assumed = Curve::assumed(step / Curve::assumed(1.0, report).itl_ms(batch), report);
        let (aa, tt) = (self.aa + 1.0, self.tt + 1.0);
        let (sa, st) = (self.sa + assumed.per_answer, self.st + assumed.per_token * TOKENS_UNIT);
        // Rounding must not take the determinant below what the assumed samples give it.
        let determinant = (aa * tt - self.at * self.at).max(aa + tt - 1.0);
        let per_answer = ((sa * tt - st * self.at) / determinant).max(0.0);
        let per_unit = ((st - per_answer * self.at) / tt).max(0.0);
        let per_answer = ((sa - per_unit * self.at) / aa).max(0.0);
        let slopes = Curve { base: 0.0, per_answer, per_token: per_unit / TOKENS_UNIT };
        let base = (step - slopes.added_ms(batch)).max(step * BASE_SHARE_MIN);
        let before = last.map_or(base, |_| self.curve.base);
        self.curve = Curve { base: before + WEIGHT * (base - before), ..slopes };
    }

    /// The curve of an engine. `step_ms` is what it reports, and `best_ms` what the fastest engine does.
    pub(crate) fn curve(
        &self,
        report: &EngineReport,
        step_ms: f64,
        best_ms: f64,
        now: Time,
    ) -> Curve {
        let Some((then, ..)) = self.last else { return Curve::assumed(step_ms, report) };
        let fresh = 0.5f64.powf(now.since(then).as_ms() / STALE_HALVES.as_ms());
        let Curve { base, per_answer, per_token } = self.curve;
        let scale = fresh + (1.0 - fresh) * (best_ms / base).min(1.0);
        Curve { base: base * scale, per_answer: per_answer * scale, per_token: per_token * scale }
    }
}
