//! What the frontend asks of the node: which models, where a prompt runs, what comes back.

use crate::format::Format;
use futures::future::BoxFuture;
use model::Conversation;
use protocol::hash::{ClientSalt, PrefixHash, RoutingKey};
use protocol::id::{NodeId, TenantId};
use protocol::kv::{Blocks, Done, Order};
use protocol::prompt::{Prompt, Refusal, StreamItem};
use protocol::site::Home;
use protocol::tenant::{Amounts, Standing};
use protocol::time::Span;
use std::sync::Arc;

/// The kind of an engine that is loading; the quicker comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Loading {
    /// The embedded engine or the mock.
    InProcess,
    /// vLLM, SGLang or another server.
    Server,
}

/// The cluster as the frontend sees it.
pub trait Cluster: Send + Sync + 'static {
    /// The models that can be asked for now, here or on other nodes.
    fn models(&self) -> Arc<[ServedModel]>;

    /// Whether a model of this name (or any, without one) may come soon: an engine here is loading, or this node
    /// has yet to fetch the tokenizer from another.
    fn awaits(&self, model: Option<&str>) -> bool;

    /// Whether a request could be served now; otherwise why not, in words for people.
    fn readiness(&self) -> Result<(), String>;

    /// What this node is loading, if no engine of the cluster serves meanwhile.
    fn loading(&self) -> Option<Loading> {
        None
    }

    /// Says so if the cluster has other members and this node reaches none of them.
    fn isolation(&self) -> Option<String> {
        None
    }

    /// The key of prefix names for a model of [`Self::models`], tenant and client salt; `None` when
    /// the model has just gone.
    fn routing_key(
        &self,
        served: &ServedModel,
        tenant: &TenantId,
        client_salt: Option<&ClientSalt>,
    ) -> Option<RoutingKey>;

    /// This node's site, if the tenant is bound to sites.
    ///
    /// # Errors
    /// Says that this node is in none of them.
    fn home(&self, _tenant: &TenantId) -> Result<Option<Home>, String> {
        Ok(None)
    }

    /// Counts a request against its tenant's quotas, unless one of them refuses it.
    fn count(&self, _tenant: &TenantId, _quotas: Amounts<Option<u64>>) -> Counted {
        Counted::default()
    }

    /// Where this node's requests are recorded.
    fn journal(&self) -> Arc<crate::Journal> {
        Arc::default()
    }

    /// Asks the other members what [`crate::Journal::explain`] says there. The error lists those that did not answer.
    fn explain(
        &self,
        _id: String,
        _tenant: Option<TenantId>,
    ) -> BoxFuture<'static, Result<serde_json::Value, Vec<NodeId>>> {
        Box::pin(std::future::ready(Err(Vec::new())))
    }

    /// Whether this key opens the admin routes.
    fn is_admin_key(&self, _key: &str) -> bool {
        false
    }

    /// Has `forget` called for each purge, until it returns false.
    fn on_purge(&self, _forget: Forget) {}

    /// Places and serves a prompt. Dropping the future or the receiver cancels.
    fn serve(&self, prompt: Prompt, want: Want) -> BoxFuture<'static, Result<Served, Refusal>>;

    /// Gives an order to the block manager of one node, or of all; the sum of what came of it.
    fn order(&self, _to: Option<NodeId>, _order: Order) -> BoxFuture<'static, Done> {
        Box::pin(std::future::ready(Done::default()))
    }

    /// The nodes that hold a part of a prompt, each with the longest prefix that it has.
    fn holders(&self, _prefix: &[PrefixHash]) -> Vec<(NodeId, PrefixHash)> {
        Vec::new()
    }

    /// A secret of the cluster for this tenant, under which clients keep sealed reasoning: the same
    /// on all nodes and over restarts.
    fn sealing_secret(&self, tenant: &TenantId) -> [u8; 32];

    /// Keeps a record until `ttl` is over, on several nodes; an older value is replaced.
    fn keep(
        &self,
        name: RecordName,
        value: Vec<u8>,
        ttl: Span,
    ) -> BoxFuture<'static, Result<Kept, Unkept>>;

    /// A record that is kept; `None` when there is none, which the cluster then knows for sure.
    fn recall(&self, name: RecordName) -> BoxFuture<'static, Result<Option<Vec<u8>>, Unkept>>;

    /// Removes a record; whether there was one.
    fn forget(&self, name: RecordName) -> BoxFuture<'static, Result<bool, Unkept>>;

    /// This node, as `nvext.route` names it.
    fn entry_node(&self) -> String;

    /// Seconds since the Unix epoch, for `created` fields only.
    fn now_unix(&self) -> u64;

    /// A fresh random number: request ids and seeds.
    fn fresh_id(&self) -> u128;
}

