//! Free loopback ports.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;

/// Ports of one node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ports {
    /// HTTP listener.
    pub(super) http: u16,
    /// Cluster listener, UDP and TCP; the next number, TCP only, is the node's too.
    pub(super) cluster: u16,
}

/// Below the ports that Linux gives to outgoing connections, one of which would otherwise take a node's port while
/// that node restarts.
const RANGE: Range<u16> = 15_000..32_000;
const TRIES: u32 = 64;

/// Picks ports that are free now. Another process may take them before the node binds them: the
/// caller starts again with new ones then.
pub(super) fn pick() -> io::Result<Ports> {
    let (random, at) = (RandomState::new(), |port| (Ipv4Addr::LOCALHOST, port));
    let is_free = |port: &u16| {
        UdpSocket::bind(at(*port)).is_ok()
            && (*port..port + 3).all(|port| TcpListener::bind(at(port)).is_ok())
    };
    let candidate = |nth| RANGE.start + (random.hash_one(nth) % RANGE.len() as u64) as u16;
    let cluster = (0..TRIES).map(candidate).find(is_free).ok_or_else(|| {
        io::Error::new(io::ErrorKind::AddrInUse, "no three consecutive ports are free")
    })?;
    Ok(Ports { http: cluster + 2, cluster })
}
