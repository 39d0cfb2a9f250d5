//! Any engine.

use super::Policy;
use crate::mix::pick;
use crate::price::Prices;

pub(super) const POLICY: Policy = Policy { name: "random", fetches: false, choose };

fn choose(prices: &Prices<'_>, seed: u64) -> Option<usize> {
    Some(pick(seed, prices.priced.len()))
}
