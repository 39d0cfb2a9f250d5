//! The least loaded engine.

use super::Policy;
use crate::price::{Priced, Prices};

pub(super) const POLICY: Policy = Policy { name: "least-loaded", fetches: false, choose };

fn choose(prices: &Prices<'_>, seed: u64) -> Option<usize> {
    prices.least(seed, Priced::busy)
}
