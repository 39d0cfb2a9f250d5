//! Two levels. The mesh and the exact index stay within a site. Members of other sites are *remote*: they are known from
//! the signed summaries of their gateways, which cross a few links between the sites. So a node's idle traffic does not
//! depend on how many there are. A cluster without remote members has none of this.

mod gateway;
mod links;
pub(crate) mod older;
mod reach;
mod remote;
mod spread;

pub use reach::Topology;
pub(crate) use remote::Remote;

use crate::door::Out;
use crate::machine::Gossip;
use protocol::id::NodeId;
use protocol::time::{Span, Time};
use std::collections::BTreeMap;

/// A node's part in the upper level.
#[derive(Debug, Default)]
pub(crate) struct Sites {
    pub(crate) gateway: gateway::Gateway,
    pub(crate) reach: reach::Reach,
    links: links::Links,
    /// By author, this node included.
    summaries: BTreeMap<NodeId, spread::Summary>,
    digest_at: Time,
    reread_at: Time,
}

impl Gossip {
    /// Between two signs of life on a link, and between two parts with hints.
    fn link_interval(&self) -> Span {
        self.config.heartbeat_every * 2
    }

    pub(crate) fn sweep_sites(&mut self, now: Time, out: &mut Vec<Out>) {
        if self.remote_members().next().is_none()
            && !self.sites.summaries.values().any(|it| it.is_far)
        {
            return self.set_topology(Topology::default(), out);
        }
        self.park_unlinked(now);
        self.sweep_gateway(now, out);
        self.sweep_reach(now, out);
        self.sweep_links(now, out);
        self.sweep_digests(now, out);
    }
}
