//! From a command line to a running node: identity, membership, parts, listeners, tasks.

use crate::cli::args::{JoinArgs, NodeArgs};
use crate::clock::Clock;
use crate::cluster::membership::{KnownMember, Membership};
use crate::cluster::{duplicate, join};
use crate::config::Config;
use common::files::{read_text, write_secret};
use common::{CliError, entropy};
use protocol::event::Contact;
use protocol::hash::HASH_VERSION;
use protocol::id::{Incarnation, NodeId};
use protocol::sign::Keypair;
use protocol::trust::{JoinToken, LABEL_ISSUER, TokenFields, UnixTime};
use protocol::wire::handshake::{Hello, VERSION, VERSION_MIN};
use protocol::wire::join::{Admission, JoinRefusal};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tiers::{Identity, IdentityError, Opening, Records};

pub(crate) mod compose;
mod example;

/// How long the first token of a cluster is valid, and how many nodes it admits per member.
const FIRST_TOKEN_SECONDS: u64 = 30 * 24 * 3600;
const FIRST_TOKEN_USES: u32 = 256;
const JOIN_RETRY: Duration = Duration::from_secs(1);
/// A node that has just moved counts as started so much later. Of two processes with one identity the
/// earlier wins, and that must be the original even if it is rebooting or its clock is ahead.
const MOVED_YIELDS_MS: u64 = 10 * 60 * 1000;

/// Reads a typed record.
pub(crate) fn get<T: DeserializeOwned>(
    records: &Records,
    kind: &str,
    key: &[u8],
) -> Result<Option<T>, CliError> {
    let bytes = records.get(kind, key).map_err(record_fault)?;
    bytes.map(|bytes| protocol::wire::decode(&bytes).map_err(record_fault)).transpose()
}

/// Writes a typed record; durable when it returns.
pub(crate) fn put<T: Serialize>(
    records: &Records,
    kind: &str,
    key: &[u8],
    value: &T,
) -> Result<(), CliError> {
    let bytes = protocol::wire::encode(value).map_err(record_fault)?;
    records.put(kind, key, &bytes).map_err(record_fault)
}

fn record_fault(error: impl std::fmt::Display) -> CliError {
    let help =
        "check the disk; a damaged data folder can be moved away, then join the cluster again";
    CliError::new(format!("cannot use the records in the data folder: {error}"), help)
}

fn identity(dir: &Path, args: &NodeArgs) -> Result<Identity, CliError> {
    let opening = match (args.new_identity, args.moved) {
        (true, _) => Opening::New,
        (_, true) => Opening::Moved,
        _ => Opening::Same,
    };
    let seed = entropy()?;
    Identity::load_or_create(dir, opening, move || seed).map_err(|error| {
        let help = match error {
            IdentityError::OtherMachine => {
                "if the original node is gone, start once with --moved to go on as that node; if \
                 this is a copy, join with --new-identity"
            }
            IdentityError::Absent(_) => "give --data-dir the folder that was moved",
            _ => "restore node.key and its permissions, or give the folder a new identity with --new-identity",
        };
        CliError::new(error, help)
    })
}

/// What a data folder holds, opened by this process alone.
pub(crate) struct DataDir {
    config: Config,
    keypair: Keypair,
    incarnation: Incarnation,
    records: Arc<Records>,
    membership: Option<Membership>,
    /// The site's level as it was last saved.
    level: u16,
    /// The argument of `join`.
    peer: Option<String>,
}

