//! Prefills that are on their way or under way: those placed here, and those that others announced.

use crate::Placement;
use crate::answers::Answering;
use crate::index::granules;
use crate::loads::Loads;
use protocol::event::INDEX_GRANULE;
use protocol::hash::PrefixHash;
use protocol::id::{Incarnation, NodeId, Target};
use protocol::plan::{Announcement, Placed};
use protocol::time::{Span, Time};
use std::collections::{BTreeMap, VecDeque};

#[cfg(test)]
mod tests;

/// Most flights that are remembered of this node, and of each other. The oldest is forgotten first.
const OWN_MAX: usize = 4096;
const ANNOUNCED_MAX: usize = 256;
/// A prefill that is expected to be done sooner is over before others could hear of it.
const WORTH_ANNOUNCING: Span = Span::millis(2);

/// A prefill whose target will hold the prefix.
#[derive(Clone, Debug)]
pub(crate) struct Flight {
    pub(crate) what: Announcement,
    pub(crate) placed: Time,
    /// When it began to answer, or is expected to.
    pub(crate) done: Time,
    /// It is known to have begun.
    pub(crate) started: bool,
    /// It is counted among this node's [answers](crate::answers) too.
    pub(crate) answers: bool,
    expires: Time,
}

impl Flight {
    fn new(what: Announcement, now: Time, kept: Span) -> Self {
        let done = now + what.eta;
        Self { what, placed: now, done, started: false, answers: false, expires: done + kept }
    }

    /// How many leading granules of `prompt` it covers. Names are chained, so equality at a place
    /// means equality before it, and the end of what is common can be bisected.
    pub(crate) fn covers(&self, prompt: &[PrefixHash]) -> usize {
        let skipped = (self.what.cached / INDEX_GRANULE) as usize;
        let (rest, hashes) = (prompt.get(skipped..).unwrap_or_default(), &self.what.hashes);
        if rest.is_empty() || rest.first() != hashes.first() {
            return 0;
        }
        let (mut low, mut high) = (1, rest.len().min(hashes.len()));
        while low < high {
            let middle = low.midpoint(high);
            if rest.get(middle) == hashes.get(middle) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        skipped + low
    }
}

/// All that a node knows of.
#[derive(Default)]
pub(crate) struct Flights {
    own: BTreeMap<u64, Flight>,
    /// By who placed them.
    announced: BTreeMap<NodeId, VecDeque<Flight>>,
    last: u64,
}

impl Flights {
    fn add_own(&mut self, flight: Flight) -> u64 {
        // The oldest are mostly the first to be over, but a long prefill may stand before them.
        let now = flight.placed;
        while self.own.first_key_value().is_some_and(|(_, first)| first.expires <= now) {
            self.own.pop_first();
        }
        if self.last.is_multiple_of(64) {
            self.own.retain(|_, flight| flight.expires > now);
        }
        if self.own.len() >= OWN_MAX {
            self.own.pop_first();
        }
        self.last += 1;
        self.own.insert(self.last, flight);
        self.last
    }

    /// Drops the flights to a life of a node, and those that it announced.
    pub(crate) fn forget(&mut self, node: &NodeId, incarnation: Incarnation) {
        let life = (*node, incarnation);
        self.own.retain(|_, it| (it.what.target.node, it.what.target.incarnation) != life);
        self.announced.remove(node);
    }

    /// Those that still count, and whether each was placed here.
    pub(crate) fn at(&self, now: Time) -> impl Iterator<Item = (&Flight, bool)> {
        let own = self.own.values().map(|flight| (flight, true));
        let announced = self.announced.values().flatten().map(|flight| (flight, false));
        own.chain(announced).filter(move |(flight, _)| flight.expires > now)
    }
}

impl Loads {
    /// Router machine only: another node has placed prompts.
    pub(crate) fn announced(&self, now: Time, by: NodeId, placed: Vec<Announcement>) {
        for (last, what) in placed.iter().filter_map(|it| Some((*it.hashes.last()?, it))) {
            self.conversations_mut().placed(last, what.target);
        }
        let (params, mut flights) = (self.params(), self.flights_mut());
        let known = flights.announced.entry(by).or_default();
        known.retain(|flight| flight.expires > now);
        for what in placed {
            let what = Announcement { eta: what.eta.min(params.forgotten_after), ..what };
            known.push_back(Flight::new(what, now, params.linger));
        }
        known.drain(..known.len().saturating_sub(ANNOUNCED_MAX));
    }

    /// Counts an attempt at once, before its target reports it: it weighs on the target's queue until
    /// a heartbeat contains it, and its prefix counts as being computed there. `prefix` is the
    /// prompt's names per 16 tokens. Also returns what to tell the other nodes.
    pub fn placed(
        &self,
        placed: &Placed,
        prefix: &[PrefixHash],
        now: Time,
    ) -> (InFlight, Option<Announcement>) {
        self.count_turn();
        let estimate = &placed.plan.estimate;
        let cached = estimate.local_tokens.saturating_add(estimate.peer_tokens);
        let skipped = (cached - cached % INDEX_GRANULE) as usize / protocol::hash::GRANULE;
        let what = Announcement {
            target: placed.plan.prefill,
            cached,
            computed: estimate.computed_tokens,
            eta: Placement::ttft(estimate),
            hashes: granules(prefix.get(skipped..).unwrap_or_default()),
        };
        let announcement = (what.eta >= WORTH_ANNOUNCING).then(|| what.clone());
        let id = self.flights_mut().add_own(Flight::new(what, now, self.params().forgotten_after));
        (InFlight { loads: self.clone(), id: Some(id) }, announcement)
    }
}

/// A placement that is counted. Tell [`InFlight::started`] when its first token comes; dropped before
/// that, the placement is taken back as if it had never been.
#[derive(Debug)]
pub struct InFlight {
    loads: Loads,
    id: Option<u64>,
}

impl InFlight {
    /// Also counts the answer that follows this prefill, and notes where its conversation is now.
    pub fn answer(&self, placement: &Placement, now: Time) -> Answering {
        let (id, Placement { placed, turn, .. }) = (self.id.unwrap_or_default(), placement);
        let target = placed.plan.decode;
        self.loads.flights_mut().own.entry(id).and_modify(|flight| flight.answers = true);
        if let Some(last) = turn.last() {
            self.loads.conversations_mut().placed(last, target);
        }
        Answering::new(&self.loads, target, id, *turn, now)
    }

    /// The prefill is done: the target's queue is free of it, and its prefix counts as cached there
    /// for a moment ([`crate::Params::linger`]), until the target's events have arrived. Returns the
    /// target if it has now begun to be [late](Loads::late_ms).
    pub fn started(mut self, now: Time) -> Option<Target> {
        let (id, mut flights) = (self.id.take()?, self.loads.flights_mut());
        let flight = flights.own.get_mut(&id)?;
        let (target, expected, took) =
            (flight.what.target, flight.what.eta, now.since(flight.placed));
        if flight.what.hashes.is_empty() {
            flights.own.remove(&id); // nobody waits for its blocks
        } else {
            (flight.started, flight.done) = (true, now);
            flight.expires = now + self.loads.params().linger;
        }
        drop(flights);
        self.loads.answered(target, expected, took, now).then_some(target)
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.loads.flights_mut().own.remove(&id);
        }
    }
}
