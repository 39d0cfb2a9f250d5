//! Which summaries count, and what follows from them: the states of remote members, and each site's relays.

use super::remote::precedence;
use super::spread::Summary;
use crate::door::Out;
use crate::machine::Gossip;
use crate::members::begin_life;
use protocol::event::MemberState;
use protocol::id::{Incarnation, NodeId};
use protocol::time::Time;
use std::collections::{BTreeMap, BTreeSet};

/// Relays of one site: its two hubs, and one more while its gateways disagree.
const RELAYS_MAX: usize = 3;

/// How the sites are connected.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Topology {
    /// Of all sites that are heard.
    pub gateways: BTreeSet<NodeId>,
    /// For each site, the hubs to which its members keep uplinks.
    pub relays: BTreeMap<String, Vec<NodeId>>,
    /// Gateways, each with a member of its site that it calls dead although others hear it.
    pub contradicted: BTreeMap<NodeId, NodeId>,
}

impl Topology {
    /// The relays of a site.
    pub fn relays_of(&self, site: &str) -> &[NodeId] {
        self.relays.get(site).map_or(&[], Vec::as_slice)
    }
}

/// The best that is said of each run of a member.
type Findings = BTreeMap<(NodeId, Incarnation), MemberState>;

/// The last judgement.
#[derive(Debug, Default)]
pub(crate) struct Reach {
    /// How this node itself found the authors and the linked members then.
    roots: Vec<(NodeId, (Incarnation, MemberState))>,
    /// When time alone may change it.
    until: Time,
    topology: Topology,
    /// Since when no remote member lives.
    pub(super) alone_since: Option<Time>,
    /// Dead members of which an earlier run is said to live. The own summary shows them the later one.
    pub(super) restored: Vec<NodeId>,
}

impl Reach {
    pub(crate) fn outdate(&mut self) {
        self.until = Time::ZERO;
    }
}

fn finding(findings: &Findings, summary: &Summary) -> MemberState {
    let found = findings.get(&(summary.head.author, summary.head.incarnation));
    found.copied().filter(|_| !summary.states.is_empty()).unwrap_or(MemberState::Dead)
}

impl Gossip {
    /// Follows the connections that `count`, from this node on. Who lies behind a suspect is at best suspect.
    pub(super) fn follow(&self, count: impl Fn(&NodeId, &NodeId) -> bool) -> Findings {
        let mut findings =
            Findings::from([((self.node, self.own.incarnation()), self.own_state())]);
        let mut open: Vec<_> = self.own_states().filter(|(to, _)| count(&self.node, to)).collect();
        while let Some((node, (incarnation, state))) = open.pop() {
            let known = findings.get(&(node, incarnation));
            if node == self.node || known.is_some_and(|it| precedence(*it) <= precedence(state)) {
                continue;
            }
            findings.insert((node, incarnation), state);
            let summary = self.sites.summaries.get(&node).filter(|it| {
                it.head.incarnation == incarnation
                    && (state.is_live() || state == MemberState::Suspect)
            });
            let next = summary.iter().flat_map(|it| &it.states).filter(|(to, _)| count(&node, to));
            open.extend(next.map(|(to, (run, said))| {
                (*to, (*run, if said.is_live() && !state.is_live() { state } else { *said }))
            }));
        }
        findings
    }

    pub(super) fn sweep_reach(&mut self, now: Time, out: &mut Vec<Out>) {
        let is_root = |node: &NodeId| self.is_author(node) || self.is_remote(node);
        let roots: Vec<_> = self.own_states().filter(|(node, _)| is_root(node)).collect();
        if now < self.sites.reach.until && roots == self.sites.reach.roots {
            return;
        }
        (self.sites.reach.roots, self.sites.reach.until) = (roots, now + self.config.forget_after);
        let findings = self.follow(|_, _| true);
        let mut expired = Vec::new();
        for (author, summary) in &mut self.sites.summaries {
            let counts = finding(&findings, summary).is_live();
            summary.unreached = summary.unreached.or(Some(now)).filter(|_| !counts);
            let is_old = |since| now.since(since) >= self.config.forget_after;
            if *author != self.node && summary.unreached.is_some_and(is_old) {
                expired.push(*author);
            }
        }
        expired.into_iter().for_each(|author| self.drop_summary(author, out));
        let is_unsettled =
            self.reread_descriptions(now, out) | self.find_restored(now, &findings, out);
        self.set_topology(self.topology(&findings), out);
        self.judge_remote(now, &findings, out);
        if is_unsettled {
            self.sites.reach.until = self.sites.reach.until.min(now + self.link_interval());
        }
    }

