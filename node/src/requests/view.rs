//! The cluster as the frontend sees it.

use crate::actors::records::RecordsRef;
use crate::blocks::purges::Purges;
use crate::clock::Clock;
use crate::requests::attempt::Local;
use crate::requests::entry::Requests;
use frontend::{
    Cluster, Counted, Forget, Journal, Kept, Loading, RecordName, Served, ServedModel, Unkept, Want,
};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, TryFutureExt};
use protocol::access::Role;
use protocol::event::{MemberState, MemberView};
use protocol::hash::{ClientSalt, PrefixHash, RoutingKey};
use protocol::id::{NodeId, TenantId};
use protocol::kv::{Call, Done, Order};
use protocol::plan::StandbyState;
use protocol::prompt::{Prompt, Refusal};
use protocol::site::Home;
use protocol::state::{RecordKey, RecordKind, StateError};
use protocol::tenant::Amounts;
use protocol::time::Span;
use protocol::wire::handshake::VERSION;
use serde_json::Value;
use std::sync::Arc;

/// One node's view of the cluster.
pub(crate) struct View {
    pub(crate) requests: Arc<Requests>,
    pub(crate) records: RecordsRef,
    pub(crate) purges: Arc<Purges>,
    /// The hash of the node's admin key.
    pub(crate) admin_key: blake3::Hash,
}

impl View {
    /// Whether an engine here or on another member would take a request.
    fn can_serve(&self) -> bool {
        let Local { catalog, engines, members, on_demand, .. } = &*self.requests.local;
        let routed = catalog.routed();
        let serves = |view: &MemberView| {
            view.state == MemberState::Alive
                && view.offers().any(|engine| routed.contains(&engine.routing))
        };
        let mut here = engines.running();
        here.any(|it| it.is_measured() && !it.is_stopping())
            || engines
                .all()
                .into_keys()
                .any(|id| on_demand.state(id).is_some_and(|it| it.0 != StandbyState::Failed))
            || members.views.read().values().any(|view| view.node != members.id && serves(view))
    }
}

impl Cluster for View {
    fn models(&self) -> Arc<[ServedModel]> {
        self.requests.local.catalog.models()
    }

    fn awaits(&self, model: Option<&str>) -> bool {
        self.requests.local.catalog.awaits(model) || self.requests.local.engines.loading().is_some()
    }

    fn loading(&self) -> Option<Loading> {
        let loading = self.requests.local.engines.loading()?;
        (!self.can_serve() && !self.requests.jobs.stop().is_cancelled()).then_some(loading)
    }

    fn readiness(&self) -> Result<(), String> {
        let Local { drain, catalog, .. } = &*self.requests.local;
        if drain.is_on() {
            return Err("this node is draining".into());
        }
        if self.can_serve() {
            return Ok(());
        }
        let models = catalog.models();
        let names: Vec<&str> = models.iter().map(|model| model.name.as_str()).collect();
        Err(match (names.is_empty(), catalog.awaits(None)) {
            (false, _) => format!("no node serves the model {} now", names.join(", ")),
            (true, true) => "the tokenizer of another node's model is still being fetched".into(),
            (true, false) => "no node of this cluster serves a model".into(),
        })
    }

    fn isolation(&self) -> Option<String> {
        // Without addresses: `/health` needs no key.
        let text = "this node reaches no other member; `dynamo-node status` says why";
        self.requests.local.members.reach.read().alone.then(|| text.into())
    }

    fn routing_key(
        &self,
        served: &ServedModel,
        tenant: &TenantId,
        salt: Option<&ClientSalt>,
    ) -> Option<RoutingKey> {
        let Local { members, catalog, .. } = &*self.requests.local;
        Some(members.routing_key(&catalog.namespace(served)?, tenant, salt))
    }

    fn home(&self, tenant: &TenantId) -> Result<Option<Home>, String> {
        let Local { members, context, .. } = &*self.requests.local;
        let (bindings, site) = (context.bindings.load(), &members.contact.site);
        match bindings.sites(tenant) {
            // So that a site that is cut off keeps its responses. Older releases do not know homes.
            [] if !members.topology.read().gateways.is_empty()
                && context.loads.older_than(VERSION).is_empty() =>
            {
                Ok(Some(Home::of(site)))
            }
            [] => Ok(None),
            sites if sites.contains(site) => Ok(Some(Home::of(site))),
            sites => Err(format!(
                "this tenant's data stays in the sites {sites:?}, and this node is in {site:?}; send the request to a node there"
            )),
        }
    }

