//! A site's gateways, and the summary that each writes.
//!
//! Both list every member, so one may die or lie. Loads and sketches are only hints, and each tells those of half
//! the members. Hubs and other nodes with a link write a summary too, because it tells whom they connect.

use super::spread::weight;
use crate::door::Out;
use crate::machine::Gossip;
use crate::members::Member;
use crate::own::SKETCH_MAX;
use protocol::event::{EngineReport, Heartbeat, MemberState};
use protocol::id::{Incarnation, NodeId};
use protocol::plan::Profile;
use protocol::sketch::{self, Entry};
use protocol::summary::{Changes, Description, Head, Load, Part, Role};
use protocol::tenant::Used;
use protocol::time::Time;
use protocol::trust::MemberCert;
use protocol::wire::gossip::Direct;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

const GATEWAYS: usize = 2;
/// Loads in one part, and in one part of each gateway together. Every node of the cluster handles each, so in a
/// larger cluster each is told less often.
const LOADS_PER_PART: usize = 4;
const LOADS_PER_ROUND: usize = 48;
/// Entries of all the sketches in one summary: 400 kB.
const ENTRIES_MAX: usize = 32_768;
/// A member repeats an unchanged sketch after so many heartbeats, because frames can be lost.
const REPEAT_AFTER: u32 = 60;
/// A whole summary replaces the parts when they have twice its size and so many bytes more.
const SLACK_BYTES: usize = 32 << 10;

/// What the own summary says now, apart from its role and states.
#[derive(Debug, Default)]
struct Told {
    members: BTreeMap<NodeId, Description>,
    loads: BTreeMap<NodeId, Load>,
    sketch: BTreeSet<Entry>,
    has_tenants: bool,
}

/// A node as a gateway, and as a member of one.
#[derive(Debug, Default)]
pub(crate) struct Gateway {
    /// The members that send their sketches here, and when each last did. A gateway sends its own to itself.
    members: BTreeMap<NodeId, (Time, Vec<Entry>)>,
    has_new_sketch: bool,
    /// What the site has used of the quotas, until it is told.
    pub(crate) tenants: Vec<Used>,
    told: Told,
    hints_at: Time,
    /// Who got the own sketch last, and how many heartbeats ago.
    sent: Option<((NodeId, Incarnation), u32)>,
    send_at: Time,
}

impl Gateway {
    pub(super) fn is_active(&self) -> bool {
        !self.members.is_empty()
    }

    pub(super) fn serves(&self, node: &NodeId) -> bool {
        self.members.contains_key(node)
    }

    /// `None` if it has not changed.
    pub(crate) fn hear_sketch(&mut self, now: Time, from: NodeId, sketch: Option<Vec<Entry>>) {
        let (heard, known) = self.members.entry(from).or_default();
        *heard = now;
        if let Some(sketch) = sketch.filter(|it| it.len() <= SKETCH_MAX && it != known) {
            (*known, self.has_new_sketch) = (sketch, true);
        }
    }

    fn sketch_changes(&mut self) -> sketch::Changes {
        if !std::mem::take(&mut self.has_new_sketch) {
            return sketch::Changes::default();
        }
        let each = ENTRIES_MAX / self.members.len().max(1);
        let new = self.members.values().flat_map(|(_, it)| it.iter().take(each)).copied().collect();
        let old = std::mem::replace(&mut self.told.sketch, new);
        sketch::Changes {
            added: self.told.sketch.difference(&old).copied().collect(),
            removed: old.difference(&self.told.sketch).copied().collect(),
        }
    }
}

/// Whether two heartbeats differ at most in what a [`Load`] tells.
fn describe_alike(a: &Heartbeat, b: &Heartbeat) -> bool {
    let alike = |(a, b): (&EngineReport, &EngineReport)| {
        let load = Default::default();
        EngineReport { load, ..a.clone() } == EngineReport { load, ..b.clone() }
    };
    (a.incarnation, &a.contact, a.engines.len()) == (b.incarnation, &b.contact, b.engines.len())
        && a.draining == b.draining
        && a.engines.iter().zip(&b.engines).all(alike)
}

