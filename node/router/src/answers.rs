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

/// The weight that a mean load gives to what is so old.
fn fading(age: Span) -> f64 {
    (-age.as_ms() / MEAN_OVER.as_ms()).exp()
}

/// The answers that were placed on one engine from here.
#[derive(Default)]
struct Placed {
    /// Their tokens, by id.
    running: BTreeMap<u64, u32>,
    ended: Vec<Time>,
}

impl Placed {
    fn count(&self) -> usize {
        self.running.len() + self.ended.len()
    }
}

/// Those of all engines, until no heartbeat can contain them any more.
#[derive(Default)]
pub(crate) struct Answers {
    by_target: BTreeMap<Target, Placed>,
    /// The conversations that were moved to each engine less those moved away, as of some time.
    moves: BTreeMap<Target, (Batch, Time)>,
}

impl Answers {
    pub(crate) fn running(&self, target: Target) -> Batch {
        let running = self.by_target.get(&target).into_iter().flat_map(|it| it.running.values());
        running.fold(Batch::default(), |sum, tokens| sum + Batch::one(*tokens))
    }

    /// What an engine's mean load does not show yet of the moves. Without this, conversations that return together
    /// would all leave the engine that was busiest, and swing back a turn later.
    pub(crate) fn moved(&self, target: Target, now: Time) -> Batch {
        self.moves
            .get(&target)
            .map_or(Batch::default(), |(moved, then)| *moved * fading(now.since(*then)))
    }

    fn note_move(&mut self, from: Target, to: Target, tokens: u32, now: Time) {
        // A conversation loads its engine about half of the time. A larger share holds back moves that would pay.
        for (target, share) in [(from, -0.5), (to, 0.5)] {
            self.moves.insert(target, (self.moved(target, now) + Batch::one(tokens) * share, now));
        }
    }

    pub(crate) fn forget(&mut self, node: &NodeId) {
        self.by_target.retain(|target, _| target.node != *node);
    }

    /// Drops a node's answers that its heartbeats no longer contain, and moves that have faded.
    pub(crate) fn expire(&mut self, node: &NodeId, now: Time) {
        self.moves.retain(|_, (_, then)| now < *then + MEAN_OVER * 5);
        self.by_target.retain(|target, answers| {
            if target.node == *node {
                answers.ended.retain(|ended| now < *ended + REPORT_AGE);
            }
            answers.count() > 0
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
        let kept = fading(now.since(self.heard));
        self.mean = self.mean * kept + all * (1.0 - kept);
        let own = own.by_target.get(&target).map_or(0, Placed::count);
        self.others = all.resized(all.answers - own as f64);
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
    pub(crate) fn new(loads: &Loads, target: Target, id: u64, turn: Turn, now: Time) -> Self {
        if let Some(home) = turn.home.filter(|home| *home != target) {
            loads.answers_mut().note_move(home, target, turn.tokens, now);
        }
        loads.answers_mut().by_target.entry(target).or_default().running.insert(id, turn.tokens);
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
        answers.ended.extend(answers.running.remove(&self.id).and(self.ended));
    }
}
