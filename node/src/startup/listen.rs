//! Where a node listens that has joined another machine without being told.

use crate::config::NodeArgs;
use crate::data_dir::DataDir;
use crate::database::{get, put};
use common::CliError;
use common::files::read_text;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// The address from which this machine would send to `peer`. Nothing is sent.
fn towards(peer: SocketAddr) -> io::Result<IpAddr> {
    let any: IpAddr =
        if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(peer)?;
    Ok(socket.local_addr()?.ip())
}

/// Whether a flag, a variable or the file gives `cluster.listen`, be it with the default's value.
fn is_set(args: &NodeArgs) -> bool {
    let file =
        args.config.as_ref().and_then(|file| read_text(file).ok()?.parse::<toml::Table>().ok());
    args.listen.is_some()
        || file.is_some_and(|it| it.get("cluster").and_then(|it| it.get("listen")).is_some())
}

/// Moves the cluster listener from loopback, from which nothing leaves, to the address that leads to the `peers` of
/// `join`. Without peers, those of the last such join count. The address is found anew each time, as DHCP may change it.
pub(super) fn choose(dir: &mut DataDir, peers: &[SocketAddr]) -> Result<(), CliError> {
    let cluster = &mut dir.config.cluster;
    if is_set(&dir.args) {
        return Ok(());
    }
    let peers: Vec<SocketAddr> = match peers {
        [] if dir.membership.is_some() => {
            get(&dir.records, "cluster", b"joined")?.unwrap_or_default()
        }
        _ => peers.iter().copied().filter(|peer| !peer.ip().is_loopback()).collect(),
    };
    // It may be the end of a tunnel, which must stay on loopback.
    if !peers.is_empty() && !cluster.advertise.is_empty() {
        tracing::warn!(
            "this node advertises an address but listens on loopback, where forwarded ports do not arrive; give --listen too"
        );
        return Ok(());
    }
    let Some(found) = peers.iter().copied().map(towards).reduce(Result::or) else { return Ok(()) };
    let ip = found.map_err(|error| {
        CliError::new(
            format!("this machine has no route to {peers:?}: {error}"),
            "check its network and start again, or choose an address with --listen",
        )
    })?;
    cluster.listen.set_ip(ip);
    // Reloads read the configuration again.
    dir.args.listen = Some(cluster.listen);
    tracing::info!(
        "listening on {} for other members; --listen chooses another address",
        cluster.listen
    );
    put(&dir.records, "cluster", b"joined", &peers)
}
