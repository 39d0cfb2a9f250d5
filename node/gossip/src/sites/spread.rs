//! How summaries reach every node. New parts are passed on at once. Authors also send a digest of all summaries to
//! their peers, which is the sign of life on a link; a peer with another digest tells its heads and gets what it lacks.

use super::links::HUBS;
use super::older::FAR_ANSWER_BYTES;
use crate::config::{FRAME_BYTES, MEMBERS_MAX};
use crate::door::Out;
use crate::machine::Gossip;
use crate::members::Member;
use protocol::event::MemberState;
use protocol::id::{Incarnation, NodeId};
use protocol::sketch;
use protocol::summary::{Changes, Head, Part, Role};
use protocol::time::Time;
use protocol::wire::gossip::Direct;
use std::collections::BTreeMap;

/// Bytes of one author's parts. An honest one replaces them by a whole summary long before.
const SUMMARY_BYTES_MAX: usize = 24 << 20;

/// One author's summary.
#[derive(Debug)]
pub(super) struct Summary {
    pub(super) head: Head,
    /// The last whole one and those after it, for peers that lack them.
    pub(super) parts: Vec<Part>,
    pub(super) bytes: usize,
    pub(super) role: Role,
    /// Empty if the author has given up its role.
    pub(super) states: BTreeMap<NodeId, (Incarnation, MemberState)>,
    /// Since when no chain of connections leads to the author.
    pub(super) unreached: Option<Time>,
    /// Its author says that it is in another site.
    pub(super) is_far: bool,
}

pub(super) fn weight(part: &Part) -> usize {
    size_of::<Part>() + part.body.len()
}

impl Summary {
    fn new(head: Head) -> Self {
        let (parts, bytes, role, states, unreached, is_far) = Default::default();
        Self { head, parts, bytes, role, states, unreached, is_far }
    }

    pub(super) fn hears(&self, node: &NodeId) -> bool {
        self.states.get(node).is_some_and(|(_, state)| state.is_live())
    }

    fn takes(&self, part: &Part) -> bool {
        let (ours, theirs) = (self.head, part.head);
        match (part.is_whole, ours.incarnation == theirs.incarnation) {
            (true, true) => theirs.number > ours.number,
            // An earlier run that lives comes from a restored folder, and has to be told.
            (true, false) => theirs.incarnation > ours.incarnation || self.unreached.is_some(),
            (false, is_same_run) => {
                is_same_run
                    && ours.number.checked_add(1) == Some(theirs.number)
                    && self.bytes + weight(part) <= SUMMARY_BYTES_MAX
            }
        }
    }
}

impl Gossip {
    /// Takes parts from a peer.
    pub(crate) fn hear_parts(
        &mut self,
        now: Time,
        from: NodeId,
        parts: Vec<Part>,
        out: &mut Vec<Out>,
    ) {
        let (mut news, mut tenants) = (Vec::new(), BTreeMap::new());
        for part in parts {
            let author = part.head.author;
            let known = self.sites.summaries.get(&author);
            if author == self.node || !known.map_or(part.is_whole, |it| it.takes(&part)) {
                self.counters.duplicates += 1;
                continue;
            }
            let Some(mut changes) = part.open() else {
                self.counters.forged += 1;
                continue;
            };
            if let Some(own) = changes.members.iter().find(|it| it.cert.node == author) {
                self.learn_description(now, &author, own.clone(), out);
            }
            if self.member(&author).is_none() {
                self.counters.strangers += 1;
                continue;
            }
            // Counts are relative to their time, so only the newest part's are right.
            tenants.insert(author, std::mem::take(&mut changes.tenants));
            self.keep_part(part.clone(), &changes);
            self.learn_changes(now, &part, changes, out);
            news.push(part);
        }
        tenants.retain(|author, used| self.is_remote(author) && !used.is_empty());
        for (author, used) in tenants {
            out.extend(self.site_of(&author).map(|it| Out::Tenants { site: it.into(), used }));
        }
        self.pass_on(from, &news, out);
    }

    pub(super) fn keep_part(&mut self, part: Part, changes: &Changes) {
        let (head, Changes { role, states, members, .. }) = (part.head, changes);
        let summary = self.sites.summaries.entry(head.author).or_insert_with(|| Summary::new(head));
        if part.is_whole {
            let own = members.iter().find(|it| it.cert.node == head.author);
            let is_far = own.is_some_and(|it| it.beat.contact.site != self.config.contact.site);
            *summary = Summary { is_far, ..Summary::new(head) };
        }
        if let Some(role) = role.as_ref().filter(|it| it.hubs.len() <= HUBS) {
            summary.role = role.clone();
        }
        for (node, state) in states {
            summary.states.remove(node);
            let has_room = summary.states.len() <= MEMBERS_MAX;
            summary.states.extend(state.filter(|_| has_room).map(|it| (*node, it)));
        }
        if part.is_whole || role.is_some() || !states.is_empty() {
            self.sites.reach.outdate();
        }
        (summary.head, summary.bytes) = (head, summary.bytes + weight(&part));
        summary.parts.push(part);
    }

