//! Links: the few gossip connections between sites. All are direct, so a relay carries none.
//!
//! All gateways rank remote members alike, and keep the first two that they can dial as their hubs. They also dial
//! members of which no summary tells, and keep such a link until the hubs connect both ends.

use crate::door::Out;
use crate::machine::Gossip;
use crate::members::Member;
use protocol::id::NodeId;
use protocol::time::{Span, Time};

pub(super) const HUBS: usize = 2;
const LOOK_EVERY: Span = Span::millis(500);
/// Dials at each look: to members that are known to take them, and as many to others.
const DIALS: usize = 2;
/// Longest pause between dials to a member: one that is needed, one that is missing, and one that may be a better hub.
const PAUSE_NEEDED: Span = Span::secs(1);
const PAUSE_MISSING: Span = Span::secs(30);
const PAUSE_BETTER: Span = Span::secs(600);
/// Time for summaries to show whether a new link is needed.
const SETTLE: Span = Span::secs(2);
/// A member whose gateways have brought nothing for so long dials by itself, at this interval.
const BYPASS_AFTER: Span = Span::secs(10);

#[derive(Debug, Default)]
pub(super) struct Links {
    look_at: Time,
    bypass_at: Time,
}

/// The lowest is the best hub. Gateways have their sites' lowest ids, so a hub mostly is one.
fn rank(member: &Member) -> (bool, NodeId) {
    (!member.contact.is_public(), member.cert.node)
}

fn age(link: &Member, now: Time) -> Span {
    now.since(link.line.said_hello.unwrap_or(now))
}

impl Gossip {
    fn links(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|it| it.remote.is_some() && it.is_ready() && it.is_live())
    }

    /// The best first.
    pub(super) fn hubs(&self) -> Vec<NodeId> {
        let mut dialled: Vec<_> = self.links().filter(|it| it.line.is_dialled).map(rank).collect();
        dialled.sort_unstable();
        dialled.into_iter().take(HUBS).map(|(_, node)| node).collect()
    }

    /// Whether others may depend on a link of this node. One that it has just made, as for a join, may soon be closed.
    pub(super) fn is_bridge(&self, now: Time) -> bool {
        self.links().any(|it| !it.line.is_dialled || age(it, now) > SETTLE * 2)
    }

    pub(super) fn sweep_links(&mut self, now: Time, out: &mut Vec<Out>) {
        if now < self.sites.links.look_at {
            return;
        }
        self.sites.links.look_at = now + LOOK_EVERY;
        let is_cut_off = self.sites.reach.alone_since.is_some_and(|it| now > it + BYPASS_AFTER);
        if self.sites.gateway.is_active() || is_cut_off && now >= self.sites.links.bypass_at {
            self.sites.links.bypass_at = now + BYPASS_AFTER;
            self.dial_links(now, out);
        }
        self.close_spare_links(now, out);
    }

    fn dial_links(&mut self, now: Time, out: &mut Vec<Out>) {
        let worst = self.hubs().get(HUBS - 1).and_then(|hub| self.member(hub)).map(rank);
        let is_alone = self.sites.reach.alone_since.is_some();
        let hubs: Vec<_> = self.sites.summaries.values().flat_map(|it| &it.role.hubs).collect();
        let (mut likely, mut others) = (Vec::new(), Vec::new());
        for (node, member) in self.remote_members() {
            let (line, has_address) = (&member.line, !member.contact.cluster.is_empty());
            let is_due = !line.up && line.dial_at <= now && has_address;
            let Some(remote) = member.remote.as_ref().filter(|_| is_due) else { continue };
            let is_likely = member.was_dialled || hubs.contains(&node);
            let longest = match remote.state.is_live() {
                true if worst.is_some_and(|worst| worst < rank(member)) => continue,
                true if is_likely => PAUSE_MISSING,
                true => PAUSE_BETTER,
                false if remote.is_listed => continue,
                false if is_alone || is_likely && worst.is_none() => PAUSE_NEEDED,
                false => PAUSE_MISSING,
            };
            match is_likely {
                true => likely.push((line.dial_at.0, rank(member), longest)),
                false => others.push((line.dials.into(), rank(member), longest)),
            }
        }
        for mut due in [likely, others] {
            due.sort_unstable();
            for (_, (_, node), longest) in due.into_iter().take(DIALS) {
                let Some(Member { line, contact, .. }) = self.member_mut(&node) else { continue };
                line.dial_at = now + (PAUSE_NEEDED * 4u64.pow(line.dials.min(8))).min(longest);
                line.dials = line.dials.saturating_add(1);
                out.push(Out::Link { node, contact: contact.clone() });
            }
        }
    }

    /// Only connections that nobody closes count as a replacement, or two nodes could each rely on the other's.
    fn close_spare_links(&self, now: Time, out: &mut Vec<Out>) {
        let is_hub_of = |hub: &NodeId, of: &NodeId| {
            let role = self.sites.summaries.get(of).map(|it| &it.role);
            role.is_some_and(|it| it.is_gateway && it.hubs.contains(hub))
        };
        let stays = |a: &NodeId, b: &NodeId| {
            is_hub_of(a, b) || is_hub_of(b, a) || self.site_of(a) == self.site_of(b)
        };
        let mut findings = None;
        for link in self.links().filter(|it| it.line.is_dialled && age(it, now) > SETTLE) {
            let node = link.cert.node;
            if self.echo.is_none() && !stays(&self.node, &node) {
                let findings = findings.get_or_insert_with(|| self.follow(stays));
                let is_spare =
                    findings.get(&(node, link.incarnation)).is_some_and(|it| it.is_live());
                out.extend(is_spare.then_some(Out::Close(node)));
            }
        }
    }

    /// Twins find each other through a member that is connected to both.
    pub(super) fn look_for_twin(&self, site: &str, out: &mut Vec<Out>) {
        let there = self.parked.iter().filter(|(_, it)| it.contact.site == site).take(DIALS);
        out.extend(there.map(|(node, it)| Out::Link { node: *node, contact: it.contact.clone() }));
    }
}
