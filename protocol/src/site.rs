//! The sizes of sites, tenants that are bound to some, and the site in which a stored response stays. Since wire
//! version 7.

use crate::id::{RequestId, TenantId};
use std::collections::BTreeMap;

/// Most members of a cluster.
pub const NODES_MAX: usize = 1024;
/// Most members of one site, because each is connected to all others and indexes their blocks.
pub const SITE_NODES_MAX: usize = 256;
/// Most sites of one tenant.
const SITES_MAX: usize = 64;
/// Longest name of a site in bytes.
const NAME_MAX: usize = 256;

/// Why a tenant cannot be bound to these sites.
pub fn check_sites(sites: &[String]) -> Result<(), String> {
    // Lists of sites are written with commas, and `none` is the empty one.
    let fits = |it: &String| {
        (1..=NAME_MAX).contains(&it.len())
            && it != "none"
            && !it.contains(|c: char| c == ',' || c.is_control())
    };
    if sites.len() <= SITES_MAX && sites.iter().all(fits) {
        return Ok(());
    }
    Err(format!(
        "give at most {SITES_MAX} sites, each a name of 1 to {NAME_MAX} bytes on one line, without commas and other than `none`"
    ))
}

/// The sites of each tenant that is bound.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Bindings(pub BTreeMap<TenantId, Vec<String>>);

impl Bindings {
    /// A tenant's sites; none if it may use all.
    pub fn sites(&self, tenant: &TenantId) -> &[String] {
        self.0.get(tenant).map_or(&[], Vec::as_slice)
    }
}

/// Whether a site is among `sites`, of which none stands for all.
pub fn allows(sites: &[String], site: &str) -> bool {
    sites.is_empty() || sites.iter().any(|it| it == site)
}

/// The one site whose members may keep a record. It is a part of the response's id and of the record's place, so a
/// node needs no table to know it, and a later change of the binding loses nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Home([u8; 4]);

impl Home {
    /// Precedes a home in a place; its second half does in an id.
    const MARK: [u8; 8] = *b"\xb7\x1dsite\x9e\x4c";

    /// Of the site with this name.
    pub fn of(site: &str) -> Self {
        let [a, b, c, d, ..] = blake3::derive_key("dynamo-node 2026-12 home", site.as_bytes());
        Self([a, b, c, d])
    }

    fn write(self, mut bytes: [u8; 16], mark: &[u8]) -> [u8; 16] {
        let tail = mark.iter().chain(&self.0).rev();
        bytes.iter_mut().rev().zip(tail).for_each(|(byte, new)| *byte = *new);
        bytes
    }

    fn read(bytes: &[u8; 16], mark: &[u8]) -> Option<Self> {
        let (head, home) = bytes.split_last_chunk()?;
        head.ends_with(mark).then_some(Self(*home))
    }

    /// A place in this site. It keeps four bytes of `place`.
    pub fn place(self, place: [u8; 16]) -> [u8; 16] {
        self.write(place, &Self::MARK)
    }

    /// `None` for a place whose owners may be anywhere.
    pub fn of_place(place: &[u8; 16]) -> Option<Self> {
        Self::read(place, &Self::MARK)
    }

    /// A request's id from a random number. With a home, 64 bits of that are left.
    pub fn request(home: Option<Self>, random: u128) -> RequestId {
        match (home, Self::of_request(RequestId(random))) {
            (Some(home), _) => RequestId(u128::from_be_bytes(
                home.write(random.to_be_bytes(), Self::MARK.split_at(4).1),
            )),
            (None, Some(_)) => RequestId(!random),
            (None, None) => RequestId(random),
        }
    }

    /// Where the response to a request stays.
    pub fn of_request(id: RequestId) -> Option<Self> {
        Self::read(&id.0.to_be_bytes(), Self::MARK.split_at(4).1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_id_or_place_that_was_given_a_home_has_one() {
        let (home, random) = (Home::of("eu"), 0x0123_4567_89ab_cdef_0011_2233_4455_6677);
        let id = Home::request(Some(home), random);
        assert_eq!((Home::of_request(id), id.0 >> 64), (Some(home), random >> 64));
        assert_eq!(Home::request(None, random), RequestId(random));
        assert_eq!(Home::of_request(Home::request(None, id.0)), None);
        assert_eq!(Home::of_place(&home.place([7; 16])), Some(home));
        assert_eq!(Home::of_place(&[7; 16]), None);
        assert_ne!(home, Home::of("us"));
    }
}
