//! The path of a request. A request is a list of attempts: [`Ask`] opens them one after the other on
//! the entry node, and [`Run`] carries each out on its serving node.
//!
//! There is one machine per request and per attempt. It runs in the request's own task, so tokens pass
//! no mailbox.

pub mod ask;
mod crashes;
pub mod run;
#[cfg(test)]
mod tests;

pub use ask::Ask;
pub use run::Run;

use crashes::Crashes;
use protocol::id::{Incarnation, NodeId};
use protocol::prompt::Prompt;
use router::{IndexReader, Loads, Policy, Query};
use std::sync::atomic::{AtomicU64, Ordering};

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
    pub policy: Policy,
    crashes: Crashes,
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
        Self { me, incarnation, index, loads, policy, crashes, seed, numbers }
    }

    /// The router's question for a prompt of the model with this routing namespace.
    pub fn query<'a>(
        &self,
        prompt: &'a Prompt,
        routing: [u8; 32],
        avoid: &'a [NodeId],
    ) -> Query<'a> {
        Query {
            routing,
            model: &prompt.model,
            prefix: &prompt.prefix,
            tokens: count(&prompt.tokens),
            osl: prompt.hints.osl,
            session: prompt.session.as_ref(),
            me: self.me,
            avoid,
        }
    }

    /// A number that is used once in this incarnation.
    fn number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }
}

fn count<T>(items: &[T]) -> u32 {
    u32::try_from(items.len()).unwrap_or(u32::MAX)
}