/// How much a load needs telling: by its age, and by the change in requests.
fn urgency(told: Option<&Load>, new: &Load) -> u64 {
    let Some(told) = told else { return u64::MAX };
    let requests = |load: &Load| -> u64 {
        load.engines.iter().map(|(_, it)| u64::from(it.running) + u64::from(it.waiting)).sum()
    };
    let differs = Load { beat: told.beat, ..new.clone() } != *told;
    let change = u64::from(differs) + requests(new).abs_diff(requests(told));
    change.saturating_mul(new.beat.abs_diff(told.beat))
}

impl Gossip {
    /// By rendezvous hashing. A member that has not been heard yet counts, or each node would begin as a gateway.
    fn elect_gateways(&self) -> Vec<NodeId> {
        let may_be = |it: &Member| {
            let is_new = !it.ever_heard && it.state == MemberState::Suspect;
            let is_there = is_new || it.is_live() && !it.line.cut;
            is_there && !it.is_older && it.contact.site == self.config.contact.site
        };
        let others = self.members.iter().filter(|(_, it)| may_be(it)).map(|(node, _)| *node);
        // Ids are public keys, and so as good as hashes.
        let mut elected: Vec<NodeId> = others.take(GATEWAYS).chain([self.node]).collect();
        elected.sort_unstable();
        elected.truncate(GATEWAYS);
        elected
    }

    fn send_sketch(&mut self, now: Time, elected: &[NodeId], out: &mut Vec<Out>) {
        let NodeId([.., last]) = self.node;
        let other = elected.iter().cycle().nth(last.into());
        let to = *other.filter(|_| !elected.contains(&self.node)).unwrap_or(&self.node);
        let greeted = self.members.get(&to).and_then(|it| it.line.hello);
        let (run, gateway) = ((to, greeted.unwrap_or_default()), &mut self.sites.gateway);
        let is_new = self.own.take_sketch_change();
        let known = gateway.sent.filter(|(by, age)| *by == run && *age < REPEAT_AFTER && !is_new);
        gateway.sent = Some((run, known.map_or(0, |(_, age)| age + 1)));
        let sketch = known.is_none().then(|| self.own.sketch());
        if to == self.node {
            gateway.hear_sketch(now, to, sketch);
        } else if greeted.is_some() {
            out.push(Out::Direct { to, frame: Direct::Sketch(sketch) });
        }
    }

    pub(super) fn sweep_gateway(&mut self, now: Time, out: &mut Vec<Out>) {
        let elected = self.elect_gateways();
        if now >= self.sites.gateway.send_at {
            self.sites.gateway.send_at = now + self.config.heartbeat_every;
            self.send_sketch(now, &elected, out);
        }
        let gateway = &mut self.sites.gateway;
        let is_silent = |_: &_, (heard, _): &mut _| now.since(*heard) > self.config.dead_after;
        gateway.has_new_sketch |= gateway.members.extract_if(.., is_silent).count() > 0;
        gateway.tenants.retain(|_| elected.first() == Some(&self.node));
        if gateway.is_active() || self.is_bridge(now) || !self.sites.reach.restored.is_empty() {
            self.write_summary(now, out);
        } else if self.is_author(&self.node) {
            self.publish_part(true, &Changes::default(), out);
        }
    }

    /// Tells members and links at once, and hints once in an interval.
    fn write_summary(&mut self, now: Time, out: &mut Vec<Out>) {
        if self.last_beat.is_none() {
            self.publish_heartbeat(now, out);
        }
        let own = self.sites.summaries.get(&self.node).filter(|it| {
            !it.states.is_empty() && it.bytes < 2 * it.parts.first().map_or(0, weight) + SLACK_BYTES
        });
        let (is_whole, hubs) = (own.is_none(), self.hubs());
        let role = Role { is_gateway: self.sites.gateway.is_active(), hubs };
        let mut changes = Changes {
            role: Some(role).filter(|role| own.is_none_or(|it| it.role != *role)),
            states: self.state_changes(own.map_or(&BTreeMap::new(), |it| &it.states)),
            ..Changes::default()
        };
        if is_whole {
            (self.sites.gateway.told, self.sites.gateway.has_new_sketch) = (Told::default(), true);
        }
        changes.members = self.new_descriptions();
        // A last part without counts keeps a newcomer from taking old ones for new.
        let mut had_tenants = false;
        if is_whole || now >= self.sites.gateway.hints_at {
            self.sites.gateway.hints_at = now + self.link_interval();
            let gateways = self.sites.summaries.values().filter(|it| it.role.is_gateway).count();
            let share = (LOADS_PER_ROUND / gateways.max(1)).clamp(1, LOADS_PER_PART);
            changes.loads = self.new_loads(if is_whole { usize::MAX } else { share });
            let gateway = &mut self.sites.gateway;
            changes.sketch = gateway.sketch_changes();
            changes.tenants = std::mem::take(&mut gateway.tenants);
            had_tenants =
                std::mem::replace(&mut gateway.told.has_tenants, !changes.tenants.is_empty());
        }
        if had_tenants || changes != Changes::default() {
            self.publish_part(is_whole, &changes, out);
        }
    }