    fn learn_changes(&mut self, now: Time, part: &Part, changes: Changes, out: &mut Vec<Out>) {
        let (author, Changes { members, mut loads, mut sketch, .. }) = (part.head.author, changes);
        for description in members {
            self.learn_description(now, &author, description, out);
        }
        if !self.sites.summaries.get(&author).is_some_and(|it| it.is_far) {
            (loads, sketch) = Default::default();
        }
        for load in loads {
            self.learn_load(&author, load, out);
        }
        if part.is_whole || sketch != sketch::Changes::default() {
            out.push(Out::Sketch { author, is_whole: part.is_whole, changes: sketch });
        }
    }

    pub(crate) fn drop_summary(&mut self, author: NodeId, out: &mut Vec<Out>) {
        if self.sites.summaries.remove(&author).is_some() {
            out.push(Out::Sketch { author, is_whole: true, changes: Default::default() });
        }
        self.sites.reach.outdate();
    }

    /// The connected members that know summaries.
    fn summary_peers(&self) -> impl Iterator<Item = (&NodeId, &Member)> {
        self.members.iter().filter(|(_, it)| it.is_ready() && !it.is_older)
    }

    pub(super) fn is_author(&self, node: &NodeId) -> bool {
        self.sites.summaries.get(node).is_some_and(|it| !it.states.is_empty())
    }

    /// To this gateway's members, and to the linked members and authors that the sender is not connected to.
    pub(super) fn pass_on(&self, from: NodeId, parts: &[Part], out: &mut Vec<Out>) {
        if from != self.node && !self.is_author(&self.node) {
            return;
        }
        let sender = self.sites.summaries.get(&from).filter(|_| from != self.node);
        let lacks = |(node, member): &(&NodeId, &Member)| {
            let is_next = member.remote.is_some() || self.is_author(node);
            self.sites.gateway.serves(node) || is_next && !sender.is_some_and(|it| it.hears(node))
        };
        for (to, _) in self.summary_peers().filter(lacks).filter(|(to, _)| **to != from) {
            let parts: Vec<_> = parts.iter().filter(|it| it.head.author != *to).cloned().collect();
            if !parts.is_empty() {
                out.push(Out::Direct { to: *to, frame: Direct::Summaries(parts) });
            }
        }
    }

    /// Of the summaries that count. Nodes drop the others at different times.
    fn summaries_digest(&self) -> u64 {
        let counting = self.sites.summaries.values().filter(|it| it.unreached.is_none());
        protocol::summary::digest(&counting.map(|it| it.head).collect::<Vec<_>>())
    }

    /// Brings a new peer up to date at the next sweep.
    pub(crate) fn hurry_digests(&mut self) {
        self.sites.digest_at = Time::ZERO;
    }

    pub(super) fn sweep_digests(&mut self, now: Time, out: &mut Vec<Out>) {
        if now < self.sites.digest_at {
            return;
        }
        self.sites.digest_at = now + self.link_interval();
        let frame = Direct::SummariesDigest(self.summaries_digest());
        let is_author = self.is_author(&self.node);
        for (to, member) in &mut self.members {
            if member.is_ready() && !member.is_older && (is_author || member.remote.is_some()) {
                member.line.may_ask = true;
                out.push(Out::Direct { to: *to, frame: frame.clone() });
            }
        }
    }

    pub(crate) fn hear_digest(&self, from: NodeId, digest: u64, out: &mut Vec<Out>) {
        if digest != self.summaries_digest() {
            let heads = self.sites.summaries.values().map(|it| it.head).collect();
            out.push(Out::Direct { to: from, frame: Direct::Heads(heads) });
        }
    }

    /// Answers once for each digest. The next digest waits behind the answer, so a slow link is not flooded.
    pub(crate) fn hear_heads(&mut self, from: NodeId, heads: &[Head], out: &mut Vec<Out>) {
        if !self.members.get_mut(&from).is_some_and(|it| std::mem::take(&mut it.line.may_ask)) {
            return;
        }
        // From a random one on, so that one that the peer refuses does not hold up the others.
        let first = self.random(self.sites.summaries.len() as u64) as usize;
        let all = self.sites.summaries.values();
        let all = all.clone().skip(first).chain(all.take(first));
        let lacking = all.filter(|it| it.head.author != from).flat_map(|summary| {
            let ours = summary.head;
            let is_same =
                |it: &&Head| (it.author, it.incarnation) == (ours.author, ours.incarnation);
            let last = heads.iter().take(MEMBERS_MAX + 1).find(is_same).map(|it| it.number);
            let is_wanted = last.is_some() || summary.unreached.is_none();
            summary.parts.iter().filter(move |it| is_wanted && Some(it.head.number) > last)
        });
        let mut room = if self.is_far(&from) { FAR_ANSWER_BYTES } else { FRAME_BYTES };
        let fits = |part: &&Part| {
            let had_room = room > 0;
            room = room.saturating_sub(weight(part));
            had_room
        };
        let parts: Vec<_> = lacking.take_while(fits).cloned().collect();
        if !parts.is_empty() {
            out.push(Out::Direct { to: from, frame: Direct::Summaries(parts) });
        }
    }
}
