//! A node's data folder: its identity, its membership and its admin key.

use crate::clock::Clock;
use crate::cluster::membership::Membership;
use crate::config::{Config, NodeArgs};
use crate::database::{database_error, get, put};
use crate::logging::{self, FilterHandle};
use common::files::{read_secret, read_text, write_secret};
use common::{CliError, entropy};
use protocol::event::Contact;
use protocol::id::{Incarnation, NodeId};
use protocol::sign::Keypair;
use protocol::wire::handshake::{VERSION, VERSION_MIN};
use std::path::Path;
use std::sync::Arc;
use tiers::{Identity, IdentityError, Opening, Records};
use zeroize::Zeroizing;

/// A node that has just moved counts as started so much later. Of two processes with one identity the
/// earlier wins, and that must be the original even if it is rebooting or its clock is ahead.
const MOVED_YIELDS_MS: u64 = 10 * 60 * 1000;
/// The file that marks a folder as a copy of a running node's.
pub(crate) const MARKER: &str = "duplicate";

pub(crate) fn duplicate_error(marker: &Path, address: &str) -> CliError {
    CliError::new(
        format!("another running process has this node's identity (it was found at {address})"),
        format!(
            "one data folder is a copy of the other: run `dynamo-node join` with --new-identity and \
             a token here, or delete {} if the other process is gone for good",
            marker.display()
        ),
    )
}

/// Refuses a marked folder. A new identity removes the mark.
fn refuse_duplicate(dir: &Path, new_identity: bool) -> Result<(), CliError> {
    let marker = dir.join(MARKER);
    match read_text(&marker) {
        Ok(_) if new_identity => std::fs::remove_file(&marker)
            .map_err(|error| CliError::new(error, format!("delete {}", marker.display()))),
        Ok(address) => Err(duplicate_error(&marker, address.trim())),
        Err(_) => Ok(()),
    }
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
    /// What the configuration is read from.
    pub(crate) args: NodeArgs,
    /// As it was at the start.
    pub(crate) config: Config,
    pub(crate) log_filter: FilterHandle,
    pub(crate) keypair: Keypair,
    pub(crate) incarnation: Incarnation,
    pub(crate) records: Arc<Records>,
    pub(crate) membership: Option<Membership>,
    /// The site's level as it was last saved.
    pub(crate) level: u16,
}

impl DataDir {
    pub(crate) fn open(args: &NodeArgs) -> Result<Self, CliError> {
        let config = Config::load(args)?;
        let log_filter = logging::start(&config.log)?;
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
            for key in ["secrets", "self", "joined"] {
                records.delete("cluster", key.as_bytes()).map_err(database_error)?;
            }
            for kind in ["member", "entry"] {
                let keys = records.keys(kind).map_err(database_error)?;
                records
                    .apply(kind, keys.into_iter().map(|key| (key, None)))
                    .map_err(database_error)?;
            }
        }
        refuse_duplicate(dir, args.new_identity)?;
        let started = get(&records, "boot", b"started")?;
        if started.is_some() {
            records.delete("boot", b"started").map_err(database_error)?;
        }
        let yields = if identity.has_moved() { MOVED_YIELDS_MS } else { 0 };
        let nonce = Incarnation::nonce_at(
            started.unwrap_or_else(|| Clock::unix_ms() + yields),
            u64::from_le_bytes(entropy()?),
        );
        let incarnation = records.next_incarnation(nonce).map_err(database_error)?;
        let membership: Option<Membership> = get(&records, "cluster", b"self")?;
        let keypair = Keypair::from_seed(identity.seed());
        if membership.as_ref().is_some_and(|known| known.cert.node != keypair.node()) {
            return Err(CliError::new(
                format!("the node key in {} does not match the stored membership", dir.display()),
                "bring the original node.key back, or start with --new-identity and join again",
            ));
        }
        let (args, records) = (args.clone(), Arc::new(records));
        Ok(Self { args, config, log_filter, keypair, incarnation, records, membership, level })
    }

    pub(crate) fn node(&self) -> NodeId {
        self.keypair.node()
    }

    /// Saves the site, and warns if it has changed: a forgotten `--site` would move the node without a word.
    pub(crate) fn note_site(&self) -> Result<(), CliError> {
        let site = &self.config.node.site;
        if protocol::site::check_sites(std::slice::from_ref(site)).is_err() {
            tracing::warn!(
                "no tenant can be bound to the site {site:?}; choose a name without commas and other than `none`"
            );
        }
        match get::<String>(&self.records, "cluster", b"site")? {
            Some(before) if before == *site => return Ok(()),
            Some(before) => tracing::warn!(
                "this node has moved from the site {before:?} to {site:?}; if it should not, give --site"
            ),
            None => {}
        }
        put(&self.records, "cluster", b"site", site)
    }

    /// Where others reach this node.
    pub(crate) fn contact(&self) -> Contact {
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

    /// The key of the admin routes. It is made once, and kept in the file `admin-key`.
    pub(crate) fn admin_key(&self) -> Result<Zeroizing<String>, CliError> {
        let file = self.config.node.data_dir.join("admin-key");
        if let Ok(key) = read_secret(&file) {
            return Ok(key);
        }
        let hex: Vec<String> = entropy::<24>()?.iter().map(|b| format!("{b:02x}")).collect();
        let key = Zeroizing::new(hex.concat());
        write_secret(&file, &key, true)?;
        Ok(key)
    }

    pub(crate) fn save(&self, membership: &Membership) -> Result<(), CliError> {
        put(&self.records, "cluster", b"self", membership)
    }
}
