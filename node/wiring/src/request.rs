//! The path of a request. A request is a list of attempts: [`Ask`] opens them one after the other on
//! the entry node, and [`Run`] carries each out on its serving node. Beside an attempt, another may
//! compute its prompt on another node.
//!
//! There is one machine per request and per attempt. It runs in the request's own task, so tokens pass
//! no mailbox.

pub mod ask;
mod crashes;
mod fallbacks;
mod leaves;
mod prefills;
pub mod run;
#[cfg(test)]
mod tests;

pub use ask::Ask;
pub use run::Run;

use arc_swap::ArcSwap;
use crashes::Crashes;
use leaves::Leaves;
use prefills::Prefills;
use protocol::block::Claim;
use protocol::controls::ThinkingBudget;
use protocol::hash::RoutingKey;
use protocol::id::{Incarnation, NodeId, Target, TenantId};
use protocol::plan::Needs;
use protocol::prompt::Prompt;
use protocol::site::{Bindings, allows};
use protocol::time::Time;
use router::admission::Share;
use router::{IndexReader, Loads, Policy, Prices, Query};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

/// Where a request may run.
#[derive(Clone, Debug)]
pub struct Route {
    /// Digest of its model's routing namespace.
    pub routing: [u8; 32],
    /// The key of its prefix hashes.
    pub key: RoutingKey,
    /// On this node and no other (`nvext.target`).
    pub only: Option<NodeId>,
    /// Its labels and time targets.
    pub needs: Needs,
    /// Where an external policy wants its first attempt.
    pub chosen: Option<Target>,
    /// Its prefill may run on another engine than its decode.
    pub may_split: bool,
    /// Its client sees only the whole answer, so that can begin again.
    pub may_restart: bool,
    /// The frontend may end its answer, so a cancel does not show that its client has left.
    pub may_cut: bool,
    /// Its answer comes as bytes, so only its engine can count the tokens.
    pub in_bytes: bool,
    /// Where its reasoning is ended.
    pub budget: Option<ThinkingBudget>,
}

impl Route {
    /// Anywhere.
    pub fn new(routing: [u8; 32], key: RoutingKey) -> Self {
        Self {
            routing,
            key,
            only: None,
            needs: Needs::default(),
            chosen: None,
            may_split: true,
            may_restart: false,
            may_cut: false,
            in_bytes: false,
            budget: None,
        }
    }
}

/// What the requests of one node share.
#[derive(Debug)]
pub struct Context {
    /// This node.
    pub me: NodeId,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// The block index.
    pub index: IndexReader,
    /// Members, loads and paths.
    pub loads: Loads,
    /// How this node places the requests that enter here.
    pub policy: ArcSwap<Policy>,
    /// Percent of each engine here that tenants are guaranteed.
    pub shares: ArcSwap<BTreeMap<String, u8>>,
    /// The sites that tenants are bound to.
    pub bindings: ArcSwap<Bindings>,
    crashes: Crashes,
    prefills: Prefills,
    leaves: Leaves,
    seed: u64,
    numbers: AtomicU64,
}

impl Context {
    /// `seed` decides between places of equal cost.
    pub fn new(
        (me, incarnation): (NodeId, Incarnation),
        (index, loads): (IndexReader, Loads),
        policy: Policy,
        seed: u64,
    ) -> Self {
        let (crashes, numbers) = (Crashes::default(), AtomicU64::new(0));
        Self {
            me,
            incarnation,
            index,
            loads,
            policy: ArcSwap::from_pointee(policy),
            shares: ArcSwap::default(),
            bindings: ArcSwap::default(),
            crashes,
            prefills: Prefills::default(),
            leaves: Leaves::default(),
            seed,
            numbers,
        }
    }

    /// Prices a prompt on all engines but those of the nodes in `avoid`.
    pub fn price<'a>(
        &'a self,
        prompt: &'a Prompt,
        route: &'a Route,
        avoid: &'a [NodeId],
        now: Time,
    ) -> Prices<'a> {
        let query = Query {
            routing: route.routing,
            model: &prompt.model,
            prefix: &prompt.prefix,
            tokens: count(&prompt.tokens),
            osl: prompt.hints.osl,
            max_tokens: prompt.limits.max_tokens,
            session: prompt.session.as_ref(),
            needs: &route.needs,
            me: self.me,
            avoid,
            // A prefill ends at a block's border, which may lie within an image.
            may_split: route.may_split
                && prompt.limits.max_tokens > 1
                && prompt.controls.options.images.is_empty(),
        };
        router::price(&self.index, &self.loads, &query, **self.policy.load(), now)
    }

    /// Whether a tenant's data may be on a node. One whose site is not known is outside of every binding.
    pub fn may_hold(&self, node: &NodeId, tenant: &TenantId) -> bool {
        let bindings = self.bindings.load();
        let sites = bindings.sites(tenant);
        sites.is_empty()
            || self.loads.node(node).is_some_and(|it| allows(sites, &it.view.contact.site))
    }

    /// The same for a block with these claims.
    pub fn may_hold_block(&self, node: &NodeId, claims: &[Claim]) -> bool {
        claims.iter().all(|claim| self.may_hold(node, &claim.tenant))
    }

    fn share(&self, tenant: &TenantId) -> Option<Share> {
        let shares = self.shares.load();
        let (tenant, (_, percent)) =
            shares.iter().enumerate().find(|(_, (name, _))| **name == tenant.0)?;
        Some(Share { tenant, percent: *percent })
    }

    /// A number that is used once in this incarnation.
    fn number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }
}

fn count<T>(items: &[T]) -> u32 {
    u32::try_from(items.len()).unwrap_or(u32::MAX)
}
