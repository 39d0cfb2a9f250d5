//! The answers that a new one would run beside, in this turn and in the later ones of its conversation.

use crate::answers::{Answers, Observed};
use crate::conversations::Turn;
use crate::curve::{Batch, Curve};
use crate::runs::Underway;
use protocol::id::Target;
use protocol::time::Time;

/// The most answers that other nodes' announcements add to an engine. The next heartbeat tells the truth.
const ANNOUNCED_MAX: f64 = 64.0;

#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Decode {
    pub(crate) curve: Curve,
    /// What runs or waits now.
    pub(crate) now: Batch,
    /// What is expected while the new answer runs.
    pub(crate) beside: Batch,
    /// What the engine's other conversations run on average.
    pub(crate) mean: Batch,
}

impl Decode {
    /// `own` are the answers that were placed from here.
    pub(crate) fn new<'a>(
        (target, curve, observed): (Target, Curve, &Observed),
        turn: &Turn,
        own: &Answers,
        flights: impl Iterator<Item = &'a Underway>,
        now: Time,
    ) -> Self {
        // Nobody tells when the answers of other entry nodes end, so they fade. One that has just begun
        // has about twice as long to go as one that a heartbeat met.
        let usual_ms = turn.usual_output * curve.itl_ms(observed.mean);
        let left = |since: Time, ms: f64| (-now.since(since).as_ms() / ms).exp();
        let mut all = own.running(target) + observed.others * left(observed.heard, usual_ms);
        let mut announced = Batch::default();
        for flight in flights.filter(|it| it.unreported && !it.answers) {
            let batch = Batch::one(flight.cached.saturating_add(flight.computed));
            let sum = if flight.own { &mut all } else { &mut announced };
            *sum = *sum + batch * left(flight.done, 2.0 * usual_ms);
        }
        let all = all + announced.resized(announced.answers.min(ANNOUNCED_MAX));
        // The mean of a conversation's own engine contains it.
        let itself = f64::from(u8::from(turn.home == Some(target)));
        let mean = (observed.mean + own.moved(target, now)).at_least_empty();
        let mean = mean.resized(mean.answers - itself);
        // The longer the new answer is, the sooner others take the places of those that run now.
        let replaced =
            turn.continuing * f64::from(turn.output) / (turn.usual_output + f64::from(turn.output));
        Self { curve, now: all, beside: all * (1.0 - replaced) + mean * replaced, mean }
    }
}
