//! Who gives way when KV slots are short.

use super::{Arrival, Out, Queue};
use protocol::id::RequestId;
use protocol::time::{Span, Time};
use std::cmp::Reverse;

/// An attempt answers at least so long before it is preempted, so that every answer makes progress.
const LEAST_RUN: Span = Span::millis(100);
/// So long a request that lacks slots lets smaller ones of its class pass.
const PATIENCE: Span = Span::secs(1);

impl Queue {
    /// Whether a request must leave free slots to another that lacks them.
    pub(super) fn is_held(&self, arrival: &Arrival, arrived: Time, now: Time) -> bool {
        let starves = |arrived| now.since(arrived) >= self.config.starvation;
        self.short.keys().filter_map(|id| self.running.get(id)).any(|other| {
            let (theirs, ours, earlier) =
                (other.arrival.class(), arrival.class(), other.arrived < arrived);
            theirs > ours && !starves(arrived)
                || earlier && theirs == ours && now.since(other.arrived) >= PATIENCE
                || earlier && theirs.0 >= ours.0 && starves(other.arrived)
        })
    }

    pub(super) fn let_short_ones_look(&mut self, now: Time, outbox: &mut Vec<Out>) {
        let may = |id: &RequestId| {
            self.running.get(id).is_some_and(|it| !self.is_held(&it.arrival, it.arrived, now))
        };
        let waiting = self.short.iter().filter(|(id, waits)| **waits && may(id));
        for id in waiting.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.short.insert(id, false);
            outbox.push(Out::Admit(id));
        }
    }

    /// Preempts the lowest class below a request that found no slots; of equals, the latest.
    pub(super) fn short(&mut self, now: Time, id: RequestId, outbox: &mut Vec<Out>) {
        let Some(class) = self.running.get(&id).map(|it| it.arrival.class()) else { return };
        self.short.insert(id, false);
        if self.leaving.is_some() {
            return;
        }
        let running = self.running_by_tenant();
        let lower = self.running.values().filter(|it| {
            it.arrival.class() < class
                && it.arrival.preemptible
                && it.started.is_some_and(|at| now.since(at) >= LEAST_RUN)
                && !self.is_within_share(&it.arrival, &running, 0)
        });
        self.leaving =
            lower.min_by_key(|it| (it.arrival.class(), Reverse(it.since))).map(|it| it.arrival.id);
        self.stats.preempted += u64::from(self.leaving.is_some());
        outbox.extend(self.leaving.map(Out::Preempt));
    }
}
