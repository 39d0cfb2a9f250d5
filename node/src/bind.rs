//! Why a listener cannot be bound, and what to do about it.

use common::CliError;
use std::io::{Error, ErrorKind};
use std::net::SocketAddr;
use transfer::TransferError;

/// The sockets that a node listens on.
#[derive(Clone, Copy)]
pub(crate) enum Listener {
    Http,
    Admin,
    ClusterUdp,
    ClusterTcp,
}

/// Turns a bind error into cause and remedy. The exit code is 1, so that a supervisor tries again:
/// a port may be freed, and an interface may come up late.
pub(crate) fn fault(listener: Listener, address: SocketAddr, error: &Error) -> CliError {
    let (name, setting) = match listener {
        Listener::Http => ("HTTP", "--http (http.listen)"),
        Listener::Admin => ("admin", "--admin (http.admin_listen)"),
        Listener::ClusterUdp => ("cluster, UDP", "--listen (cluster.listen)"),
        Listener::ClusterTcp => ("cluster, TCP", "--listen (cluster.listen)"),
    };
    let cluster = matches!(listener, Listener::ClusterUdp | Listener::ClusterTcp);
    let for_cluster = |text| if cluster { text } else { "" };
    let (cause, help) = match error.kind() {
        ErrorKind::AddrInUse => (
            "the port is in use".to_owned(),
            format!(
                "stop the program that has it (`ss -tulpn` shows which), or choose another port \
                 with {setting}{}",
                for_cluster("; the cluster needs that port and the next, apart from the HTTP port")
            ),
        ),
        ErrorKind::AddrNotAvailable => (
            format!("{} is not an address of this machine", address.ip()),
            format!(
                "give {setting} an address that `ip address` shows, or 0.0.0.0 for all{}",
                for_cluster("; the address that others use, as behind NAT, goes in --advertise")
            ),
        ),
        ErrorKind::PermissionDenied if address.port() < 1024 => (
            "no permission to use a port below 1024".to_owned(),
            format!(
                "choose a higher port with {setting}, or grant the capability (systemd: \
                 AmbientCapabilities=CAP_NET_BIND_SERVICE)"
            ),
        ),
        _ => (error.to_string(), format!("choose another address with {setting}")),
    };
    CliError::new(format!("cannot listen on {address} ({name}): {cause}"), help)
}

/// [`fault`] for the sockets of the transfer agent.
pub(crate) fn transfer_fault(error: TransferError) -> CliError {
    let in_use = ErrorKind::AddrInUse.into();
    match error {
        TransferError::InUse(address) => fault(Listener::ClusterUdp, address, &in_use),
        TransferError::TcpInUse(address) => fault(Listener::ClusterTcp, address, &in_use),
        TransferError::Bind(address, error) => fault(Listener::ClusterUdp, address, &error),
        TransferError::TcpBind(address, error) => fault(Listener::ClusterTcp, address, &error),
        other => CliError::new(other, "check --listen (cluster.listen)"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// O11. The other causes are tested on real sockets; this one does not occur for root.
    #[test]
    fn only_a_low_port_is_blamed_on_the_capability() {
        let denied = ErrorKind::PermissionDenied.into();
        let told = |port| fault(Listener::Http, ([127, 0, 0, 1], port).into(), &denied).to_string();
        assert!(told(80).contains("CAP_NET_BIND_SERVICE"));
        assert!(told(8000).contains("permission denied") && !told(8000).contains("CAP_"));
    }
}
