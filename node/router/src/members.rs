//! The members that the router knows, and which of them a prompt is priced on.

#[cfg(test)]
mod tests;

use crate::loads::Node;
use crate::mix::fold;
use protocol::event::MemberState;
use protocol::id::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Members of each other site that are priced for their low load.
const PER_SITE: usize = 3;

/// Members by id. The map is copied on a write only while a reader holds it.
pub(crate) type Nodes = Arc<BTreeMap<NodeId, Arc<Node>>>;

/// Requests, then a random number of this router, so that entry nodes choose differently among equals.
type Rank = (u64, u64, NodeId);

#[derive(Default)]
pub(crate) struct Members {
    seed: u64,
    pub(crate) all: Nodes,
    pub(crate) mesh: Nodes,
    /// The remote members of each site, the least loaded first.
    sites: BTreeMap<String, BTreeSet<Rank>>,
}

impl Members {
    pub(crate) fn new(me: &NodeId) -> Self {
        Self { seed: fold(0, &me.0), ..Self::default() }
    }

    fn rank(&self, Node { view, .. }: &Node) -> Rank {
        let loads = view.engines.iter().map(|it| it.load);
        let requests = loads.map(|it| u64::from(it.running) + u64::from(it.waiting)).sum();
        let requests = if view.state == MemberState::Alive { requests } else { u64::MAX };
        (requests, fold(self.seed, &view.node.0), view.node)
    }

    pub(crate) fn insert(&mut self, node: Node) {
        let (id, node) = (node.view.node, Arc::new(node));
        if let Some(old) = Arc::make_mut(&mut self.all).insert(id, node.clone()) {
            self.unlist(&old);
        }
        if node.view.is_remote() {
            let rank = self.rank(&node);
            self.sites.entry(node.site().into()).or_default().insert(rank);
        } else {
            Arc::make_mut(&mut self.mesh).insert(id, node);
        }
    }

    pub(crate) fn remove(&mut self, id: &NodeId) {
        if let Some(old) = Arc::make_mut(&mut self.all).remove(id) {
            self.unlist(&old);
        }
    }

    fn unlist(&mut self, node: &Node) {
        let rank = self.rank(node);
        if !node.view.is_remote() {
            Arc::make_mut(&mut self.mesh).remove(&node.view.node);
        } else if let Some(site) = self.sites.get_mut(node.site())
            && site.remove(&rank)
            && site.is_empty()
        {
            self.sites.remove(node.site());
        }
    }

    /// The mesh, and the least loaded members of each other site that `fit`. Those that were passed over are included,
    /// so that a refusal can name their reasons.
    pub(crate) fn shortlist(&self, fits: impl Fn(&Node) -> bool) -> Nodes {
        let mut nodes = self.mesh.clone();
        for site in self.sites.values() {
            let mut found = 0;
            for node in site.iter().filter_map(|(.., id)| self.all.get(id)) {
                Arc::make_mut(&mut nodes).insert(node.view.node, node.clone());
                found += usize::from(fits(node));
                if found == PER_SITE {
                    break;
                }
            }
        }
        nodes
    }
}
