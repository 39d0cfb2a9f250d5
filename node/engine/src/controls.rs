//! Penalties, logit bias and log probabilities.

use crate::math::vector::exp;
use protocol::controls::{Controls, Logprobs, TOP_LOGPROBS_MAX};
use protocol::hash::Token;
use std::borrow::Cow;
use std::collections::BTreeMap;

/// A sequence's controls, with the token counts that its penalties need.
pub(crate) struct Adjuster {
    controls: Controls,
    /// The tokens to penalise, and how often the answer has each.
    counts: BTreeMap<Token, u32>,
}

impl Adjuster {
    /// `answered` are the tokens that earlier runs of the request generated.
    pub(crate) fn new(controls: Controls, prompt: &[Token], answered: &[Token]) -> Self {
        let repeated = if controls.repetition_penalty.is_some() { prompt } else { &[] };
        let mut new = Self { counts: repeated.iter().map(|token| (*token, 0)).collect(), controls };
        answered.iter().for_each(|token| new.push(*token));
        new
    }

    /// Counts a generated token.
    pub(crate) fn push(&mut self, token: Token) {
        let Controls { frequency_penalty, presence_penalty, repetition_penalty, .. } =
            self.controls;
        if frequency_penalty != 0.0 || presence_penalty != 0.0 || repetition_penalty.is_some() {
            *self.counts.entry(token).or_default() += 1;
        }
    }

    /// The logits after bias and penalties, in that order.
    pub(crate) fn adjust<'a>(&self, logits: &'a [f32]) -> Cow<'a, [f32]> {
        let controls = &self.controls;
        let mut logits = Cow::Borrowed(logits);
        for (token, bias) in &controls.logit_bias {
            if let Some(logit) = logits.to_mut().get_mut(token.0 as usize) {
                *logit += bias;
            }
        }
        let repetition = controls.repetition_penalty.unwrap_or(1.0);
        for (token, count) in &self.counts {
            let Some(logit) = logits.to_mut().get_mut(token.0 as usize) else { continue };
            *logit = if *logit > 0.0 { *logit / repetition } else { *logit * repetition };
            if *count > 0 {
                *logit -= controls.presence_penalty + controls.frequency_penalty * *count as f32;
            }
        }
        logits
    }

    /// The log probabilities of the model's own `logits`, if they are asked for.
    pub(crate) fn logprobs(&self, logits: &[f32], chosen: Token) -> Option<Logprobs> {
        let wanted = usize::from(self.controls.logprobs?.min(TOP_LOGPROBS_MAX));
        let largest = logits.iter().copied().fold(f32::NEG_INFINITY, f32::max);
        let weight = |logit: &f32| f64::from(exp((logit - largest).max(-80.0)));
        let total = logits.iter().map(weight).sum::<f64>().ln() as f32;
        let logprob = |logit: &f32| logit - largest - total;
        let mut top: Vec<(Token, f32)> = Vec::with_capacity(wanted + 1);
        for (id, logprob) in (0..).zip(logits.iter().map(logprob)) {
            let place = top.partition_point(|(_, other)| *other >= logprob);
            if place < wanted {
                top.insert(place, (Token(id), logprob));
                top.truncate(wanted);
            }
        }
        Some(Logprobs { chosen: logprob(logits.get(chosen.0 as usize)?), top })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_repetition_penalty_counts_the_prompt() {
        let adjusted = |controls| {
            let adjuster = Adjuster::new(controls, &[0, 1].map(Token), &[2, 2, 3].map(Token));
            adjuster.adjust(&[4.0, -4.0, 4.0, 4.0, 4.0]).into_owned()
        };
        let none = Controls::default;
        assert_eq!(
            adjusted(Controls { frequency_penalty: 1.5, ..none() }),
            [4.0, -4.0, 1.0, 2.5, 4.0]
        );
        assert_eq!(
            adjusted(Controls { presence_penalty: -1.0, ..none() }),
            [4.0, -4.0, 5.0, 5.0, 4.0]
        );
        assert_eq!(
            adjusted(Controls { repetition_penalty: Some(2.0), ..none() }),
            [2.0, -8.0, 2.0, 2.0, 4.0]
        );
        let logit_bias = vec![(Token(4), -100.0), (Token(999), 1.0)];
        assert_eq!(adjusted(Controls { logit_bias, ..none() }), [4.0, -4.0, 4.0, 4.0, -96.0]);
    }

    #[test]
    fn logprobs_are_the_logarithms_of_the_softmax() {
        let adjuster =
            Adjuster::new(Controls { logprobs: Some(2), ..Controls::default() }, &[], &[]);
        let logits = [0.1f32, 0.3, 0.4, 0.2].map(|share| share.ln() + 7.0);
        let Logprobs { chosen, top } = adjuster.logprobs(&logits, Token(0)).unwrap();
        let permille = |logprob: f32| (logprob.exp() * 1000.0).round() as u32;
        assert_eq!(permille(chosen), 100);
        let top: Vec<_> = top.into_iter().map(|(token, p)| (token.0, permille(p))).collect();
        assert_eq!(top, [(2, 400), (1, 300)]);
    }
}
