//! Which addresses of which ports are used, and which of them are connected.

use protocol::wire::bulk::RdmaPort;
use std::cmp::Reverse;
use std::net::{IpAddr, Ipv6Addr};

fn ip(port: &RdmaPort) -> IpAddr {
    Ipv6Addr::from(port.gid).to_canonical()
}

/// Of the `found` addresses (card, port, address), the best one of each port that `devices` names by card,
/// by `card:port` or by address; of all ports if it is empty. `own` are the node's addresses. The error is an
/// entry that names nothing.
pub(super) fn ports<'a>(
    found: &[(&str, u8, RdmaPort)],
    devices: &'a [String],
    own: &[IpAddr],
) -> Result<Vec<usize>, &'a str> {
    let names = |entry: &str, (card, number, port): &(&str, u8, RdmaPort)| {
        entry == *card || entry == format!("{card}:{number}") || entry.parse() == Ok(ip(port))
    };
    if let Some(wrong) = devices.iter().find(|entry| !found.iter().any(|it| names(entry, it))) {
        return Err(wrong);
    }
    let rank = |port: &RdmaPort| match ip(port) {
        address if own.contains(&address) => 0,
        IpAddr::V4(_) => 1,
        IpAddr::V6(address) => 2 + u8::from(address.is_unicast_link_local()),
    };
    let named =
        |(_, it): &(usize, &_)| devices.is_empty() || devices.iter().any(|entry| names(entry, it));
    let named: Vec<_> = found.iter().enumerate().filter(named).collect();
    let by_port = named.chunk_by(|(_, a), (_, b)| (a.0, a.1) == (b.0, b.1));
    Ok(by_port
        .filter_map(|addresses| Some(addresses.iter().min_by_key(|(_, it)| rank(&it.2))?.0))
        .collect())
}

/// The length of the network that two ports share, up to that of a usual subnet; `None` if they are of
/// different kinds.
fn nearness(a: &RdmaPort, b: &RdmaPort) -> Option<u32> {
    let common = (u128::from_be_bytes(a.gid) ^ u128::from_be_bytes(b.gid)).leading_zeros();
    let alike = a.lid.is_some() == b.lid.is_some() && ip(a).is_ipv4() == ip(b).is_ipv4();
    alike.then(|| common.min(if ip(a).is_ipv4() { 120 } else { 64 }))
}

/// Each of our ports with the peer's nearest. Among equals it is the one at the same position, because racks
/// cable the cards of one number to one switch.
pub(crate) fn pairs(ours: &[RdmaPort], theirs: &[RdmaPort]) -> Vec<(usize, usize)> {
    let nearest = |(at, our): (usize, &RdmaPort)| {
        let near = theirs
            .iter()
            .enumerate()
            .filter_map(|(other, their)| Some((nearness(our, their)?, other)));
        let same = at % theirs.len().max(1);
        Some((at, near.max_by_key(|(bits, other)| (*bits, Reverse(other.abs_diff(same))))?.1))
    };
    ours.iter().enumerate().filter_map(nearest).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn roce(address: &str) -> RdmaPort {
        let gid = match address.parse().unwrap() {
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => address,
        };
        RdmaPort { gid: gid.octets(), lid: None, mtu: 4096 }
    }

    fn infiniband(lid: u16) -> RdmaPort {
        RdmaPort { lid: Some(lid), ..roce(&format!("fe80::{lid}")) }
    }

    #[test]
    fn each_named_port_is_used_with_its_best_address() {
        let found = [
            ("a", 1, "fe80::1"),
            ("a", 1, "10.0.0.1"),
            ("a", 1, "fd00::1"),
            ("a", 2, "fe80::2"),
            ("a", 2, "fd01::1"),
            ("b", 1, "fe80::3"),
        ];
        let found = found.map(|(card, number, address)| (card, number, roce(address)));
        let chosen = |devices: &[&str], own: &[IpAddr]| {
            let devices: Vec<String> = devices.iter().map(|it| it.to_string()).collect();
            ports(&found, &devices, own).map_err(str::to_owned)
        };
        assert_eq!(chosen(&[], &[]), Ok(vec![1, 4, 5]));
        assert_eq!(chosen(&["a"], &["fd00::1".parse().unwrap()]), Ok(vec![2, 4]));
        assert_eq!(chosen(&["fe80::1", "a:2"], &[]), Ok(vec![0, 4]));
        assert_eq!(chosen(&["b", "10.0.0.9"], &[]), Err("10.0.0.9".into()));
    }

    #[test]
    fn ports_are_paired_by_subnet_then_by_position() {
        let (ours, theirs) =
            (["10.0.1.1", "10.0.2.1"].map(roce), ["10.0.2.9", "fd00::9", "10.0.1.9"].map(roce));
        assert_eq!(pairs(&ours, &theirs), [(0, 2), (1, 0)]);
        assert_eq!(
            pairs(&[1, 2, 3].map(infiniband), &[2, 1].map(infiniband)),
            [(0, 0), (1, 1), (2, 0)]
        );
        assert_eq!(pairs(&[infiniband(1)], &[roce("fe80::1")]), []);
        assert_eq!(pairs(&ours, &[]), []);
    }
}
