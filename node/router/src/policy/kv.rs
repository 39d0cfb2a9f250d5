//! The lowest cost. Among equal ones the first granule that nobody has decides, so that entry nodes
//! send equal cold prompts to one engine before they have heard of each other.

use super::Policy;
use crate::mix::fold;
use crate::price::Prices;
use protocol::event::INDEX_GRANULE;

pub(super) const POLICY: Policy = Policy { name: "kv", fetches: true, choose };

fn choose(prices: &Prices<'_>, seed: u64) -> Option<usize> {
    let held = prices.priced.iter().flat_map(|one| one.cached).max()? / INDEX_GRANULE;
    let name = prices.granules.get(held as usize);
    let key = name.map_or(seed, |name| fold(0, &name.0.to_le_bytes()));
    prices.least(key, |one| one.choice.terms.cost_ms)
}
