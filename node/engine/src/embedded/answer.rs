//! From a sequence's logits to its next token.

use crate::api::Job;
use crate::controls::Adjuster;
use crate::guided::{Guided, Helpers, Next};
use crate::sampler;
use batch::{Choice, Picked, Sequence};
use protocol::constraint::Constraint;
use protocol::op::Grant;
use std::sync::Arc;

/// What the embedded engine keeps for a sequence.
pub(crate) struct Answer {
    adjuster: Adjuster,
    min_tokens: usize,
    /// What the answer must look like, until its grammar is begun.
    constraint: Option<Constraint>,
    guided: Option<Guided>,
    /// After its last position.
    pub(super) logits: Vec<f32>,
}

impl Answer {
    pub(super) fn new(job: &mut Job<Grant>) -> Self {
        let asked = job.prompt.len().saturating_sub(job.resumed as usize);
        let (asked, answered) = job.prompt.split_at(asked);
        Self {
            min_tokens: job.controls.options.min_tokens as usize,
            adjuster: Adjuster::new(std::mem::take(&mut job.controls), asked, answered),
            constraint: job.constraint.take(),
            guided: None,
            logits: Vec::new(),
        }
    }

    /// Begins the work on its grammar, if it has one and has not yet.
    pub(super) fn begin_grammar(&mut self, sequence: &Sequence, helpers: &Arc<Helpers>) {
        if let Some(constraint) = self.constraint.take() {
            self.guided = Some(Guided::begin(helpers, constraint, sequence.answer().to_vec()));
        }
    }

    pub(super) fn choose(&mut self, sequence: &Sequence) -> Choice {
        let mask = match self.guided.as_ref().map(Guided::next) {
            None => None,
            Some(Next::Later) => return Choice::Later,
            Some(Next::Fail(error)) => return Choice::Fail(error.to_string()),
            Some(Next::Choose(mask)) if mask.must_end() => return Choice::End,
            Some(Next::Choose(mask)) => Some(mask),
        };
        let (sampling, position) = (&sequence.sampling, sequence.tokens().len());
        let (mut logits, ends) = (self.adjuster.adjust(&self.logits), &sequence.limits.stop_tokens);
        for end in ends.iter().filter(|_| sequence.answer().len() < self.min_tokens) {
            logits.to_mut().get_mut(end.0 as usize).into_iter().for_each(|it| *it = f32::MIN);
        }
        let token = match mask {
            None => sampler::choose(&logits, sampling, position),
            Some(mask) => match sampler::choose_within(&logits, &mask, ends, sampling, position) {
                Some(token) => token,
                // Only an end was left, and the request knows none.
                None if mask.may_end() => return Choice::End,
                None => return Choice::Fail("the output grammar allows no next token".into()),
            },
        };
        let logprobs = self.adjuster.logprobs(&self.logits, token);
        self.adjuster.push(token);
        let guided = self.guided.as_ref().filter(|_| !ends.contains(&token));
        let last = guided.is_some_and(|guided| guided.accept(token));
        Choice::Token(Picked { token, logprobs, last, ..Picked::default() })
    }
}
