//! Joining: how a user names a member and hands over a token, and the request to be admitted.

use crate::clock::Clock;
use crate::cluster::membership::{KnownMember, Membership};
use crate::config::JoinArgs;
use crate::data_dir::DataDir;
use crate::database::{database_error, put};
use common::CliError;
use common::address::{self, Address, CLUSTER_PORT, HTTP_PORT};
use common::files::{read_text, unquote};
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use protocol::event::Contact;
use protocol::sign::Keypair;
use protocol::site::SITE_NODES_MAX;
use protocol::trust::JoinToken;
use protocol::wire::join::{Admission, JoinRefusal};
use std::io::{BufRead, IsTerminal};
use std::net::SocketAddr;
use std::time::Duration;
use zeroize::Zeroizing;

const JOIN_RETRY: Duration = Duration::from_secs(1);

/// The addresses behind an [`Address`], a multiaddr (`/ip4/…/tcp/…`) or a ticket (`dnt1-…@addr,addr`).
pub(crate) async fn resolve(peer: &str) -> Result<Vec<SocketAddr>, CliError> {
    let peer = unquote(peer);
    let help = format!(
        "give a member's cluster address (its --listen, usually HOST:{CLUSTER_PORT}), or the \
         output of `dynamo-node ticket` on that member"
    );
    if JoinToken::parse(peer).is_ok() {
        return Err(CliError::usage("PEER is a join token, which belongs in --token-file", help));
    }
    let bad = |why: &str| CliError::usage(format!("{peer:?} is not a peer address: {why}"), &help);
    let list = if peer.starts_with("dnt1-") {
        peer.split_once('@').ok_or_else(|| bad("the ticket is incomplete"))?.1.to_owned()
    } else if peer.starts_with('/') {
        from_multiaddr(peer).ok_or_else(|| bad("a multiaddr looks like /ip4/10.0.0.1/tcp/7600"))?
    } else {
        peer.to_owned()
    };
    let mut found = Vec::new();
    for text in list.split(',') {
        let address = Address::parse(text).map_err(|why| bad(&why))?;
        let port = address.port().map_err(|why| bad(&why))?;
        let doubtful = address.scheme() == Some("http") || port == HTTP_PORT;
        if address.scheme() == Some("https") || (doubtful && speaks_http(text).await) {
            let why = format!("{text} is an HTTP port, but nodes join through the cluster port");
            return Err(CliError::new(why, help));
        }
        let resolved = tokio::task::spawn_blocking(move || address.resolve()).await;
        let resolved = resolved.unwrap_or_else(|error| Err(error.to_string()));
        found.extend(resolved.map_err(|why| CliError::new(why, "check the host name"))?);
    }
    Ok(found)
}

async fn speaks_http(address: &str) -> bool {
    let client = common::http::plain().redirect(reqwest::redirect::Policy::none());
    match (client.timeout(Duration::from_secs(3)).build(), address::http_url(address, "/live")) {
        (Ok(client), Ok(url)) => client.get(url).send().await.is_ok(),
        _ => false,
    }
}

/// A multiaddr as `HOST:PORT`.
fn from_multiaddr(text: &str) -> Option<String> {
    let address: Multiaddr = text.parse().ok()?;
    let mut parts = address.iter();
    let host = match parts.next()? {
        Protocol::Ip4(ip) => ip.to_string(),
        Protocol::Ip6(ip) => format!("[{ip}]"),
        Protocol::Dns(name) | Protocol::Dns4(name) | Protocol::Dns6(name) => name.into_owned(),
        _ => return None,
    };
    match parts.next()? {
        Protocol::Tcp(port) | Protocol::Udp(port) => Some(format!("{host}:{port}")),
        _ => None,
    }
}

