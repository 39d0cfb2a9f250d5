//! `dynamo-two-tier-cost-fn`, the default that NVIDIA announces for Dynamo 1.8, for comparisons: the engine
//! with most of the prompt, unless the engines' numbers of requests are far apart.

use super::Policy;
use crate::price::{Priced, Prices};

pub(super) const POLICY: Policy = Policy { name: "dynamo-two-tier", fetches: false, choose };

/// The cache counts if it has more than this share of the prompt.
const CACHED: f64 = 0.5;
/// Loads are far apart if they differ by more than so many requests, and by more than this factor.
const APART: (f64, f64) = (32.0, 1.1);

fn choose(prices: &Prices<'_>, seed: u64) -> Option<usize> {
    let requests = |one: &Priced| f64::from(one.load.running) + f64::from(one.load.waiting);
    let all = || prices.priced.iter().map(requests);
    let (least, most) = (all().reduce(f64::min)?, all().reduce(f64::max)?);
    let cached = prices.priced.iter().map(|one| one.cached[0]).max()?;
    let apart = most - least > APART.0 && most > least * APART.1;
    let any = apart || f64::from(cached) <= f64::from(prices.query.tokens) * CACHED;
    prices.least(
        seed,
        |one| if any || one.cached[0] == cached { requests(one) } else { f64::INFINITY },
    )
}