    fn count(&self, tenant: &TenantId, quotas: Amounts<Option<u64>>) -> Counted {
        self.requests.tenants.count(tenant, quotas)
    }

    fn journal(&self) -> Arc<Journal> {
        self.requests.journal.clone()
    }

    fn explain(
        &self,
        id: String,
        tenant: Option<TenantId>,
    ) -> BoxFuture<'static, Result<Value, Vec<NodeId>>> {
        let (peers, call) = (self.requests.orders.peers.clone(), Call::Explain(id, tenant));
        Box::pin(async move {
            let ask =
                |member| peers.call_for_json(member, &call).map(move |answer| (member, answer));
            let (mut answers, mut silent) = (
                FuturesUnordered::from_iter(peers.members.others().into_iter().map(ask)),
                Vec::new(),
            );
            while let Some((member, answer)) = answers.next().await {
                match answer {
                    Ok(Some(found)) => return Ok(found),
                    Err(_) if !peers.members.is_missing(&member) => silent.push(member),
                    _ => {}
                }
            }
            Err(silent)
        })
    }

    fn is_admin_key(&self, key: &str) -> bool {
        blake3::hash(key.as_bytes()) == self.admin_key
            || self.requests.tenants.keys.role(key, Clock::unix()) == Some(Role::Admin)
    }

    fn on_purge(&self, forget: Forget) {
        self.purges.keepers.lock().push(forget);
    }

    fn serve(&self, prompt: Prompt, want: Want) -> BoxFuture<'static, Result<Served, Refusal>> {
        Box::pin(self.requests.clone().serve(prompt, want))
    }

    fn order(&self, to: Option<NodeId>, order: Order) -> BoxFuture<'static, Done> {
        let orders = self.requests.orders.clone();
        Box::pin(async move {
            let answers = match to {
                Some(member) => vec![(member, orders.to(member, order).await)],
                None => orders.to_all(&order).await,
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
        let wiring::request::Context { index, loads, .. } = &*self.requests.local.context;
        let mut runs = index.held(prefix, u32::MAX, loads.forms());
        runs.extend(loads.held_remotely(prefix, &loads.nodes()));
        // A node's longest run comes last.
        runs.sort_by_key(|run| run.tokens);
        let last = |tokens: u32| prefix[tokens as usize / protocol::hash::GRANULE - 1];
        let longest = runs.iter().map(|run| (run.lane.node, last(run.tokens)));
        longest.collect::<std::collections::BTreeMap<_, _>>().into_iter().collect()
    }

    fn sealing_secret(&self, tenant: &TenantId) -> [u8; 32] {
        self.requests.local.members.tenant_secret(tenant, None)
    }

    fn keep(
        &self,
        name: RecordName,
        value: Vec<u8>,
        ttl: Span,
    ) -> BoxFuture<'static, Result<Kept, Unkept>> {
        let records = self.records.clone();
        Box::pin(async move {
            match records
                .put(RecordKind::Response, key(name), value, ttl, name.group)
                .await
                .map_err(unkept)?
            {
                protocol::state::Kept::Safe => Ok(Kept::Safe),
                protocol::state::Kept::Degraded { .. } => Ok(Kept::Degraded),
            }
        })
    }

    fn recall(&self, name: RecordName) -> BoxFuture<'static, Result<Option<Vec<u8>>, Unkept>> {
        let records = self.records.clone();
        let get = async move { records.get(RecordKind::Response, key(name)).await };
        Box::pin(get.map_err(unkept))
    }

    fn forget(&self, name: RecordName) -> BoxFuture<'static, Result<bool, Unkept>> {
        let records = self.records.clone();
        let delete = async move { records.delete(RecordKind::Response, key(name)).await };
        Box::pin(delete.map_err(unkept))
    }

    fn entry_node(&self) -> String {
        self.requests.local.members.id.to_string()
    }

    fn now_unix(&self) -> u64 {
        Clock::unix().0
    }

    fn fresh_id(&self) -> u128 {
        common::entropy::<16>().map_or(0, u128::from_le_bytes)
    }
}

fn key(RecordName { place, name, .. }: RecordName) -> RecordKey {
    RecordKey { place, name }
}

fn unkept(error: StateError) -> Unkept {
    Unkept(error.to_string())
}