/// The token from the file, the variable DYNAMO_JOIN_TOKEN, or typed at a prompt; never argv.
pub(crate) fn token(args: &JoinArgs) -> Result<JoinToken, CliError> {
    let help =
        "copy DATA_DIR/join-token from a member to this machine and pass it with --token-file";
    let text = match (
        &args.token_file,
        std::env::var("DYNAMO_JOIN_TOKEN").ok().filter(|it| !it.is_empty()),
    ) {
        (Some(file), _) => read_text(file).map_err(|error| {
            CliError::usage(
                format!("cannot read the token file {}: {error}", common::files::shown(file)),
                help,
            )
        })?,
        (None, Some(text)) => text,
        (None, None) if std::io::stdin().is_terminal() => {
            eprint!("join token: ");
            let mut line = String::new();
            std::io::stdin().lock().read_line(&mut line).map_err(|e| CliError::new(e, help))?;
            line
        }
        (None, None) => return Err(CliError::usage("no join token was given", help)),
    };
    let mut text = Zeroizing::new(text);
    // Terminals and mail programs wrap a line as long as a token.
    text.retain(|c| !c.is_whitespace());
    JoinToken::parse(unquote(&text)).map_err(|error| CliError::usage(error.to_string(), help))
}

/// A member of an older release admits nobody while its model loads, which can take many minutes.
async fn join_when_ready(
    address: SocketAddr,
    token: &JoinToken,
    keypair: &Keypair,
) -> Result<Admission, transfer::JoinError> {
    let mut waits = false;
    loop {
        match transfer::join(address, token, keypair).await {
            Err(transfer::JoinError::Refused(busy @ JoinRefusal::Busy)) => {
                if !std::mem::replace(&mut waits, true) {
                    tracing::info!("waiting for {address}: {busy}");
                }
                tokio::time::sleep(JOIN_RETRY).await;
            }
            answer => return answer,
        }
    }
}

/// A request to join names no site, so the joiner counts.
fn check_room<'a>(site: &str, members: impl Iterator<Item = &'a Contact>) -> Result<(), CliError> {
    if members.filter(|it| it.site == site).count() < SITE_NODES_MAX {
        return Ok(());
    }
    Err(CliError::new(
        format!("the site {site:?} has reached its limit of {SITE_NODES_MAX} members"),
        "join with another --site; dead members count too, until `dynamo-node nodes remove`",
    ))
}

/// Proves the token to a member and takes what it gives.
pub(crate) async fn admission(
    dir: &DataDir,
    args: &JoinArgs,
    token: &JoinToken,
    addresses: &[SocketAddr],
) -> Result<Membership, CliError> {
    if token.fields.expires < Clock::unix() {
        return Err(CliError::new(
            format!(
                "the join token has expired, {} ago by this machine's clock",
                Clock::unix().apart(token.fields.expires)
            ),
            "check the clock, or make a new one on a member: dynamo-node token --out FILE",
        ));
    }
    let mut last = None;
    for address in addresses {
        match join_when_ready(*address, token, &dir.keypair).await {
            Ok(admission) => {
                check_room(&dir.config.node.site, admission.members.iter().map(|(_, it)| it))?;
                let membership = Membership::admitted(token.fields.issuer, &admission);
                for (cert, contact) in admission.members.clone() {
                    let node = cert.node;
                    put(&dir.records, "member", &node.0, &KnownMember { cert, contact })?;
                }
                dir.records.delete("cluster", b"secrets").map_err(database_error)?;
                tracing::info!(cluster = %membership.cluster(), peer = %address, "admitted");
                return Ok(membership);
            }
            Err(error) => last = Some((address, error)),
        }
    }
    let (address, error) = last.ok_or_else(|| {
        CliError::usage(format!("{:?} names no address", args.peer), "give a member's host:port")
    })?;
    let help = match error {
        transfer::JoinError::Clocks { .. } => "set both clocks right, for example with NTP",
        transfer::JoinError::Refused(JoinRefusal::Revoked | JoinRefusal::UsedUp) => {
            "`dynamo-node token ls` on a member lists the tokens"
        }
        transfer::JoinError::Refused(JoinRefusal::Full(_)) => {
            "dead members count too; remove them with `dynamo-node nodes remove`, or start another cluster"
        }
        _ => {
            "check the token and the address (the cluster port, not the HTTP port); `dynamo-node status` on the member shows whether it runs"
        }
    };
    Err(CliError::new(format!("could not join through {address}: {error}"), help))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_site_names_its_limit_and_leaves_room_in_others() {
        let members = vec![Contact { site: "a".into(), ..Contact::default() }; 256];
        let error = check_room("a", members.iter()).unwrap_err().to_string();
        assert!(error.contains("limit of 256 members"), "{error}");
        assert!(check_room("a", members.iter().skip(1)).is_ok());
        assert!(check_room("b", members.iter()).is_ok());
    }
}
