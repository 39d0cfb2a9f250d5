//! Members of release 833b202 in other sites, which know no summaries and so stay in the mesh. They get a heartbeat once
//! a second. Block events cross the link only once: in each other site one node, its relay, asks for them once a second
//! and passes them on.

use crate::door::Out;
use crate::machine::Gossip;
use crate::members::Member;
use protocol::event::{EventBatch, Heartbeat};
use protocol::id::NodeId;
use protocol::time::{Span, Time};
use protocol::wire::gossip::Direct;

/// Between two heartbeats to other sites, and two questions of a relay.
pub(crate) const FAR_EVERY: Span = Span::secs(1);
/// Bytes of batches in the answer to one such question: the events of about 200,000 new tokens.
pub(crate) const FAR_ANSWER_BYTES: usize = 256 << 10;
/// How long the others leave a gap to the relay, before they ask their own site.
pub(crate) const FAR_GRACE: Span = Span::secs(2);
/// Most members whose address is asked for in a second.
const ADDRESSES_ASKED: usize = 32;

impl Gossip {
    pub(crate) fn is_far(&self, node: &NodeId) -> bool {
        let site = &self.config.contact.site;
        self.member(node).is_some_and(|it| !it.contact.site.is_empty() && it.contact.site != *site)
    }

    /// Whether this node fetches an origin's events for its site: of the nodes that can, the one whose
    /// id is nearest to the origin's.
    pub(crate) fn relays(&self, origin: &NodeId) -> bool {
        let high =
            |node: &NodeId| u64::from_be_bytes(node.0.first_chunk().copied().unwrap_or_default());
        let distance = |node: &NodeId| high(node) ^ high(origin);
        let can = |node: &NodeId| self.members.get(node).is_some_and(|it| it.version > Some(5));
        self.is_far(origin)
            && self.members.get(origin).is_some_and(Member::is_ready)
            && self.live_peers().filter(can).all(|peer| distance(&peer) > distance(&self.node))
    }

    /// Passes on what came from another site.
    pub(crate) fn relay(&self, batches: &[EventBatch], out: &mut Vec<Out>) {
        let frame = || Direct::Batches(batches.to_vec());
        out.extend(self.live_peers().map(|to| Out::Direct { to, frame: frame() }));
    }

    pub(crate) fn beat_far(&mut self, now: Time, beat: &Heartbeat, out: &mut Vec<Out>) {
        // Heartbeats are never exactly on time.
        if now + Span(self.config.heartbeat_every.0 / 2) >= self.far_beat_at {
            self.far_beat_at = now + FAR_EVERY;
            let far = self.meshed().filter(|(node, it)| it.is_ready() && self.is_far(node));
            let frame = || Direct::Heard(Box::new(beat.clone()));
            out.extend(far.map(|(to, _)| Out::Direct { to: *to, frame: frame() }));
            self.ask_for_addresses(out);
        }
    }

    /// Addresses come with heartbeats, and a site's topic carries only its own. So for a member that is
    /// known only by its certificate, a random peer is asked to probe it and pass its heartbeat on.
    fn ask_for_addresses(&mut self, out: &mut Vec<Out>) {
        let those = |test: fn(&Member) -> bool| -> Vec<NodeId> {
            self.meshed().filter(|(_, it)| test(it)).map(|(node, _)| *node).collect()
        };
        let (mut unknown, peers) =
            (those(|it| it.contact.site.is_empty()), those(Member::is_ready));
        for _ in 0..unknown.len().min(ADDRESSES_ASKED) {
            let subject = unknown.swap_remove(self.random(unknown.len() as u64) as usize);
            if let Some(to) = peers.get(self.random(peers.len().max(1) as u64) as usize) {
                out.push(Out::Direct { to: *to, frame: Direct::ProbeFor { subject, nonce: 0 } });
            }
        }
    }
}
