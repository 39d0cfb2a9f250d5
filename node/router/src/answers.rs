//! The answers that run on each engine. This node knows its own exactly, and the others by heartbeats.

use crate::conversations::Turn;
use crate::curve::{Batch, Fit};
use crate::loads::Loads;
use protocol::event::EngineReport;
use protocol::id::{NodeId, Target};
use protocol::time::{Span, Time};
use std::collections::BTreeMap;

/// The load in a heartbeat is at most so old.
const REPORT_AGE: Span = Span::millis(350);
/// An engine's mean load spans a few turns of an agent.
const MEAN_OVER: Span = Span::secs(4);

/// An answer that was placed from here.
#[derive(Clone, Copy, Debug)]
struct Answer {
    tokens: u32,
    ended: Option<Time>,
}

/// All of them, until no heartbeat can contain them any more.
#[derive(Default)]
pub(crate) struct Answers {
    by_target: BTreeMap<Target, BTreeMap<u64, Answer>>,
}

impl Answers {
    fn on(&self, target: Target) -> impl Iterator<Item = &Answer> {
        self.by_target.get(&target).into_iter().flat_map(BTreeMap::values)
    }

    pub(crate) fn running(&self, target: Target) -> Batch {
        let running = self.on(target).filter(|it| it.ended.is_none());
        running.fold(Batch::default(), |sum, it| sum + Batch::one(it.tokens))
    }

    pub(crate) fn forget(&mut self, node: &NodeId) {
        self.by_target.retain(|target, _| target.node != *node);
    }

    /// Drops what has ended long enough ago, and so the engines that are gone.
    pub(crate) fn expire(&mut self, node: &NodeId, now: Time) {
        self.by_target.retain(|target, answers| {
            if target.node == *node {
                answers.retain(|_, it| it.ended.is_none_or(|ended| now < ended + REPORT_AGE));
            }
            !answers.is_empty()
        });
    }
}

/// What the heartbeats have shown of one engine.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Observed {
    pub(crate) fit: Fit,
    /// Running and waiting answers over the last seconds. They stand for the conversations that live there.
    pub(crate) mean: Batch,
    /// The answers of the last heartbeat that were not placed from here.
    pub(crate) others: Batch,
    pub(crate) heard: Time,
}

impl Observed {
    /// Takes a heartbeat in.
    pub(crate) fn hear(&mut self, target: Target, report: &EngineReport, own: &Answers, now: Time) {
        self.fit.observe(now, report);
        let running = Batch::running(report);
        let all = running.resized(running.answers + f64::from(report.load.waiting));
        let kept = (-now.since(self.heard).as_ms() / MEAN_OVER.as_ms()).exp();
        self.mean = self.mean * kept + all * (1.0 - kept);
        self.others = all.resized(all.answers - own.on(target).count() as f64);
        self.heard = now;
    }
}

/// An answer that counts against its engine until it is dropped.
#[derive(Debug)]
pub struct Answering {
    loads: Loads,
    target: Target,
    id: u64,
    turn: Turn,
    ended: Option<Time>,
}

impl Answering {
    pub(crate) fn new(loads: &Loads, target: Target, id: u64, turn: Turn) -> Self {
        let answer = Answer { tokens: turn.tokens, ended: None };
        loads.answers_mut().by_target.entry(target).or_default().insert(id, answer);
        Self { loads: loads.clone(), target, id, turn, ended: None }
    }

    /// It has ended after so many tokens, which later answers are expected to have too.
    pub fn ended(mut self, output_tokens: u32, now: Time) {
        self.ended = Some(now);
        self.loads.conversations_mut().answered(&self.turn, output_tokens);
    }
}

impl Drop for Answering {
    fn drop(&mut self) {
        let mut all = self.loads.answers_mut();
        let Some(answers) = all.by_target.get_mut(&self.target) else { return };
        let answer = answers.remove(&self.id).filter(|_| self.ended.is_some());
        answers.extend(answer.map(|it| (self.id, Answer { ended: self.ended, ..it })));
    }
}