impl DataDir {
    fn open(args: &NodeArgs) -> Result<Self, CliError> {
        let config = Config::load(args)?;
        crate::logging::start(&config.log)?;
        let dir = &config.node.data_dir;
        let help = "stop any node that uses this folder, or choose a writable one with --data-dir (default: below $HOME)";
        std::fs::create_dir_all(dir).map_err(|error| {
            CliError::new(format!("cannot create {}: {error}", dir.display()), help)
        })?;
        let full = "the disk is full: free some space and start again; nothing is lost";
        let records = Records::open(dir).map_err(|error| {
            let is_full = error.to_string().contains("No space left");
            CliError::new(error, if is_full { full } else { help })
        })?;
        let level = get(&records, "cluster", b"level")?.unwrap_or(VERSION_MIN);
        if level > VERSION {
            return Err(CliError::new(
                format!(
                    "{} is at level {level}, and this release supports up to {VERSION}",
                    dir.display()
                ),
                "install the newer release again; going back works only until the level has risen",
            ));
        }
        let identity = identity(dir, args)?;
        if args.new_identity {
            records.delete("cluster", b"self").map_err(record_fault)?;
            for member in records.keys("member").map_err(record_fault)? {
                records.delete("member", &member).map_err(record_fault)?;
            }
        }
        duplicate::check(dir, args.new_identity)?;
        let started = get(&records, "boot", b"started")?;
        if started.is_some() {
            records.delete("boot", b"started").map_err(record_fault)?;
        }
        let yields = if identity.has_moved() { MOVED_YIELDS_MS } else { 0 };
        let nonce = Incarnation::nonce_at(
            started.unwrap_or_else(|| Clock::unix_ms() + yields),
            u64::from_le_bytes(entropy()?),
        );
        let incarnation = records.next_incarnation(nonce).map_err(record_fault)?;
        let membership: Option<Membership> = get(&records, "cluster", b"self")?;
        let keypair = Keypair::from_seed(identity.seed());
        if membership.as_ref().is_some_and(|known| known.cert.node != keypair.node()) {
            return Err(CliError::new(
                format!("the node key in {} does not match the stored membership", dir.display()),
                "bring the original node.key back, or start with --new-identity and join again",
            ));
        }
        Ok(Self {
            config,
            keypair,
            incarnation,
            records: Arc::new(records),
            membership,
            level,
            peer: None,
        })
    }

    fn node(&self) -> NodeId {
        self.keypair.node()
    }

    /// Where others reach this node.
    fn contact(&self) -> Contact {
        let cluster = &self.config.cluster;
        let addresses = if cluster.advertise.is_empty() {
            vec![cluster.listen]
        } else {
            cluster.advertise.clone()
        };
        Contact {
            cluster: addresses.iter().map(ToString::to_string).collect(),
            http: self.config.http.url(self.config.http.listen),
            site: self.config.node.site.clone(),
        }
    }

    fn save(&self, membership: &Membership) -> Result<(), CliError> {
        put(&self.records, "cluster", b"self", membership)
    }
}

/// What a node says first to other members.
pub(crate) fn hello(membership: &Membership, incarnation: Incarnation, contact: Contact) -> Hello {
    Hello {
        version: VERSION,
        version_min: VERSION_MIN,
        hash_version: HASH_VERSION,
        cluster: membership.cluster(),
        node: membership.cert.node,
        incarnation,
        cert: membership.cert.clone(),
        contact,
    }
}

/// The salt root that `cluster.secret_file` stands for.
fn secret(config: &crate::config::Config) -> Result<Option<[u8; 32]>, CliError> {
    let Some(file) = &config.cluster.secret_file else { return Ok(None) };
    let wrong = |why: String| {
        let help = "make it with `umask 077; openssl rand -hex 32 > FILE`, and keep a copy";
        CliError::usage(format!("cluster.secret_file {}: {why}", file.display()), help)
    };
    let secret = common::files::read_secret(file).map_err(|error| wrong(error.to_string()))?;
    crate::http::reread::check_owner_only(file, "the cluster's secret")?;
    if secret.len() < 32 {
        return Err(wrong("it has fewer than 32 characters".into()));
    }
    Ok(Some(blake3::derive_key("dynamo-node 2026-12 salt root", secret.as_bytes())))
}

/// `dynamo-node start`: founds a cluster, or goes on as the member the data folder says.
pub(crate) async fn start(args: &NodeArgs) -> Result<(), CliError> {
    let home = DataDir::open(args)?;
    let membership = match &home.membership {
        Some(membership) => membership.clone(),
        None => {
            let entropy = [entropy()?, entropy()?, secret(&home.config)?.map_or_else(entropy, Ok)?];
            let membership = Membership::found(home.node(), entropy);
            home.save(&membership)?;
            tracing::info!(cluster = %membership.cluster(), "created a cluster");
            membership
        }
    };
    offer_join(&home, &membership)?;
    compose::run(home, membership, Vec::new()).await
}

