//! By rendezvous hash of the session, or without one of the prompt's first granule. A session stays
//! where it is while members do.

use super::Policy;
use crate::mix::{fold, mix};
use crate::price::Prices;

pub(super) const POLICY: Policy = Policy { name: "session", fetches: true, choose };

fn choose(prices: &Prices<'_>, seed: u64) -> Option<usize> {
    let key = match (prices.query.session, prices.query.prefix.first()) {
        (Some(session), _) => fold(1, session.as_str().as_bytes()),
        (None, Some(hash)) => fold(2, &hash.0.to_le_bytes()),
        (None, None) => mix(seed),
    };
    prices.rendezvous(key, |_| true)
}
