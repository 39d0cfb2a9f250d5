//! Remote members. Those without a link are *parked* in a map of their own, so that no periodic work visits them.

use crate::door::Out;
use crate::machine::Gossip;
use crate::members::{LIST_MAX, Member, Word, heartbeat_fits};
use crate::replica::Replica;
use protocol::event::{MemberState, MemberView, Peering};
use protocol::id::{Incarnation, NodeId};
use protocol::summary::{Changes, Description, Load};
use protocol::time::Time;
use protocol::wire::decode;
use protocol::wire::handshake::VERSION_6;
use std::collections::BTreeSet;

/// What summaries say of a member.
#[derive(Debug)]
pub(crate) struct Remote {
    pub(super) state: MemberState,
    /// Since when none has said that it lives.
    pub(super) missed: Option<Time>,
    /// An author in its own site lists it, and so looks for it if it is dead.
    pub(super) is_listed: bool,
    load: Option<Load>,
}

/// Of two findings about a member, the one with the lower number counts.
pub(super) fn precedence(state: MemberState) -> u8 {
    match state {
        MemberState::Draining => 0,
        MemberState::Alive => 1,
        MemberState::Left => 2,
        MemberState::Suspect => 3,
        MemberState::Dead => 4,
    }
}

/// Whether a description of this run is of use. It may be old, so it never replaces a later run.
fn takes(member: &Member, run: Incarnation) -> bool {
    let is_meshed = member.remote.is_none() && member.is_ready();
    !is_meshed && run >= member.incarnation
}

impl Remote {
    pub(crate) fn new(now: Time) -> Self {
        Self { state: MemberState::Suspect, missed: Some(now), is_listed: false, load: None }
    }

    pub(crate) fn is_live(&self) -> bool {
        self.state.is_live()
    }

    /// Adds this to what a link tells, if there is one.
    pub(crate) fn complete(&self, view: &mut MemberView, is_linked: bool) {
        view.peering = if is_linked { Peering::Link } else { Peering::None };
        if view.state != MemberState::Left && precedence(self.state) < precedence(view.state) {
            view.state = self.state;
        }
        let Some(load) = &self.load else { return };
        (view.owed_bytes, view.blocks) = (load.owed_bytes, load.blocks);
        for report in &mut view.engines {
            let newer = load.engines.iter().find(|(engine, _)| *engine == report.engine);
            report.load = newer.map_or(report.load, |(_, load)| *load);
        }
    }
}

impl Gossip {
    /// Any other member, parked or not.
    pub(crate) fn member(&self, node: &NodeId) -> Option<&Member> {
        self.members.get(node).or_else(|| self.parked.get(node))
    }

    pub(crate) fn member_mut(&mut self, node: &NodeId) -> Option<&mut Member> {
        self.members.get_mut(node).or_else(|| self.parked.get_mut(node))
    }

    pub(crate) fn tell_view(&self, node: &NodeId, out: &mut Vec<Out>) {
        out.extend(self.member(node).map(|it| Out::Member(Box::new(it.view()))));
    }

    pub(crate) fn all_members(&self) -> impl Iterator<Item = (&NodeId, &Member)> {
        self.parked.iter().chain(&self.members)
    }

    pub(crate) fn meshed(&self) -> impl Iterator<Item = (&NodeId, &Member)> {
        self.members.iter().filter(|(_, it)| it.remote.is_none())
    }

    pub(super) fn remote_members(&self) -> impl Iterator<Item = (&NodeId, &Member)> {
        self.all_members().filter(|(_, it)| it.remote.is_some())
    }

    pub(crate) fn is_remote(&self, node: &NodeId) -> bool {
        self.member(node).is_some_and(|it| it.remote.is_some())
    }

    pub(super) fn site_of(&self, node: &NodeId) -> Option<&str> {
        let own = (*node == self.node).then_some(&self.config.contact);
        Some(&own.or_else(|| Some(&self.member(node)?.contact))?.site)
    }

    /// Decides whether a member is remote, after news of its site or version. True if that has changed.
    pub(crate) fn classify(&mut self, now: Time, node: &NodeId) -> bool {
        let may_be = self.config.version > VERSION_6 && self.is_far(node);
        let keep = self.config.keep_others;
        let Some(member) = self.member_mut(node) else { return false };
        member.is_older = member.version.map_or(member.is_older, |it| it <= VERSION_6);
        let is_remote = may_be && !member.is_older;
        if is_remote == member.remote.is_some() {
            return false;
        }
        member.remote = is_remote.then(|| Remote::new(now));
        (member.line.dial_at, member.replica) = (now, Replica::new(keep));
        match is_remote && !member.line.up {
            true => self.park(node),
            false => self.unpark(node),
        }
        self.sites.reach.outdate();
        true
    }