/// Writes the first join token and says how to use it.
fn offer_join(home: &DataDir, membership: &Membership) -> Result<(), CliError> {
    let Some(issuing) = membership.issuing() else { return Ok(()) };
    let file = home.config.node.data_dir.join("join-token");
    let addresses = home.contact().cluster;
    let peer = addresses.first().cloned().unwrap_or_default();
    if token_is_stale(&file, membership) {
        let fields = TokenFields {
            cluster: membership.cluster(),
            issuer: membership.issuer,
            serial: u64::from_le_bytes(entropy()?),
            expires: UnixTime(Clock::unix().0 + FIRST_TOKEN_SECONDS),
            uses: FIRST_TOKEN_USES,
            labels: vec![LABEL_ISSUER.into()],
            addresses,
        };
        write_secret(&file, &JoinToken::issue(&issuing, fields).to_text(), true)?;
    }
    let local = home.config.cluster.listen.ip().is_loopback();
    tracing::info!(
        "another node joins with: dynamo-node join {peer} --token-file TOKEN \
         (TOKEN is a copy of {}{})",
        file.display(),
        if local { "; for other machines, start this node with --listen ADDRESS:PORT" } else { "" }
    );
    Ok(())
}

/// True when there is no readable token of this cluster that is valid for another hour.
fn token_is_stale(file: &Path, membership: &Membership) -> bool {
    let text = read_text(file).map(zeroize::Zeroizing::new);
    let token = text.ok().and_then(|text| JoinToken::parse(&text).ok());
    token.is_none_or(|token| {
        let fields = &token.fields;
        fields.expires.0 < Clock::unix().0 + 3600 || fields.issuer != membership.issuer
    })
}

/// `dynamo-node join`: asks a member to be admitted, or goes on as a member.
pub(crate) async fn join(args: &JoinArgs) -> Result<(), CliError> {
    let home = DataDir { peer: Some(args.peer.clone()), ..DataDir::open(&args.node)? };
    // An issuer renews its own certificate.
    let valid =
        |known: &&Membership| Clock::unix() <= known.cert.expires || known.issuing().is_some();
    let known = home.membership.as_ref().filter(valid);
    let addresses = match join::resolve(&args.peer).await {
        // A member knows other members, and looks the name up again while it is alone.
        Err(fault) if known.is_some() && fault.code() == 1 => Vec::new(),
        resolved => resolved?,
    };
    let membership = match known {
        Some(known) => {
            let token = args.token_file.as_ref().map(|_| join::token(args)).transpose()?;
            if token.is_some_and(|token| token.fields.issuer != known.issuer) {
                return Err(CliError::new(
                    format!("this data folder belongs to the cluster {}", known.cluster()),
                    "join another cluster with another --data-dir, or with --new-identity",
                ));
            }
            tracing::info!(cluster = %known.cluster(), "already a member; no token is needed");
            known.clone()
        }
        None => {
            if let Some(expired) = &home.membership {
                let ago = Clock::unix().apart(expired.cert.expires);
                tracing::warn!(
                    "this node's certificate expired {ago} ago by this machine's clock, so it needs a token"
                );
            }
            let membership = admission(&home, args, &addresses).await?;
            home.save(&membership)?;
            membership
        }
    };
    compose::run(home, membership, addresses).await
}

/// A member admits nobody while its model loads, which can take many minutes.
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

/// Proves the token to a member and takes what it gives.
async fn admission(
    home: &DataDir,
    args: &JoinArgs,
    addresses: &[SocketAddr],
) -> Result<Membership, CliError> {
    let token = join::token(args)?;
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
        match join_when_ready(*address, &token, &home.keypair).await {
            Ok(admission) => {
                let membership = Membership::admitted(token.fields.issuer, &admission);
                for (cert, contact) in admission.members.clone() {
                    let node = cert.node;
                    put(&home.records, "member", &node.0, &KnownMember { cert, contact })?;
                }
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
        _ => {
            "check the token and the address (the cluster port, not the HTTP port); `dynamo-node status` on the member shows whether it runs"
        }
    };
    Err(CliError::new(format!("could not join through {address}: {error}"), help))
}
