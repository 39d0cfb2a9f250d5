//! The less loaded of two random engines.

use super::Policy;
use crate::mix::{mix, pick};
use crate::price::Prices;

pub(super) const POLICY: Policy = Policy { name: "power-of-two", fetches: false, choose };

fn choose(prices: &Prices<'_>, seed: u64) -> Option<usize> {
    let (priced, n) = (&prices.priced, prices.priced.len());
    let one = pick(seed, n);
    let other = (one + 1 + pick(mix(seed), n.max(2) - 1)) % n;
    Some(if priced.get(other)?.busy() < priced.get(one)?.busy() { other } else { one })
}