    pub(super) fn set_topology(&mut self, topology: Topology, out: &mut Vec<Out>) {
        if topology != self.sites.reach.topology {
            self.sites.reach.topology = topology.clone();
            out.push(Out::Topology(Box::new(topology)));
        }
    }

    /// What the summaries that count say of their authors' own sites: author, member and finding.
    fn listings(&self) -> impl Iterator<Item = (NodeId, NodeId, (Incarnation, MemberState))> {
        self.counting().flat_map(move |(author, summary)| {
            let site = self.site_of(author);
            let own = summary.states.iter().filter(move |(node, _)| self.site_of(node) == site);
            own.map(|(node, state)| (*author, *node, *state))
        })
    }

    pub(super) fn counting(&self) -> impl Iterator<Item = (&NodeId, &Summary)> {
        self.sites.summaries.iter().filter(|(_, it)| it.unreached.is_none())
    }

    /// Finds the dead members of which an earlier run is said to live, after a restore or a twin. False if no earlier
    /// run lives.
    fn find_restored(&mut self, now: Time, findings: &Findings, out: &mut Vec<Out>) -> bool {
        let (restored, mut is_any) = (&mut self.sites.reach.restored, false);
        restored.clear();
        for ((node, run), _) in findings.iter().filter(|(_, state)| state.is_live()) {
            let member = self.members.get_mut(node).or_else(|| self.parked.get_mut(node));
            let Some(member) = member.filter(|it| *run < it.incarnation) else { continue };
            let is_over = |since| now.since(since) >= self.config.dead_after;
            let is_gone = match &member.remote {
                Some(remote) => remote.missed.is_some_and(is_over),
                None => matches!(member.state, MemberState::Dead | MemberState::Left),
            };
            is_any = true;
            match member.beat {
                _ if !is_gone => {}
                Some(_) => restored.push(*node),
                // Nothing signed can be shown to the earlier run, so the later one gives way.
                None => begin_life(member, Incarnation::default(), self.config.keep_others, out),
            }
        }
        is_any
    }

    fn judge_remote(&mut self, now: Time, findings: &Findings, out: &mut Vec<Out>) {
        let listed: BTreeSet<NodeId> = self.listings().map(|(_, node, _)| node).collect();
        let (reach, config, mut is_alone) = (&mut self.sites.reach, &self.config, true);
        for (node, member) in self.parked.iter_mut().chain(&mut self.members) {
            let Some(remote) = &mut member.remote else { continue };
            let found = findings.get(&(*node, member.incarnation)).copied();
            let lives = found.is_some_and(MemberState::is_live);
            remote.is_listed = listed.contains(node);
            remote.missed = remote.missed.or(Some(now)).filter(|_| !lives);
            let mut is_missed_for = |span| {
                let end = remote.missed.map(|since| since + span);
                reach.until = end.filter(|end| now < *end).unwrap_or(reach.until).min(reach.until);
                end.is_some_and(|end| end <= now)
            };
            let state = match (found, remote.state) {
                (Some(found), _) if lives => found,
                (_, MemberState::Left) => MemberState::Left,
                (Some(found), _) => found,
                (None, was) if was == MemberState::Dead || is_missed_for(config.dead_after) => {
                    MemberState::Dead
                }
                (None, _) => MemberState::Suspect,
            };
            let is_forgotten = is_missed_for(config.forget_after);
            if std::mem::replace(&mut remote.state, state) != state {
                out.push(Out::Member(Box::new(member.view())));
            }
            if !std::mem::replace(&mut member.forgotten, is_forgotten) && is_forgotten {
                out.push(Out::Forget { node: *node, incarnation: member.incarnation });
            }
            is_alone &= !lives;
        }
        reach.alone_since = reach.alone_since.or(Some(now)).filter(|_| is_alone);
    }

    fn topology(&self, findings: &Findings) -> Topology {
        let mut topology = Topology::default();
        for (author, summary) in self.counting() {
            topology.gateways.extend(summary.role.is_gateway.then_some(author));
            let confirms =
                |hub: &&NodeId| self.sites.summaries.get(hub).is_some_and(|it| it.hears(author));
            for hub in summary.role.hubs.iter().filter(confirms) {
                // A hub may be the only member of its own site that others can dial.
                for site in [author, hub].into_iter().filter_map(|node| self.site_of(node)) {
                    topology.relays.entry(site.into()).or_default().push(*hub);
                }
            }
        }
        for relays in topology.relays.values_mut() {
            relays.sort_unstable();
            relays.dedup();
            relays.truncate(RELAYS_MAX);
        }
        for (author, node, (run, state)) in self.listings() {
            let lives = || findings.get(&(node, run)).is_some_and(|it| it.is_live());
            if state == MemberState::Dead && lives() {
                topology.contradicted.insert(author, node);
            }
        }
        topology
    }
}
