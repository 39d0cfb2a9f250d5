//! The starvation bound: within a strict tier no request is admitted before one that arrived earlier
//! by more than the bound. Towards requests that pacing never holds, one that it may hold counts as
//! arriving when it is let go.

use crate::host::admission;
use crate::scenario::Scenario;
use protocol::id::RequestId;
use protocol::time::{Span, Time};
use router::admission::{In, Out, Turn, pacing};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, Debug)]
struct Waiting {
    strict: u32,
    since: Time,
    may_be_held: bool,
}

/// Who waits where, and since when.
pub(super) struct Order {
    bound: Span,
    /// Hosts on which a turn has come back evicted.
    paced: BTreeSet<usize>,
    waiting: BTreeMap<(usize, RequestId), Waiting>,
}

impl Order {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let config = admission(scenario);
        Self {
            bound: config.starvation + config.step,
            paced: BTreeSet::new(),
            waiting: BTreeMap::new(),
        }
    }

    pub(super) fn input(&mut self, host: usize, now: Time, input: &In) {
        match input {
            In::Arrive(arrival) => {
                self.paced.extend((arrival.turn == Turn::Evicted).then_some(host));
                let may_be_held = arrival.turn != Turn::Cached
                    && !arrival.resumes
                    && (arrival.strict, arrival.priority) <= (0, 0);
                let waiting = Waiting { strict: arrival.strict, since: now, may_be_held };
                self.waiting.insert((host, arrival.id), waiting);
            }
            In::Cancel(id) => {
                self.waiting.remove(&(host, *id));
            }
            In::Done(_)
            | In::Short(_)
            | In::Again(_)
            | In::Leased(_)
            | In::Started(_)
            | In::Tokens(_)
            | In::Window(_) => {}
        }
    }

    pub(super) fn output(&mut self, host: usize, output: &Out) -> Result<(), String> {
        let id = match output {
            Out::Admit(id) | Out::Refuse(id, _) | Out::Preempt(id) => id,
        };
        let found = self.waiting.remove(&(host, *id));
        let (Some(one), Out::Admit(_)) = (found, output) else { return Ok(()) };
        let of = self.waiting.range((host, RequestId(0))..=(host, RequestId(u128::MAX)));
        let passes_held = self.paced.contains(&host) && !one.may_be_held;
        let since = |w: &Waiting| {
            if passes_held && w.may_be_held { w.since + pacing::HOLD_MAX } else { w.since }
        };
        let oldest = of.filter(|(_, w)| w.strict == one.strict).map(|(_, w)| since(w)).min();
        match oldest {
            Some(oldest) if one.since.since(oldest) > self.bound => Err(format!(
                "{id:?} was admitted before a request that had waited {} ms longer",
                one.since.since(oldest).as_ms()
            )),
            _ => Ok(()),
        }
    }

    pub(super) fn host_gone(&mut self, host: usize) {
        self.waiting.retain(|(h, _), _| *h != host);
    }
}
