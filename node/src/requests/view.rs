//! The cluster as the frontend sees it.

use crate::clock::Clock;
use crate::node::Node;
use frontend::{Cluster, Kept, RecordName, Served, ServedModel, Unkept, Want};
use futures::TryFutureExt;
use futures::future::BoxFuture;
use protocol::hash::{ClientSalt, PrefixHash, RoutingKey};
use protocol::id::{NodeId, TenantId};
use protocol::kv::{Done, Order};
use protocol::prompt::{Prompt, Refusal};
use protocol::state::{RecordKey, RecordKind, StateError};
use protocol::time::Span;
use std::sync::Arc;

/// One node's view of the cluster.
pub(crate) struct View(pub(crate) Arc<Node>);

impl Cluster for View {
    fn models(&self) -> Arc<[ServedModel]> {
        self.0.catalog.models()
    }

    fn awaits(&self, model: Option<&str>) -> bool {
        self.0.catalog.awaits(model)
    }

    fn readiness(&self) -> Result<(), String> {
        self.0.readiness()
    }

    fn isolation(&self) -> Option<String> {
        // Without addresses: `/health` needs no key.
        let text = "this node reaches no other member; `dynamo-node status` says why";
        self.0.reach().alone.then(|| text.into())
    }

    fn routing_key(
        &self,
        served: &ServedModel,
        tenant: &TenantId,
        salt: Option<&ClientSalt>,
    ) -> Option<RoutingKey> {
        self.0.routing_key(served, tenant, salt)
    }

    fn serve(&self, prompt: Prompt, want: Want) -> BoxFuture<'static, Result<Served, Refusal>> {
        Box::pin(crate::requests::entry::serve(self.0.clone(), prompt, want))
    }

    fn order(&self, to: Option<NodeId>, order: Order) -> BoxFuture<'static, Done> {
        let node = self.0.clone();
        Box::pin(async move {
            let answers = match to {
                Some(member) => vec![(member, node.order(member, order).await)],
                None => node.order_all(&order).await,
            };
            let all = answers.into_iter().filter_map(|(_, done)| done.ok());
            all.fold(Done::default(), |sum, it| Done {
                blocks: sum.blocks + it.blocks,
                refused: sum.refused + it.refused,
                ..sum
            })
        })
    }

    fn holders(&self, prefix: &[PrefixHash]) -> Vec<(NodeId, PrefixHash)> {
        let wiring::request::Context { index, loads, .. } = &*self.0.requests;
        let mut runs = index.held(prefix, u32::MAX, loads.forms());
        // A node's longest run comes last.
        runs.sort_by_key(|run| run.tokens);
        let last = |tokens: u32| prefix[tokens as usize / protocol::hash::GRANULE - 1];
        let longest = runs.iter().map(|run| (run.lane.node, last(run.tokens)));
        longest.collect::<std::collections::BTreeMap<_, _>>().into_iter().collect()
    }

    fn sealing_secret(&self, tenant: &TenantId) -> [u8; 32] {
        self.0.tenant_secret(tenant)
    }

    fn keep(
        &self,
        name: RecordName,
        value: Vec<u8>,
        ttl: Span,
    ) -> BoxFuture<'static, Result<Kept, Unkept>> {
        let state = self.0.state.clone();
        Box::pin(async move {
            match state.put(RecordKind::Response, key(name), value, ttl).await.map_err(unkept)? {
                protocol::state::Kept::Safe => Ok(Kept::Safe),
                protocol::state::Kept::Degraded { .. } => Ok(Kept::Degraded),
            }
        })
    }

    fn recall(&self, name: RecordName) -> BoxFuture<'static, Result<Option<Vec<u8>>, Unkept>> {
        let state = self.0.state.clone();
        let get = async move { state.get(RecordKind::Response, key(name)).await };
        Box::pin(get.map_err(unkept))
    }

    fn forget(&self, name: RecordName) -> BoxFuture<'static, Result<bool, Unkept>> {
        let state = self.0.state.clone();
        let delete = async move { state.delete(RecordKind::Response, key(name)).await };
        Box::pin(delete.map_err(unkept))
    }

    fn entry_node(&self) -> String {
        self.0.id.to_string()
    }

    fn now_unix(&self) -> u64 {
        Clock::unix().0
    }

    fn fresh_id(&self) -> u128 {
        common::entropy::<16>().map_or(0, u128::from_le_bytes)
    }
}

fn key(RecordName { place, name }: RecordName) -> RecordKey {
    RecordKey { place, name }
}

fn unkept(error: StateError) -> Unkept {
    Unkept(error.to_string())
}
