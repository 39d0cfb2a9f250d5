//! What routers need beside heartbeats: the profiles of members, and the prompts that others have just
//! placed. Both are hints on direct streams, and a lost frame is not asked for.

use crate::door::Out;
use crate::machine::Gossip;
use crate::members::Member;
use protocol::id::NodeId;
use protocol::plan::{Announcement, Profile};
use protocol::time::{Span, Time};
use protocol::wire::gossip::Direct;

/// The wire version that brought both frames.
const SINCE: u16 = 6;
/// Announcements wait so long for each peer that got the last ones: 4,000 frames a second at most.
const PER_PEER: Span = Span(250_000);
/// Announcements in one frame, and their hashes together.
const PLACED_MAX: usize = 256;
const HASHES_MAX: usize = 16_384;
/// Heartbeats between two repetitions of the profile.
pub(crate) const PROFILE_EVERY: u64 = 20;

/// Own placements that peers have not been told of.
#[derive(Debug, Default)]
pub(crate) struct Unannounced {
    placed: Vec<Announcement>,
    not_before: Time,
}

impl Unannounced {
    pub(crate) fn due(&self) -> Option<Time> {
        (!self.placed.is_empty()).then_some(self.not_before)
    }
}

fn hashes(placed: &[Announcement]) -> usize {
    placed.iter().map(|it| it.hashes.len()).sum()
}

fn listens(member: &Member) -> bool {
    member.is_ready() && member.version >= Some(SINCE)
}

impl Gossip {
    pub(crate) fn placed_here(&mut self, mut announcement: Announcement) {
        let placed = &mut self.unannounced.placed;
        if placed.len() < PLACED_MAX {
            announcement.hashes.truncate(HASHES_MAX - hashes(placed));
            placed.push(announcement);
        }
    }

    /// Tells the site what was placed here, if that is due.
    pub(crate) fn announce(&mut self, now: Time, out: &mut Vec<Out>) {
        if self.unannounced.due().is_none_or(|due| now < due) {
            return;
        }
        let (placed, before) = (std::mem::take(&mut self.unannounced.placed), out.len());
        let peers = self.live_peers().filter(|node| self.members.get(node).is_some_and(listens));
        out.extend(peers.map(|to| Out::Direct { to, frame: Direct::Placed(placed.clone()) }));
        self.unannounced.not_before = now + PER_PEER * (out.len() - before) as u64;
    }

    pub(crate) fn hear_placed(
        &mut self,
        by: NodeId,
        placed: Vec<Announcement>,
        out: &mut Vec<Out>,
    ) {
        if placed.len() > PLACED_MAX || hashes(&placed) > HASHES_MAX {
            self.counters.improper += 1;
        } else {
            out.push(Out::Placed { by, placed });
        }
    }

    pub(crate) fn set_profile(&mut self, profile: Profile, out: &mut Vec<Out>) {
        if self.config.profile.as_ref() != Some(&profile) {
            self.config.profile = Some(profile);
            self.members.keys().for_each(|node| self.tell_profile(node, out));
        }
    }

    pub(crate) fn tell_profile(&self, to: &NodeId, out: &mut Vec<Out>) {
        if let Some(profile) = &self.config.profile
            && let Some(member) = self.members.get(to).filter(|it| listens(it))
        {
            let is_whole = !profile.standby.is_empty() && member.version > Some(SINCE);
            let frame = if is_whole { Direct::WholeProfile } else { Direct::Profile };
            out.push(Out::Direct { to: *to, frame: frame(Box::new(profile.clone())) });
        }
    }

    pub(crate) fn hear_profile(&mut self, from: &NodeId, profile: Profile, out: &mut Vec<Out>) {
        if !profile.fits() {
            self.counters.improper += 1;
        } else if let Some(member) = self.members.get_mut(from).filter(|it| it.profile != profile) {
            member.profile = profile;
            out.push(Out::Member(Box::new(member.view())));
        }
    }
}
