//! For one prompt: what each node has of it, and what is on its way to each node.

use crate::index::{Held, IndexReader};
use crate::loads::{Loads, Node};
use crate::members::Nodes;
use crate::price::Query;
use protocol::block::StorageId;
use protocol::event::Holder;
use protocol::hash::{GRANULE, PrefixHash};
use protocol::id::{NodeId, Target};
use protocol::time::Time;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// What one node has of the prompt.
#[derive(Default)]
pub(crate) struct Holding {
    runs: Vec<Held>,
    /// In the order in which they were placed.
    flights: Vec<Underway>,
}

/// A prefill that is under way on a node.
#[derive(Clone, Copy)]
pub(crate) struct Underway {
    pub(crate) target: Target,
    /// What it has in common with the prompt.
    pub(crate) granules: u32,
    /// Its own tokens.
    pub(crate) cached: u32,
    pub(crate) computed: u32,
    pub(crate) placed: Time,
    pub(crate) done: Time,
    pub(crate) started: bool,
    /// It is counted among this node's answers too.
    pub(crate) answers: bool,
    /// It was placed from here.
    pub(crate) own: bool,
    /// No heartbeat of its target contains it yet.
    pub(crate) unreported: bool,
}

impl Holding {
    /// Usable tokens in one of the node's tiers.
    pub(crate) fn run(&self, node: &Node, holder: Holder, storage: StorageId) -> u32 {
        let of = |run: &&Held| {
            run.lane.holder == holder
                && run.lane.storage == storage
                && run.lane.incarnation == node.view.incarnation
        };
        self.runs.iter().filter(of).map(|run| run.usable).max().unwrap_or_default()
    }

    /// The most usable tokens that peers can read, in whatever form.
    pub(crate) fn lendable(&self) -> u32 {
        let lent =
            self.runs.iter().filter(|run| matches!(run.lane.holder, Holder::Dram | Holder::Nvme));
        lent.map(|run| run.usable).max().unwrap_or_default()
    }

    pub(crate) fn flights(&self, target: Target) -> impl Iterator<Item = &Underway> {
        self.flights.iter().filter(move |flight| flight.target == target)
    }

    /// What an engine is about to have: the longest, and of equal ones the first.
    pub(crate) fn computing(&self, target: Target) -> Option<&Underway> {
        let common = self.flights(target).filter(|flight| flight.granules > 0);
        common.max_by_key(|flight| (flight.granules, Reverse(flight.done)))
    }
}

/// Holdings by node.
pub(crate) struct Board {
    nodes: BTreeMap<NodeId, Holding>,
    none: Holding,
}

impl Board {
    /// Looks the prompt up in the index and the sketches, and its granules among the placements in flight.
    pub(crate) fn new(
        index: &IndexReader,
        loads: &Loads,
        query: &Query<'_>,
        prompt: &[PrefixHash],
        shortlist: &Nodes,
        now: Time,
    ) -> Self {
        let mut nodes: BTreeMap<NodeId, Holding> = BTreeMap::new();
        let prefix = query.prefix.get(..query.tokens as usize / GRANULE).unwrap_or(query.prefix);
        let held = index.held(prefix, query.tokens, loads.forms());
        for run in held.into_iter().chain(loads.held_remotely(prefix, shortlist)) {
            nodes.entry(run.lane.node).or_default().runs.push(run);
        }
        let (members, covered_after) = (loads.nodes(), loads.params().covered_after);
        for (flight, own) in loads.flights().at(now) {
            let (what, granules) = (&flight.what, flight.covers(prompt) as u32);
            let heard = members.get(&what.target.node).map(|node| node.heard);
            let unreported = heard.is_some_and(|heard| heard < flight.placed + covered_after);
            if granules > 0 || unreported {
                nodes.entry(what.target.node).or_default().flights.push(Underway {
                    target: what.target,
                    granules,
                    cached: what.cached,
                    computed: what.computed,
                    placed: flight.placed,
                    done: flight.done,
                    started: flight.started,
                    answers: flight.answers,
                    own,
                    unreported,
                });
            }
        }
        nodes.values_mut().for_each(|holding| holding.flights.sort_by_key(|flight| flight.placed));
        Self { nodes, none: Holding::default() }
    }

    /// The nodes that have or are getting something.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.nodes.keys()
    }

    /// What a node has.
    pub(crate) fn of(&self, node: &NodeId) -> &Holding {
        self.nodes.get(node).unwrap_or(&self.none)
    }
}
