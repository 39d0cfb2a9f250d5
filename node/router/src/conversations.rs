//! Where each conversation ran last, and how long answers are. A prompt belongs to the conversation whose
//! last prompt it begins with, so clients need not name sessions.

use crate::price::Query;
use protocol::hash::PrefixHash;
use protocol::id::Target;
use std::collections::{BTreeMap, VecDeque};

#[cfg(test)]
mod tests;

/// Prompts and classes that are remembered, each. The oldest is forgotten first.
const REMEMBERED: usize = 16_384;
/// Weight of a new answer in the mean of its conversation, and in that of its class.
const WEIGHT: f64 = 0.4;
const CLASS_WEIGHT: f64 = 0.1;
/// Where conversations go on, at least this share of the prompts repeats their earlier turns.
const REPEATED_BY_AGENTS: f64 = 0.5;
/// Weight of a new prompt in that share. It is low, because a team of agents begins with dozens of first turns.
const REPEATED_WEIGHT: f64 = 0.02;

/// Hinted answers that a class remembers. One whose hint was off by so many times more than the median does not count.
const HINTS: usize = 9;
const OUTLIER: f64 = 16.0;

/// A map that forgets.
struct Recent<T> {
    known: BTreeMap<PrefixHash, T>,
    order: VecDeque<PrefixHash>,
}

impl<T> Default for Recent<T> {
    fn default() -> Self {
        Self { known: BTreeMap::new(), order: VecDeque::new() }
    }
}

impl<T> Recent<T> {
    fn insert(&mut self, name: PrefixHash, value: T) {
        if self.known.insert(name, value).is_none() {
            self.order.push_back(name);
        }
        if self.order.len() > REMEMBERED {
            self.order.pop_front().map(|oldest| self.known.remove(&oldest));
        }
    }
}

/// A prompt that was placed, here or by another node of the site.
#[derive(Clone, Copy)]
struct Earlier {
    target: Target,
    /// Mean tokens of its conversation's answers, if this node has seen any.
    length: Option<f64>,
}

/// The answers to prompts that begin alike, which are those of one kind of agent.
#[derive(Clone, Default)]
struct Class {
    /// Mean tokens.
    length: Option<f64>,
    /// The tokens and the hints of the last that had one.
    hinted: VecDeque<(f64, f64)>,
}

fn smoothed(mean: Option<f64>, value: f64, weight: f64) -> f64 {
    mean.map_or(value, |mean| mean + weight * (value - mean))
}

impl Class {
    fn answered(&mut self, tokens: f64, hint: Option<u32>) {
        self.length = Some(smoothed(self.length, tokens, CLASS_WEIGHT));
        self.hinted.extend(hint.map(|hint| (tokens, hint.max(1).into())));
        self.hinted.drain(..self.hinted.len().saturating_sub(HINTS));
    }

    /// Tokens for each hinted one.
    fn hint_factor(&self) -> f64 {
        let mut factors: Vec<f64> =
            self.hinted.iter().map(|(tokens, hint)| tokens / hint).collect();
        // Of two in the middle, the one that is nearer to a right hint.
        factors.extend(factors.len().is_multiple_of(2).then_some(1.0));
        factors.sort_by(f64::total_cmp);
        let median = factors.get(factors.len() / 2).copied().unwrap_or(1.0);
        let usual = median / OUTLIER..=median * OUTLIER;
        let counted = self.hinted.iter().filter(|(tokens, hint)| usual.contains(&(tokens / hint)));
        let (tokens, hints) = counted.fold((0.0, 0.0), |sums, it| (sums.0 + it.0, sums.1 + it.1));
        if hints > 0.0 { tokens / hints } else { 1.0 }
    }
}

/// What is known of a prompt's conversation.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Turn {
    /// Its first and last index granule.
    names: Option<(PrefixHash, PrefixHash)>,
    /// Of the prompt.
    pub(crate) tokens: u32,
    hint: Option<u32>,
    /// Mean tokens of its earlier answers.
    length: Option<f64>,
    /// Where its last turn ran.
    pub(crate) home: Option<Target>,
    /// Expected tokens of this answer, and of later ones.
    pub(crate) output: u32,
    pub(crate) later_output: f64,
    /// Mean tokens of all answers.
    pub(crate) usual_output: f64,
    /// The share of the prompt that is its conversation's last prompt.
    pub(crate) repeated: f64,
    /// How far conversations go on, from 0 to 1. Where they do not, an engine's past says nothing of its future.
    pub(crate) continuing: f64,
}

impl Turn {
    pub(crate) fn last(&self) -> Option<PrefixHash> {
        self.names.map(|(_, last)| last)
    }
}

#[derive(Default)]
pub(crate) struct Conversations {
    /// By their last granule.
    prompts: Recent<Earlier>,
    /// By the first granule.
    classes: Recent<Class>,
    all: Class,
    /// Mean share of prompts that does not repeat an earlier one.
    new_share: f64,
}

impl Conversations {
    /// Looks a prompt up by its index granules. Answers are `assumed` to have so many tokens until one has ended.
    pub(crate) fn turn(&self, query: &Query<'_>, granules: &[PrefixHash], assumed: u32) -> Turn {
        let known = |(at, name)| Some((at + 1, self.prompts.known.get(name)?));
        let mut earlier = granules.iter().enumerate().rev().filter_map(known).peekable();
        let (repeated, home) = earlier.peek().map(|(granules, it)| (*granules, it.target)).unzip();
        let length = earlier.find_map(|(_, it)| it.length);
        let class = granules.first().and_then(|name| self.classes.known.get(name));
        let learned = match (length, class.unwrap_or(&self.all).length) {
            (Some(own), Some(class)) => Some(own.midpoint(class)),
            (own, class) => own.or(class),
        };
        // A client whose hints are off by a factor is corrected by it.
        let factor = class.map_or(1.0, Class::hint_factor);
        let hinted = query.osl.map(|osl| f64::from(osl) * factor);
        let output =
            hinted.or(learned).unwrap_or(assumed.into()).min(query.max_tokens.into()).max(1.0);
        Turn {
            names: granules.first().copied().zip(granules.last().copied()),
            tokens: query.tokens,
            hint: query.osl,
            length,
            home,
            output: output.round() as u32,
            later_output: learned.unwrap_or(output),
            usual_output: self.all.length.unwrap_or(output),
            repeated: repeated
                .map_or(0.0, |repeated: usize| repeated as f64 / granules.len() as f64),
            continuing: ((1.0 - self.new_share) / REPEATED_BY_AGENTS).min(1.0),
        }
    }

    /// A prompt that ends with this granule runs on an engine.
    pub(crate) fn placed(&mut self, last: PrefixHash, target: Target) {
        let length = self.prompts.known.get(&last).and_then(|it| it.length);
        self.prompts.insert(last, Earlier { target, length });
    }

    pub(crate) fn answered(&mut self, turn: &Turn, output_tokens: u32) {
        let tokens = f64::from(output_tokens.max(1));
        self.all.answered(tokens, None);
        self.new_share = smoothed(Some(self.new_share), 1.0 - turn.repeated, REPEATED_WEIGHT);
        let Some((first, last)) = turn.names else { return };
        let mut class = self.classes.known.get(&first).cloned().unwrap_or_default();
        class.answered(tokens, turn.hint);
        self.classes.insert(first, class);
        if let Some(prompt) = self.prompts.known.get_mut(&last) {
            prompt.length = Some(smoothed(turn.length, tokens, WEIGHT));
        }
    }
}