    fn publish_part(&mut self, is_whole: bool, changes: &Changes, out: &mut Vec<Out>) {
        let number = self.sites.summaries.get(&self.node).map_or(1, |it| it.head.number + 1);
        let head = Head { author: self.node, incarnation: self.own.incarnation(), number };
        let part = Part::new(&self.config.keypair, head, is_whole, changes);
        self.pass_on(self.node, std::slice::from_ref(&part), out);
        self.keep_part(part, changes);
    }

    /// The members that this node has heard itself, and how it finds them.
    pub(super) fn own_states(&self) -> impl Iterator<Item = (NodeId, (Incarnation, MemberState))> {
        let heard = self.members.iter().filter(|(_, it)| it.ever_heard);
        heard.map(|(node, it)| (*node, (it.incarnation, it.state)))
    }

    fn state_changes(
        &self,
        told: &BTreeMap<NodeId, (Incarnation, MemberState)>,
    ) -> Vec<(NodeId, Option<(Incarnation, MemberState)>)> {
        let own = (self.node, (self.own.incarnation(), self.own_state()));
        let states: BTreeMap<_, _> = self.own_states().chain([own]).collect();
        let gone = told.keys().filter(|node| !states.contains_key(node)).map(|node| (*node, None));
        let new = states.iter().filter(|(node, state)| told.get(node) != Some(state));
        gone.chain(new.map(|(node, state)| (*node, Some(*state)))).collect()
    }

    /// Linked members describe themselves.
    fn new_descriptions(&mut self) -> Vec<Description> {
        let told = &self.sites.gateway.told.members;
        let news = |cert: &MemberCert, beat: &Heartbeat, profile: &Profile, version| {
            let is_told = told.get(&cert.node).is_some_and(|it| {
                (&it.cert, &it.profile, it.version) == (cert, profile, version)
                    && describe_alike(&it.beat, beat)
            });
            (!is_told).then(|| {
                let (cert, beat, profile) = (cert.clone(), beat.clone(), profile.clone());
                Description { cert, beat, profile, version }
            })
        };
        let (config, profile) = (&self.config, self.config.profile.clone().unwrap_or_default());
        let own = self.last_beat.as_ref();
        let own = own.and_then(|beat| news(&config.cert, beat, &profile, Some(config.version)));
        let meshed = self.members.values().filter(|it| it.remote.is_none() && it.ever_heard);
        let restored = self.sites.reach.restored.iter().filter_map(|node| self.member(node));
        let others = meshed
            .chain(restored)
            .filter_map(|it| news(&it.cert, it.beat.as_ref()?, &it.profile, it.version));
        let all: Vec<_> = own.into_iter().chain(others).collect();
        let told = &mut self.sites.gateway.told;
        for description in &all {
            told.loads.remove(&description.cert.node);
            told.members.insert(description.cert.node, description.clone());
        }
        all
    }

    fn new_loads(&mut self, most: usize) -> Vec<Load> {
        let Gateway { members, told, .. } = &mut self.sites.gateway;
        told.loads.retain(|node, _| members.contains_key(node));
        let beats = self.members.values().flat_map(|it| &it.beat).chain(&self.last_beat);
        let served = beats.filter(|beat| members.contains_key(&beat.node));
        let mut loads: Vec<Load> = served.map(|beat| beat.as_ref().into()).collect();
        let urgency = |load: &Load| urgency(told.loads.get(&load.node), load);
        loads.retain(|load| urgency(load) > 0);
        loads.sort_by_cached_key(|load| Reverse(urgency(load)));
        loads.truncate(most);
        told.loads.extend(loads.iter().map(|load| (load.node, load.clone())));
        loads
    }
}
