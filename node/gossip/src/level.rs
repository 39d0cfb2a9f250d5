//! The site's level: the wire version that all its living members speak. It never falls.

use crate::door::Out;
use crate::machine::Gossip;
use crate::members::Member;
use protocol::event::MemberState;
use protocol::id::NodeId;
use protocol::time::Time;
use protocol::wire::gossip::Direct;
use protocol::wire::handshake::VERSION_MIN;

impl Gossip {
    /// The other members of this site, and those whose site is not known yet.
    fn neighbours(&self) -> impl Iterator<Item = &Member> {
        let site = &self.config.contact.site;
        self.members.values().filter(move |m| m.contact.site.is_empty() || m.contact.site == *site)
    }

    fn living_neighbours(&self) -> impl Iterator<Item = &Member> {
        self.neighbours().filter(|m| !matches!(m.state, MemberState::Dead | MemberState::Left))
    }

    /// Raises the level once all have spoken a newer version for long enough.
    pub(crate) fn sweep_level(&mut self, now: Time, out: &mut Vec<Out>) {
        let level = self.config.level;
        let least = self.living_neighbours().map(|member| member.version.unwrap_or(level)).min();
        // A node that is cut off cannot know what the others speak.
        let cut_off = || {
            self.neighbours().any(|member| {
                member.state == MemberState::Dead && !member.contact.cluster.is_empty()
            })
        };
        let least = least.unwrap_or_else(|| if cut_off() { level } else { self.config.version });
        if least <= level {
            self.agreed_since = None;
        } else if now.since(*self.agreed_since.get_or_insert(now)) >= self.config.level_after {
            self.raise_level(least, out);
        }
    }

    /// Adopts the level of a peer, unless a living member is known not to speak it.
    pub(crate) fn hear_level(&mut self, from: &NodeId, level: u16, out: &mut Vec<Out>) {
        if (self.config.level + 1..=self.config.version).contains(&level)
            && self.neighbours().any(|member| member.cert.node == *from)
            && self.living_neighbours().all(|member| member.version.is_none_or(|v| v >= level))
        {
            self.raise_level(level, out);
        }
    }

    fn raise_level(&mut self, level: u16, out: &mut Vec<Out>) {
        self.config.level = level;
        self.agreed_since = None;
        out.push(Out::Level(level));
        self.members.keys().for_each(|node| self.tell_level(node, out));
    }

    pub(crate) fn tell_level(&self, node: &NodeId, out: &mut Vec<Out>) {
        let level = self.config.level;
        let speaks = |member: &Member| member.is_ready() && member.version >= Some(level);
        if level > VERSION_MIN && self.members.get(node).is_some_and(speaks) {
            out.push(Out::Direct { to: *node, frame: Direct::Level(level) });
        }
    }
}
