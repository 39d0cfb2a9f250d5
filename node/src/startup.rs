//! `start` and `join`: from a command line to a member of a cluster.

mod base;
mod compose;
mod example;
mod listen;
mod machines;
pub(crate) mod reload;
mod run;

use crate::clock::Clock;
use crate::cluster::join;
use crate::cluster::membership::Membership;
use crate::config::{JoinArgs, NodeArgs};
use crate::data_dir::DataDir;
use common::{CliError, entropy};
use std::net::SocketAddr;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Comes first, because SIGHUP ends a process that does not listen to it.
fn hangups() -> Result<Signal, CliError> {
    signal(SignalKind::hangup()).map_err(CliError::bug)
}

async fn run(
    dir: DataDir,
    membership: Membership,
    peer: Option<(String, Vec<SocketAddr>)>,
    hangups: Signal,
) -> Result<(), CliError> {
    if dir.config.cluster.secret()?.is_some_and(|secret| secret != membership.salt_root.1) {
        tracing::warn!(
            "this cluster was not created from cluster.secret_file, and goes on with its own secret; a \
             new cluster with that file will not find its objects"
        );
    }
    dir.note_site()?;
    run::run(dir, membership, peer, hangups).await
}

/// `dynamo-node start`: founds a cluster, or goes on as the member the data folder says.
pub(crate) async fn start(args: &NodeArgs) -> Result<(), CliError> {
    let (hangups, mut dir) = (hangups()?, DataDir::open(args)?);
    listen::choose(&mut dir, &[])?;
    let membership = match &dir.membership {
        Some(membership) => membership.clone(),
        None => {
            let entropy =
                [entropy()?, entropy()?, dir.config.cluster.secret()?.map_or_else(entropy, Ok)?];
            let membership = Membership::found(dir.node(), entropy);
            dir.save(&membership)?;
            tracing::info!(cluster = %membership.cluster(), "created a cluster");
            membership
        }
    };
    run(dir, membership, None, hangups).await
}

/// `dynamo-node join`: asks a member to be admitted, or goes on as a member.
pub(crate) async fn join(args: &JoinArgs) -> Result<(), CliError> {
    let node = NodeArgs { mirror: args.mirror, ..args.node.clone() };
    let (hangups, mut dir) = (hangups()?, DataDir::open(&node)?);
    // An issuer renews its own certificate.
    let valid =
        |known: &Membership| Clock::unix() <= known.cert.expires || known.issuing().is_some();
    let known = dir.membership.clone().filter(valid);
    let addresses = match join::resolve(&args.peer).await {
        // A member knows other members, and looks the name up again while it is alone.
        Err(fault) if known.is_some() && fault.code() == 1 => Vec::new(),
        resolved => resolved?,
    };
    listen::choose(&mut dir, &addresses)?;
    let membership = match known {
        Some(known) => {
            let token = args.token_file.as_ref().map(|_| join::token(args)).transpose()?;
            if token.is_some_and(|token| token.fields.cluster != known.cluster()) {
                return Err(CliError::new(
                    format!("this data folder belongs to the cluster {}", known.cluster()),
                    "join another cluster with another --data-dir, or with --new-identity",
                ));
            }
            tracing::info!(cluster = %known.cluster(), "already a member; no token is needed");
            known
        }
        None => {
            if let Some(expired) = &dir.membership {
                let ago = Clock::unix().apart(expired.cert.expires);
                tracing::warn!(
                    "this node's certificate expired {ago} ago by this machine's clock, so it needs a token"
                );
            }
            let token = join::token(args)?;
            base::try_out(&dir.config).await?;
            let membership = join::admission(&dir, args, &token, &addresses).await?;
            dir.save(&membership)?;
            membership
        }
    };
    run(dir, membership, Some((args.peer.clone(), addresses)), hangups).await
}
