//! Each engine in turn. The baseline.

use super::Policy;
use crate::mix::fold;
use crate::price::Prices;

pub(super) const POLICY: Policy = Policy { name: "round-robin", fetches: false, choose };

fn choose(prices: &Prices<'_>, _seed: u64) -> Option<usize> {
    // Entry nodes begin at different places, or all would send their first to one node.
    let (n, first) = (prices.priced.len(), fold(0, &prices.query.me.0) as usize);
    Some((first % n + prices.loads.turns() as usize % n) % n)
}
