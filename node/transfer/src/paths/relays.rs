//! Which members relay for which.
//!
//! Members dial each other when they meet. So if one that this node has dialled never dials back, this node is behind
//! NAT or a firewall, and that one is not: it is a relay. Neighbours behind the same router dial back, and are none.
//! Everyone orders relays by the XOR of their ids with that of the node behind, and so asks first where its uplinks are.

use super::{Path, Paths, Via};
use protocol::id::NodeId;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

/// Time for a member to dial back.
const DIAL_BACK_WITHIN: Duration = Duration::from_millis(500);

/// Counts a QUIC connection from a peer until it is dropped.
pub(crate) struct Inbound<'a>(&'a Paths, NodeId);

impl Drop for Inbound<'_> {
    fn drop(&mut self) {
        self.0.with(&self.1, |path| path.inbound -= 1);
    }
}

impl Path {
    fn has_dialled(&self) -> bool {
        self.inbound > 0 || self.inbound_over_tcp
    }
}

impl Paths {
    pub(crate) fn inbound(&self, node: NodeId) -> Inbound<'_> {
        self.with(&node, |path| (path.inbound, path.inbound_over_tcp) = (path.inbound + 1, false));
        Inbound(self, node)
    }

    /// Idle TCP connections are closed, so these are not counted.
    pub(crate) fn inbound_over_tcp(&self, node: &NodeId) {
        self.with(node, |path| path.inbound_over_tcp = true);
    }

    /// The relay by which a peer was reached last, if any.
    pub(crate) fn relay(&self, node: &NodeId) -> Option<NodeId> {
        self.with(node, |path| path.via?.relay())
    }

    /// A peer's newest pipe goes another way.
    pub(crate) fn moved(&self, node: &NodeId, via: Via) {
        self.with(node, |path| path.via = Some(via));
    }

    /// The peers that can be dialled and `fit`, in the order of relays for `node`.
    fn relays(&self, node: &NodeId, fit: impl Fn(&Path, Instant) -> bool) -> Vec<NodeId> {
        let paths = self.paths.lock().unwrap_or_else(PoisonError::into_inner);
        let usable = paths.iter().filter(|(relay, path)| {
            *relay != node && !path.no_path && path.can_relay.is_some_and(|since| fit(path, since))
        });
        let mut relays: Vec<NodeId> = usable.map(|(relay, _)| *relay).collect();
        let number = |id: &NodeId| id.0.first_chunk().map_or(0, |it| u64::from_be_bytes(*it));
        relays.sort_unstable_by_key(|relay| number(relay) ^ number(node));
        relays
    }

    /// The members that this node, `own`, needs an uplink to, the best first.
    pub(crate) fn uplinks(&self, own: &NodeId, now: Instant) -> Vec<NodeId> {
        self.relays(own, |path, since| !path.has_dialled() && now >= since + DIAL_BACK_WITHIN)
    }

    /// The members that may have an uplink of `node`, the likeliest first.
    pub(crate) fn relays_to(&self, node: &NodeId) -> Vec<NodeId> {
        let mut relays = self.relays(node, |path, _| !path.has_dialled());
        // It reaches this node, and so those around this node.
        if self.with(node, |path| path.has_dialled()) {
            relays.extend(self.relays(node, |path, _| path.has_dialled()));
        }
        let last = self.relay(node);
        relays.sort_by_key(|relay| Some(*relay) != last);
        relays
    }
}
