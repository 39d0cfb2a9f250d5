//! Which members relay for which.
//!
//! Members of the mesh dial each other when they meet. So if one that this node has dialled never dials back, this node is behind
//! NAT or a firewall, and that one is not: it is a relay. Neighbours behind the same router dial back, and are none.
//! Everyone orders relays by the XOR of their ids with that of the node behind, and so asks first where its uplinks are.
//! For callers in other sites, every member also keeps uplinks to the hubs of its site, which gossip names.

use super::{Path, Paths, Via};
use crate::host::Host;
use protocol::id::NodeId;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

/// Uplinks within the mesh. With two, one relay may die.
const UPLINKS: usize = 2;
/// Time for a member to dial back.
const DIAL_BACK_WITHIN: Duration = Duration::from_millis(500);

/// Counts a QUIC connection from a peer until it is dropped.
pub(crate) struct Inbound<'a>(&'a Paths, NodeId);

impl Drop for Inbound<'_> {
    fn drop(&mut self) {
        self.0.with(&self.1, |path| path.inbound -= 1);
    }
}

/// A handshake on a pipe. Unless it passes, the relay is asked last from then on: one can join pipes and drop their bytes.
pub(crate) struct Trial<'a>(&'a Paths, NodeId, Option<NodeId>);

impl Trial<'_> {
    pub(crate) fn pass(mut self) {
        self.2 = None;
    }
}

impl Drop for Trial<'_> {
    fn drop(&mut self) {
        self.0.with(&self.1, |path| path.failed_relay = self.2.or(path.failed_relay));
    }
}

impl Path {
    /// A peer that has needed a hole has not shown that this node can be dialled.
    fn has_dialled(&self) -> bool {
        self.inbound > 0 && self.hole.is_none() || self.inbound_over_tcp
    }
}

impl Paths {
    pub(crate) fn inbound(&self, node: NodeId) -> Inbound<'_> {
        self.with(&node, |path| (path.inbound, path.inbound_over_tcp) = (path.inbound + 1, false));
        Inbound(self, node)
    }

    pub(crate) fn try_relay(&self, node: NodeId, relay: NodeId) -> Trial<'_> {
        Trial(self, node, Some(relay))
    }

    /// Idle TCP connections are closed, so these are not counted.
    pub(crate) fn inbound_over_tcp(&self, node: &NodeId) {
        self.with(node, |path| path.inbound_over_tcp = true);
    }

    /// The relay by which a peer was reached last, if any.
    pub(crate) fn relay(&self, node: &NodeId) -> Option<NodeId> {
        self.with(node, |path| path.via?.relay())
    }

    /// False for a peer that was last reached through a relay or a hole.
    pub(crate) fn takes_tcp(&self, node: &NodeId) -> bool {
        self.with(node, |path| !matches!(path.via, Some(Via::Relay(_) | Via::Hole)))
    }

    pub(crate) fn hole(&self, node: &NodeId) -> Option<SocketAddr> {
        self.with(node, |path| path.hole)
    }

    pub(crate) fn set_hole(&self, node: &NodeId, address: SocketAddr) {
        self.with(node, |path| path.hole = Some(address));
    }

    /// Whether a peer can be dialled at its own address, and knows pipes.
    pub(crate) fn is_dialable(&self, node: &NodeId) -> bool {
        let paths = self.paths.lock().unwrap_or_else(PoisonError::into_inner);
        paths.get(node).is_some_and(|path| !path.no_path && path.can_relay.is_some())
    }

    /// A peer's newest pipe goes another way. A direct path that was found meanwhile stays.
    pub(crate) fn moved(&self, node: &NodeId, via: Via) {
        self.with(node, |path| path.via = path.via.filter(|it| it.relay().is_none()).or(Some(via)));
    }

    /// The members of the mesh that can be dialled and `fit`, in the order of relays for `node`.
    fn relays(
        &self,
        node: &NodeId,
        host: &dyn Host,
        fit: impl Fn(&Path, Instant) -> bool,
    ) -> Vec<NodeId> {
        let paths = self.paths.lock().unwrap_or_else(PoisonError::into_inner);
        let usable = paths.iter().filter(|(relay, path)| {
            *relay != node && !path.no_path && path.can_relay.is_some_and(|since| fit(path, since))
        });
        let mut relays: Vec<NodeId> = usable.map(|(relay, _)| *relay).collect();
        drop(paths);
        relays.retain(|relay| {
            !host.is_remote(relay) && host.is_member(relay) && !host.addresses(relay).is_empty()
        });
        let number = |id: &NodeId| id.0.first_chunk().map_or(0, |it| u64::from_be_bytes(*it));
        relays.sort_unstable_by_key(|relay| number(relay) ^ number(node));
        relays
    }

    /// The hubs of a node's site, without it, `own` and those that have no path.
    fn hubs(&self, node: &NodeId, own: &NodeId, host: &dyn Host) -> Vec<NodeId> {
        let mut hubs = host.hubs(node);
        hubs.retain(|hub| hub != node && hub != own && !self.with(hub, |path| path.no_path));
        hubs
    }

    /// The members that this node, `own`, needs an uplink to.
    pub(crate) fn uplinks(&self, own: &NodeId, host: &dyn Host, now: Instant) -> BTreeSet<NodeId> {
        let is_behind = |path: &Path, since| !path.has_dialled() && now >= since + DIAL_BACK_WITHIN;
        let near = self.relays(own, host, is_behind);
        let mut hubs = self.hubs(own, own, host);
        hubs.retain(|hub| host.is_remote(hub) || near.contains(hub));
        near.into_iter().take(UPLINKS).chain(hubs).collect()
    }

    /// The members that may reach `node`, the likeliest first.
    pub(crate) fn relays_to(&self, node: &NodeId, own: &NodeId, host: &dyn Host) -> Vec<NodeId> {
        let mut near = self.relays(node, host, |path, _| !path.has_dialled());
        // If it reaches this node, it reaches those around.
        if self.with(node, |path| path.has_dialled()) {
            near.extend(self.relays(node, host, |path, _| path.has_dialled()));
        }
        // A hub may also reach a neighbour whose public address does not work from within.
        let mut relays = self.hubs(node, own, host);
        near.retain(|relay| !relays.contains(relay));
        relays.extend(near);
        let (last, failed) = (self.relay(node), self.with(node, |path| path.failed_relay));
        relays.sort_by_key(|relay| (Some(*relay) == failed, Some(*relay) != last));
        relays
    }
}