    pub(crate) fn unpark(&mut self, node: &NodeId) {
        self.members.extend(self.parked.remove_entry(node));
    }

    fn park(&mut self, node: &NodeId) {
        let Some(member) = self.members.remove(node) else { return };
        self.parked.insert(*node, Member { state: MemberState::Dead, ..member });
    }

    /// One that has said goodbye on its link stays for a while, so that the own summary tells it.
    pub(super) fn park_unlinked(&mut self, now: Time) {
        let is_over = |it: &Member| match it.state {
            MemberState::Left => now.since(it.heard) >= self.config.forget_after,
            state => state == MemberState::Dead,
        };
        let over =
            self.members.iter().filter(|(_, it)| it.remote.is_some() && !it.line.up && is_over(it));
        for node in over.map(|(node, _)| *node).collect::<Vec<_>>() {
            self.park(&node);
        }
    }

    /// Takes a description from a summary.
    pub(super) fn learn_description(
        &mut self,
        now: Time,
        author: &NodeId,
        Description { cert, beat, profile, version }: Description,
        out: &mut Vec<Out>,
    ) {
        let node = cert.node;
        if beat.node != node || !heartbeat_fits(&beat) || !profile.fits() {
            self.counters.improper += 1;
            return;
        }
        if node == self.node {
            if beat.incarnation > self.own.incarnation() && beat.is_genuine() {
                self.echo(now, beat.incarnation, Some(&beat), out);
                self.look_for_twin(&beat.contact.site, out);
            }
            return;
        }
        self.learn_cert(now, cert, Default::default(), out);
        let Some(member) = self.member(&node).filter(|it| takes(it, beat.incarnation)) else {
            return;
        };
        let held = member.beat.as_ref().map(|it| (it.incarnation, it.beat));
        if held.is_none_or(|(run, number)| run != beat.incarnation || number < beat.beat) {
            if !beat.is_genuine() {
                self.counters.forged += 1;
                return;
            }
            self.settle_life(now, &node, beat.incarnation, Word::Signed, out);
            let Some(member) = self.member_mut(&node) else { return };
            (member.contact, member.beat) = (beat.contact.clone(), Some(Box::new(beat)));
        }
        let is_neighbour = self.site_of(author) == self.site_of(&node);
        let version = version.map(|it| it.min(self.config.version));
        let Some(member) = self.member_mut(&node) else { return };
        member.version = member.version.or(version);
        // An author that has had no greeting has no profile either.
        if is_neighbour && version.is_some() {
            member.profile = profile;
        }
        self.classify(now, &node);
        self.tell_view(&node, out);
    }

    /// Reads the descriptions again that were refused or displaced, because they are told only once. One can overtake
    /// the table that lists its member, and a twin's greeting replaces it. False if none is missing.
    pub(super) fn reread_descriptions(&mut self, now: Time, out: &mut Vec<Out>) -> bool {
        let is_missing = |node: &NodeId, run: Incarnation| match self.member(node) {
            None => *node != self.node && self.config.trust.allows(node),
            Some(it) => run > it.incarnation || run == it.incarnation && it.beat.is_none(),
        };
        let (mut found, mut lacks_any) = (Vec::new(), false);
        for (author, summary) in self.counting().filter(|(author, _)| **author != self.node) {
            let living = summary.states.iter().filter(|(_, (_, state))| state.is_live());
            let mut missing: BTreeSet<_> =
                living.filter(|(node, (run, _))| is_missing(node, *run)).map(|it| it.0).collect();
            lacks_any |= !missing.is_empty();
            if !missing.is_empty() && now >= self.sites.reread_at {
                let told =
                    summary.parts.iter().rev().filter_map(|it| decode::<Changes>(&it.body).ok());
                let newest =
                    told.flat_map(|it| it.members).filter(|it| missing.remove(&it.cert.node));
                found.extend(newest.map(|it| (*author, it)));
            }
        }
        if lacks_any && now >= self.sites.reread_at {
            self.sites.reread_at = now + self.link_interval();
        }
        for (author, description) in found {
            self.learn_description(now, &author, description, out);
        }
        lacks_any
    }

    /// Takes a load from a summary. An author speaks only for its own site.
    pub(super) fn learn_load(&mut self, author: &NodeId, load: Load, out: &mut Vec<Out>) {
        let listed = self.sites.summaries.get(author).and_then(|it| it.states.get(&load.node));
        let run = listed.map(|(incarnation, _)| *incarnation);
        if self.site_of(author) == self.site_of(&load.node)
            && load.engines.len() <= LIST_MAX
            && let Some(member) = self.member_mut(&load.node)
            && run == Some(member.incarnation)
            && let Some(remote) = &mut member.remote
            && remote.load.as_ref().is_none_or(|it| it.beat < load.beat)
        {
            remote.load = Some(load);
            out.push(Out::Load(Box::new(member.view())));
        }
    }
}
