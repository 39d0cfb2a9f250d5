//! Which of several models with one name a node lists, and so routes requests to.

use std::cmp::Reverse;

/// A model as some nodes serve it.
#[derive(Clone, Copy, Debug)]
pub struct Offer<'a> {
    /// Its served name.
    pub name: &'a str,
    /// Digest of its routing namespace. Offers with equal names and digests are one model.
    pub routing: [u8; 32],
    /// Engines that serve it now.
    pub engines: usize,
    /// This node serves it.
    pub own: bool,
}

/// Indexes into the offers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Listing {
    /// The offers of each listed model: this node's own first and in their order, the others by name.
    pub listed: Vec<Vec<usize>>,
    /// Offers with engines whose name another model has.
    pub hidden: Vec<usize>,
}

/// A name goes to this node's own model, or else to the one with the most engines.
pub fn list(offers: &[Offer<'_>]) -> Listing {
    let mut ranked: Vec<(usize, &Offer<'_>)> = offers.iter().enumerate().collect();
    ranked
        .sort_by_key(|(_, offer)| (offer.name, !offer.own, Reverse(offer.engines), offer.routing));
    let mut listing = Listing::default();
    for rivals in ranked.chunk_by(|(_, a), (_, b)| a.name == b.name) {
        let Some((_, best)) = rivals.first() else { continue };
        let (same, others): (Vec<_>, Vec<_>) =
            rivals.iter().partition(|(_, offer)| offer.routing == best.routing);
        listing.listed.push(same.iter().map(|(at, _)| *at).collect());
        listing.hidden.extend(others.iter().filter(|(_, o)| o.engines > 0).map(|(at, _)| at));
    }
    let own = |at: &usize| offers.get(*at).is_some_and(|offer| offer.own);
    listing.listed.sort_by_key(|same| same.first().copied().filter(own).unwrap_or(usize::MAX));
    listing
}
