//! Liveness: what still keeps the cluster from rest.

use super::{accounts, index};
use crate::host::Live;
use crate::world::World;
use protocol::block::Tier;
use protocol::event::{MemberState, SetDigest};
use protocol::id::{Incarnation, NodeId};
use protocol::wire::handshake::VERSION_6;
use std::collections::{BTreeMap, BTreeSet};

const SKETCHES_CHECKED: usize = 20;

/// Why the cluster is not at rest: the checker whose promise it is, the node, and what is the matter.
pub(crate) type Unrest = (&'static str, usize, String);

impl World {
    /// The first thing that keeps the cluster from rest.
    pub(crate) fn unrest(&mut self) -> Option<Unrest> {
        if let Some(id) = self.clients.open.keys().next() {
            let h = self.clients.open.get(id).map_or(0, |open| open.host);
            return Some(("liveness", h, format!("{id:?} never finished")));
        }
        if let Some(agent) = self.clients.agents.iter().position(|agent| agent.is_asking()) {
            let tries = self.clients.agents.get(agent).map_or(0, |agent| agent.tries());
            return Some((
                "liveness",
                0,
                format!("agent {agent} is still waiting after {tries} attempts"),
            ));
        }
        if self.watch.open_requests() > 0 {
            return Some(("answers", 0, "a request was never answered".into()));
        }
        let up = self.up();
        let unrest = up.iter().find_map(|h| self.busy(*h)).or_else(|| self.disagreement(&up));
        unrest
            .or_else(|| self.records_unrest())
            .or_else(|| self.tables_unrest())
            .or_else(|| self.access_unrest())
    }

    /// What a node has not let go of.
    fn busy(&mut self, h: usize) -> Option<Unrest> {
        let watched = self.watch.leases(h);
        let live = self.hosts.get(h)?.live.as_ref()?;
        let tables = [
            (live.asks.len(), "requests received by this node"),
            (live.runs.len(), "attempts"),
            (live.leases.len(), "jobs"),
            (live.admission.stats().running as usize, "batch slots"),
            (live.fetches.len(), "fetches"),
            (live.lendings.len(), "reads by peers"),
        ];
        if let Some((count, what)) = tables.into_iter().find(|(count, _)| *count > 0) {
            return Some(("liveness", h, format!("{count} {what} never finished")));
        }
        let stats = live.store.stats();
        let counts = [
            (stats.leases, "leases"),
            (stats.operations, "operations"),
            (stats.reads, "reads"),
            (stats.uploads, "uploads"),
            (watched, "leases tracked by the checker"),
        ];
        if let Some((count, what)) = counts.into_iter().find(|(count, _)| *count > 0) {
            return Some(("leases", h, format!("{count} {what} are still open")));
        }
        let tier = stats.tiers.iter().find(|t| t.slots.leased + t.slots.draining > 0);
        tier.map(|tier| ("leases", h, format!("slots are still in use: {tier:?}")))
    }

    /// What nodes do not agree on.
    fn disagreement(&self, up: &[usize]) -> Option<Unrest> {
        let honest = |h: &&usize| self.hosts.get(**h).is_some_and(|host| !host.is_liar);
        let truths: Vec<(usize, NodeId, Incarnation, SetDigest)> = up
            .iter()
            .filter(honest)
            .filter_map(|h| {
                let host = self.hosts.get(*h)?;
                let store = &host.live.as_ref()?.store;
                Some((*h, host.id, host.incarnation, index::truth(&host.id, store)))
            })
            .collect();
        let by_id: BTreeMap<_, _> = truths.iter().map(|it| (it.1, it)).collect();
        for h in up {
            let live = self.hosts.get(*h)?.live.as_ref()?;
            let mut remote = BTreeSet::new();
            for view in live.gossip.members() {
                let Some((other, _, incarnation, _)) = by_id.get(&view.node) else { continue };
                let is_older = self.version(*h).min(self.version(*other)) <= VERSION_6;
                if view.is_remote() != (self.net.is_far(*h, *other) && !is_older) {
                    return Some((
                        "liveness",
                        *h,
                        format!("node {other} is heard as {:?}", view.peering),
                    ));
                }
                remote.extend(view.is_remote().then_some(*other));
                if view.state != MemberState::Alive || view.incarnation != *incarnation {
                    let text = format!(
                        "node {other} is seen as {:?} in incarnation {}",
                        view.state, view.incarnation.counter
                    );
                    return Some(("liveness", *h, text));
                }
            }
            if live.gossip.members().count() < up.len() {
                return Some(("liveness", *h, "a member is not known".into()));
            }
            if let Some(other) = self.lacks_sketch(*h, &remote) {
                return Some((
                    "index",
                    *h,
                    format!("the sketch of node {other} is not complete here"),
                ));
            }
            for (other, node, incarnation, truth) in
                truths.iter().filter(|it| !remote.contains(&it.0))
            {
                let known = live.router.origin(node);
                let is_true = match known {
                    Some((life, _, digest)) => life == *incarnation && digest == *truth,
                    None => truth.count == 0,
                };
                if !is_true {
                    let known =
                        known.map(|(life, seq, digest)| (life.counter, seq.0, digest.count));
                    let own = self.hosts.get(*other).and_then(|host| host.live.as_ref());
                    let own = own.and_then(|live| live.router.origin(node));
                    let own = own.map(|(life, seq, digest)| (life.counter, seq.0, digest.count));
                    let told = live.gossip.applied().find(|(of, _, _)| of == node);
                    let told = told.map(|(_, life, seq)| (life.counter, seq.0));
                    let text = format!(
                        "the index has (incarnation, seq, entries) {known:?} for node {other} \
                         (incarnation {}, {} entries); that node's own index has {own:?}; local \
                         gossip is at {told:?}",
                        incarnation.counter, truth.count
                    );
                    return Some(("index", *h, text));
                }
            }
        }
        None
    }

    /// A remote node whose sketch the router of `h` lacks. The work is quadratic, so only the first nodes are checked.
    fn lacks_sketch(&self, h: usize, remote: &BTreeSet<usize>) -> Option<usize> {
        let live = |h: usize| self.hosts.get(h)?.live.as_ref();
        let loads =
            &live(h).filter(|_| h < SKETCHES_CHECKED && self.central.is_none())?.requests.loads;
        let is_known = |other: &Live| other.gossip.sketch().iter().all(|it| loads.has_sketched(it));
        remote.iter().copied().find(|other| !live(*other).is_none_or(is_known))
    }

    /// What must hold once everything is at rest.
    pub(crate) fn check_rest(&mut self) {
        for id in self.clerks.names().to_vec() {
            let verdict = self.watch.records.at_rest(&id, &self.copies_of(&id));
            self.watch.judge("records", 0, verdict);
        }
        let c = self.scenario.cluster.clone();
        let sizes = |tier: Tier| match tier {
            Tier::Engine(_) => c.engine_slots,
            Tier::Dram => c.dram_slots,
            Tier::Nvme => c.nvme_slots,
        };
        for h in self.up() {
            let Some(live) = self.hosts.get(h).and_then(|host| host.live.as_ref()) else {
                continue;
            };
            let stats = live.store.stats();
            let is_consistent = live.admission.is_consistent();
            self.watch.judge("accounts", h, accounts::at_rest(&stats));
            self.watch.judge("slots", h, accounts::slots(&stats, sizes));
            if !is_consistent {
                self.watch.found("queue", h, "the queue's accounting is inconsistent");
            }
        }
    }

    /// What must hold at any time, looked at now and then.
    pub(crate) fn check_now(&mut self) {
        let c = self.scenario.cluster.clone();
        let sizes = |tier: Tier| match tier {
            Tier::Engine(_) => c.engine_slots,
            Tier::Dram => c.dram_slots,
            Tier::Nvme => c.nvme_slots,
        };
        self.watch.at(self.now);
        for h in self.up() {
            let Some(live) = self.hosts.get(h).and_then(|host| host.live.as_ref()) else {
                continue;
            };
            let verdict = accounts::slots(&live.store.stats(), sizes);
            self.watch.judge("slots", h, verdict);
            self.check_purged(h);
        }
    }
}