/// Drops what is kept of purged prompts.
pub type Forget = Box<dyn Fn(&Blocks) -> bool + Send>;

/// The answer of [`Cluster::count`].
#[derive(Default)]
pub struct Counted {
    /// For each quota that is set.
    pub standings: Amounts<Option<Standing>>,
    /// The request counts as running until this is dropped.
    pub running: Option<Box<dyn Send + Sync>>,
}

/// The name of a record that the cluster keeps; it says nothing about what is in it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct RecordName {
    /// Records of one place are on the same nodes.
    pub place: [u8; 16],
    /// Tells records of one place apart.
    pub name: [u8; 16],
    /// The same for all records of a tenant. When room is short, the largest group loses first.
    pub group: u32,
}

/// How well a record is kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kept {
    /// It survives the loss of a node.
    Safe,
    /// Too few nodes have it for that.
    Degraded,
}

/// Why the cluster could not keep, find or remove a record now, in words for people.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unkept(pub String);

/// A model as it is served.
#[derive(Clone)]
pub struct ServedModel {
    /// Its name, as listed.
    pub name: String,
    /// Other names it answers to, in which `*` stands for any text; not listed.
    pub aliases: Vec<String>,
    /// Tokenizer and template.
    pub model: Arc<model::Processor>,
    /// Longest prompt plus answer, in tokens.
    pub context: u32,
    /// When it began to be served, in seconds since the Unix epoch.
    pub created: u64,
    /// How it writes reasoning and calls.
    pub format: Format,
}

impl ServedModel {
    /// Tokens that the node counts for one of the model's: several, if its server renders messages itself.
    pub(crate) fn scale(&self) -> u32 {
        if self.model.is_stand_in() { Conversation::BYTES_PER_TOKEN } else { 1 }
    }

    /// Whether it gives embeddings or reranks, and generates nothing.
    pub fn is_pooling(&self) -> bool {
        self.model.pooling_context().is_some()
    }

    /// Its context, as clients are told it.
    pub(crate) fn listed_context(&self) -> u32 {
        self.model.pooling_context().unwrap_or_else(|| self.listed(self.context))
    }

    /// So many of the node's tokens, in the unit in which clients are told the context.
    pub(crate) fn listed(&self, tokens: u32) -> u32 {
        tokens / if self.model.is_stand_in() { Conversation::CONTEXT_FACTOR } else { 1 }
    }
}

/// What the caller wants beside the prompt.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Want {
    /// The client reads a stream, so that time to first token matters.
    pub stream: bool,
    /// Times were asked for (`nvext.extra_fields: ["timing"]`).
    pub timing: bool,
    /// The route was asked for (`nvext.extra_fields: ["route"]`).
    pub route: bool,
    /// Only this node will do (`nvext.target`, a debugging aid).
    pub target: Option<NodeId>,
    /// The same by [`NodeId::number`].
    pub worker: Option<u64>,
    /// The frontend may end the answer, at a stop string or after a tool call.
    pub may_cut: bool,
    /// Where its reasoning is ended.
    pub budget: Option<protocol::controls::ThinkingBudget>,
    /// The name of its API key, for the usage; empty without one. `None` if no client sent it.
    pub key: Option<String>,
    /// Its tokens count against a quota.
    pub has_quota: bool,
    /// Its answer comes as bytes, of which several count as one token.
    pub in_bytes: bool,
    /// Its SLO class (`nvext.router.class`).
    pub class: Option<String>,
    /// Its class otherwise, if one of this name exists.
    pub usual_class: Option<String>,
    /// Its own targets and labels (`nvext.router`, `nvext.routing_constraints`).
    pub needs: protocol::plan::Needs,
    /// Takes its class and its attempts.
    pub record: crate::SharedRecord,
}

/// A request that found its place.
pub struct Served {
    /// Its stream: `Started`, `Tokens`…, then `Finished` or `Failed`. Bounded by whoever made it.
    pub items: tokio::sync::mpsc::Receiver<StreamItem>,
    /// Who serves it, as `nvext.route` names it.
    pub serving_node: String,
    /// How it was chosen, in words for people.
    pub outcome: String,
    /// The prompt's controls are not applied, because only a node of an older release could serve it.
    pub without_controls: bool,
}
