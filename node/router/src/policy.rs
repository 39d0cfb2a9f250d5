//! The second step of a placement: a policy chooses among the priced engines.

mod dynamo;
mod kv;
mod least_loaded;
mod power_of_two;
mod random;
mod round_robin;
mod session;
mod two_tier;

use crate::mix::fold;
use crate::price::{Priced, Prices};
use std::fmt;
use std::str::FromStr;

/// How a target is chosen among the candidates.
#[derive(Clone, Copy)]
pub struct Policy {
    name: &'static str,
    /// Whether blocks are fetched from peers.
    fetches: bool,
    /// An index into the candidates, of which there is at least one. The seed is its only randomness.
    choose: fn(&Prices<'_>, u64) -> Option<usize>,
}

impl Policy {
    /// The default.
    pub const KV: Self = kv::POLICY;

    /// All policies, in the order of the documentation.
    pub const ALL: [Self; 8] = [
        Self::KV,
        session::POLICY,
        round_robin::POLICY,
        random::POLICY,
        power_of_two::POLICY,
        least_loaded::POLICY,
        dynamo::POLICY,
        two_tier::POLICY,
    ];

    /// The name, as configuration and command line spell it.
    pub fn name(self) -> &'static str {
        self.name
    }

    pub(crate) fn fetches(self) -> bool {
        self.fetches
    }

    pub(crate) fn choose(self, prices: &Prices<'_>, seed: u64) -> Option<usize> {
        (!prices.priced.is_empty()).then(|| (self.choose)(prices, seed))?
    }
}

impl Prices<'_> {
    /// The candidate that ranks first for a key, whatever other candidates there are.
    fn rendezvous(&self, key: u64, among: impl Fn(&Priced) -> bool) -> Option<usize> {
        let weight = |one: &Priced| fold(key ^ u64::from(one.target.engine.0), &one.target.node.0);
        let candidates = self.priced.iter().enumerate().filter(|(_, one)| among(one));
        candidates.max_by_key(|(_, one)| weight(one)).map(|(at, _)| at)
    }

    /// The least by `value`; among nearly equal ones the key decides.
    fn least(&self, key: u64, value: impl Fn(&Priced) -> f64) -> Option<usize> {
        let params = self.loads.params();
        let best = self.priced.iter().map(&value).min_by(f64::total_cmp)?;
        // A long answer's decode time would hide all differences before its first token.
        let ttft = self.priced.iter().map(|one| one.choice.terms.ttft_ms()).fold(best, f64::min);
        let limit = best + params.tie_ms.max(ttft * params.tie_share);
        self.rendezvous(key, |one| value(one) <= limit)
    }
}

impl Priced {
    /// How busy it is, in milliseconds.
    fn busy(&self) -> f64 {
        self.choice.terms.queue_ms + self.choice.terms.decode_ms
    }
}

impl Default for Policy {
    fn default() -> Self {
        Self::KV
    }
}

impl fmt::Debug for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// The text names no policy.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("unknown policy {0:?}; the policies are {names}", names = Policy::ALL.map(Policy::name).join(", "))]
pub struct UnknownPolicy(pub String);

impl FromStr for Policy {
    type Err = UnknownPolicy;

    fn from_str(text: &str) -> Result<Self, UnknownPolicy> {
        let found = Self::ALL.into_iter().find(|policy| policy.name == text);
        found.ok_or_else(|| UnknownPolicy(text.to_owned()))
    }
}
