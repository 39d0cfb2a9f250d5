//! One typed configuration: its keys, their checks, and which of them a reload can change.

mod changes;
mod check;
mod engine;
mod flags;
mod mock;
mod nvme;
mod otlp;
mod patterns;
mod placement;
pub(crate) mod recipe;
mod server;
mod sockets;
mod transfer;

pub(crate) use changes::Changes;
pub(crate) use engine::{EngineConfig, Kind, MODELS_MAX};
pub(crate) use flags::{JoinArgs, NodeArgs, without_empty_variables};
pub(crate) use mock::MockSettings;
pub(crate) use nvme::{NvmeSettings, NvmeSize};
pub(crate) use otlp::OtlpConfig;
pub(crate) use patterns::{HostPattern, OriginPattern, host_name};
pub(crate) use placement::PlacementConfig;

use common::CliError;
use common::address::{CLUSTER_PORT, HTTP_PORT};
use common::files::{expand, expand_model, lookalike_hint, read_text};
use protocol::time::Span;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The configuration in force. A reload replaces it.
pub(crate) type LiveConfig = std::sync::Arc<arc_swap::ArcSwap<Config>>;

/// Everything a node can be told. `deploy/dynamo-node.toml` documents every key.
#[derive(Deserialize, Debug, Clone, Default)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Config {
    pub(crate) node: NodeConfig,
    pub(crate) http: HttpConfig,
    pub(crate) cluster: ClusterConfig,
    pub(crate) gossip: GossipConfig,
    pub(crate) placement: PlacementConfig,
    pub(crate) engine: engine::EngineList,
    pub(crate) dram: DramConfig,
    pub(crate) nvme: NvmeSettings,
    pub(crate) kv: kvstore::Retention,
    pub(crate) bucket: bucket::Config,
    pub(crate) audit: AuditConfig,
    pub(crate) transfer: transfer::TransferSettings,
    pub(crate) log: LogConfig,
    pub(crate) otlp: OtlpConfig,
}

/// `[node]`
#[derive(Deserialize, Debug, Clone)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct NodeConfig {
    /// Folder for identity, membership and blocks.
    pub(crate) data_dir: PathBuf,
    /// Site name.
    pub(crate) site: String,
    /// What requests can require or prefer.
    pub(crate) labels: Vec<String>,
    /// Labels that keep away requests that do not name them.
    pub(crate) taints: Vec<String>,
    /// Seconds that a node which is told to stop waits for its requests.
    pub(crate) drain_s: u32,
}

/// `[http]`
#[derive(Deserialize, Debug, Clone, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct HttpConfig {
    /// Listener.
    #[serde(deserialize_with = "sockets::one")]
    pub(crate) listen: SocketAddr,
    /// Separate listener for /admin/v1.
    #[serde(deserialize_with = "sockets::optional")]
    pub(crate) admin_listen: Option<SocketAddr>,
    /// File of tenants and their API keys.
    pub(crate) keys: Option<PathBuf>,
    /// Callers need a key even while neither that file nor the cluster has one.
    pub(crate) require_keys: bool,
    /// PEM file of the certificate chain of `listen`; with `tls_key`.
    pub(crate) tls_cert: Option<PathBuf>,
    /// PEM file of its private key.
    pub(crate) tls_key: Option<PathBuf>,
    /// Allow any listener and any host name without API keys.
    pub(crate) insecure: bool,
    /// Host names that are served in addition to those of loopback.
    pub(crate) allowed_hosts: Vec<HostPattern>,
    /// Origins of web pages that may call the API.
    pub(crate) allowed_origins: Vec<OriginPattern>,
    /// Longest request body.
    pub(crate) max_body_mib: u32,
    /// Silence after which a connection without a whole request is closed.
    pub(crate) idle_s: u64,
    /// How long stored responses are kept.
    pub(crate) responses_h: u64,
    /// Room for those that this node keeps.
    pub(crate) responses_mib: u32,
    /// Lines that are left out of prompts because they change in every call.
    pub(crate) volatile_lines: frontend::VolatileLines,
}

impl HttpConfig {
    pub(crate) fn has_keys(&self) -> bool {
        self.keys.is_some() || self.require_keys
    }

    /// The URL of a listener at `address`.
    pub(crate) fn url(&self, address: SocketAddr) -> String {
        let scheme = if self.tls_cert.is_some() { "https" } else { "http" };
        format!("{scheme}://{address}")
    }
}

/// `[cluster]`
#[derive(Deserialize, Debug, Clone)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct ClusterConfig {
    /// Listener, UDP and TCP.
    #[serde(deserialize_with = "sockets::one")]
    pub(crate) listen: SocketAddr,
    /// Addresses others use; empty means the listener's own.
    #[serde(deserialize_with = "sockets::list")]
    pub(crate) advertise: Vec<SocketAddr>,
    /// File whose content a new cluster derives its prefix hashes and its key for the bucket from.
    pub(crate) secret_file: Option<PathBuf>,
}

/// `[gossip]`
#[derive(Deserialize, Debug, Clone)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct GossipConfig {
    /// Between heartbeats.
    pub(crate) heartbeat_ms: u64,
    /// Silence until a member is suspect.
    pub(crate) suspect_ms: u64,
    /// Silence until a member is dead.
    pub(crate) dead_ms: u64,
    /// Seconds for which all members must speak a newer wire version before the site's level rises.
    pub(crate) level_after_s: u32,
    /// Between batches of block events.
    pub(crate) batch_ms: u64,
}

/// `[dram]`
#[derive(Deserialize, Debug, Clone)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct DramConfig {
    /// Size of the DRAM tier.
    pub(crate) mib: u64,
}

/// `[audit]`
#[derive(Deserialize, Debug, Clone)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct AuditConfig {
    /// Entries are kept at least so long.
    pub(crate) keep_days: u32,
    /// The usage of a day is kept so long.
    pub(crate) usage_days: u32,
}

/// `[log]`
#[derive(Deserialize, Debug, Clone)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct LogConfig {
    /// `text` or `json`.
    pub(crate) format: String,
    /// Filter, as `info` or `info,gossip=debug`.
    pub(crate) level: String,
}

impl ClusterConfig {
    /// The IP addresses that it names.
    pub(crate) fn addresses(&self) -> Vec<std::net::IpAddr> {
        self.advertise.iter().chain([&self.listen]).map(SocketAddr::ip).collect()
    }

    /// The salt root that `secret_file` stands for.
    pub(crate) fn secret(&self) -> Result<Option<[u8; 32]>, CliError> {
        let Some(file) = &self.secret_file else { return Ok(None) };
        let wrong = |why: String| {
            let help = "make it with `umask 077; openssl rand -hex 32 > FILE`, and keep a copy";
            CliError::usage(format!("cluster.secret_file {}: {why}", file.display()), help)
        };
        let secret = common::files::read_secret(file).map_err(|error| wrong(error.to_string()))?;
        common::files::check_owner_only(file, "the cluster's secret")?;
        if secret.len() < 32 {
            return Err(wrong("it has fewer than 32 characters".into()));
        }
        Ok(Some(blake3::derive_key("dynamo-node 2026-12 salt root", secret.as_bytes())))
    }
}

impl GossipConfig {
    pub(crate) fn apply(&self, to: &mut gossip::Config) {
        to.level_after = Span::secs(self.level_after_s.into());
        to.batch_every = Span::millis(self.batch_ms);
        to.heartbeat_every = Span::millis(self.heartbeat_ms);
        to.suspect_after = Span::millis(self.suspect_ms);
        to.dead_after = Span::millis(self.dead_ms);
    }
}

impl AuditConfig {
    pub(crate) fn keep(&self) -> Duration {
        Duration::from_secs(u64::from(self.keep_days) * 86_400)
    }
}

impl Default for NodeConfig {
    fn default() -> Self {
        let (labels, taints) = Default::default();
        Self { data_dir: default_data_dir(), site: "default".into(), labels, taints, drain_s: 20 }
    }
}

impl Default for HttpConfig {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], HTTP_PORT)),
            admin_listen: None,
            keys: None,
            require_keys: false,
            tls_cert: None,
            tls_key: None,
            insecure: false,
            allowed_hosts: Vec::new(),
            allowed_origins: Vec::new(),
            max_body_mib: 32,
            idle_s: 60,
            responses_h: 720,
            responses_mib: 256,
            volatile_lines: frontend::VolatileLines::default(),
        }
    }
}

impl Default for ClusterConfig {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], CLUSTER_PORT)),
            advertise: Vec::new(),
            secret_file: None,
        }
    }
}

impl Default for GossipConfig {
    fn default() -> Self {
        Self {
            heartbeat_ms: 500,
            suspect_ms: 2000,
            dead_ms: 4000,
            level_after_s: 600,
            batch_ms: 50,
        }
    }
}

impl Default for DramConfig {
    fn default() -> Self {
        Self { mib: 256 }
    }
}

impl Default for AuditConfig {
    fn default() -> Self {
        Self { keep_days: 190, usage_days: 800 }
    }
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { format: "text".into(), level: "info".into() }
    }
}

fn default_data_dir() -> PathBuf {
    let set = |name| std::env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from);
    let home = set("HOME").unwrap_or_else(|| PathBuf::from("/var/lib"));
    set("XDG_DATA_HOME").unwrap_or_else(|| home.join(".local/share")).join("dynamo-node")
}

/// Parses a configuration file's text; errors name the key, and for an unknown key the nearest
/// known one.
pub(crate) fn parse(text: &str, file: &Path) -> Result<Config, CliError> {
    toml::from_str(text).map_err(|error| {
        let mut message = error.message().to_owned();
        let place = error.span().map_or(String::new(), |span| {
            let line = text.get(..span.start).unwrap_or("").matches('\n').count();
            message += lookalike_hint(text, line + 1);
            let key = text.lines().nth(line).and_then(|line| line.split_once('='));
            let key = key.map_or(String::new(), |(key, _)| format!(" `{}`", key.trim()));
            format!(" line {}{key}", line + 1)
        });
        let help = nearest_key(&message).map_or_else(
            || "`dynamo-node config` prints every key, its unit and its default".to_owned(),
            |key| format!("did you mean `{key}`? `dynamo-node config` prints every key"),
        );
        CliError::usage(format!("{}{place}: {message}", file.display()), help)
    })
}

/// From serde's "unknown field `a`, expected one of `b`, `c`", the name nearest to `a`.
fn nearest_key(message: &str) -> Option<String> {
    let mut names = message.split('`').skip(1).step_by(2);
    if !message.starts_with("unknown field") {
        return None;
    }
    let unknown = names.next()?.to_owned();
    names
        .map(|known| (strsim::jaro_winkler(&unknown, known), known.to_owned()))
        .filter(|(likeness, _)| *likeness >= 0.8)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, known)| known)
}

impl Config {
    /// File, then variables and flags (clap has merged those two), then checks.
    pub(crate) fn load(args: &NodeArgs) -> Result<Self, CliError> {
        let mut config = match &args.config {
            None => Self::default(),
            Some(file) => {
                let text = read_text(file).map_err(|error| {
                    CliError::usage(
                        format!("cannot read the configuration file {}: {error}", file.display()),
                        "check the path of the configuration file",
                    )
                })?;
                parse(&text, file)?
            }
        };
        config.expand_paths();
        config.apply(args);
        let awaits_recipe = config.take_recipe(args)?;
        config.engine.apply(args)?;
        if awaits_recipe {
            config.engine.0 = vec![EngineConfig { kind: Kind::None, ..EngineConfig::default() }];
        }
        config.check()?;
        Ok(config)
    }

    /// The tenants that have a maximum age.
    pub(crate) fn max_ages(&self) -> BTreeMap<String, u32> {
        self.kv
            .tenants
            .iter()
            .filter_map(|(name, it)| Some((name.clone(), it.max_age_s?)))
            .collect()
    }

    fn expand_paths(&mut self) {
        let http = [
            &mut self.http.keys,
            &mut self.http.tls_cert,
            &mut self.http.tls_key,
            &mut self.cluster.secret_file,
        ];
        let others = [&mut self.node.data_dir, &mut self.nvme.dir, &mut self.otlp.key_file];
        for path in http.into_iter().flatten().chain(others) {
            *path = expand(path);
        }
        if let Some(folder) = self.bucket.folder() {
            self.bucket.url = expand(folder.as_ref()).to_string_lossy().into_owned();
        }
        for engine in &mut self.engine.0 {
            let server = &mut engine.server;
            for path in [&mut engine.mock.script, &mut server.key_file, &mut server.socket] {
                *path = expand(path);
            }
            for text in server.command.first_mut().into_iter().chain([&mut engine.model]) {
                *text = expand_model(text);
            }
        }
    }

    /// The folders that the node would create under a name with `~` or a variable in it.
    fn unexpanded(&self) -> impl Iterator<Item = (&str, &PathBuf)> {
        let folders = [("node.data_dir", &self.node.data_dir), ("nvme.dir", &self.nvme.dir)];
        let odd =
            |dir: &str| dir.starts_with(['~', '$']) || dir.contains("/$") || dir.contains("${");
        folders.into_iter().filter(move |(_, dir)| odd(&dir.to_string_lossy()))
    }

    /// Logs the settings that are valid but probably not what was meant.
    pub(crate) fn warn(&self) {
        for (key, dir) in self.unexpanded() {
            tracing::warn!(
                "{key} is not expanded, because the folder {} exists and stays in use; stop the \
                 node and move that folder to where it was meant to be, or set its full path",
                std::path::absolute(dir).as_ref().unwrap_or(dir).display()
            );
        }
        let local = self.cluster.advertise.iter().find(|address| address.ip().is_loopback());
        if let Some(address) = local.filter(|_| !self.cluster.listen.ip().is_loopback()) {
            tracing::warn!(
                "other machines cannot reach the advertised address {address}; give --advertise \
                 this machine's IP address on the network"
            );
        }
    }

    fn apply(&mut self, args: &NodeArgs) {
        fn set<T: Clone>(place: &mut T, value: Option<&T>) {
            if let Some(value) = value {
                *place = value.clone();
            }
        }
        set(&mut self.node.data_dir, args.data_dir.as_ref());
        set(&mut self.node.site, args.site.as_ref());
        set(&mut self.http.listen, args.http.as_ref());
        if args.admin.is_some() {
            self.http.admin_listen = args.admin;
        }
        self.http.require_keys |= args.require_keys;
        self.http.insecure |= args.insecure_http;
        set(&mut self.cluster.listen, args.listen.as_ref());
        if !args.advertise.is_empty() {
            self.cluster.advertise.clone_from(&args.advertise);
        }
        // Added, not replaced: the flag that a refusal suggests must not lock other callers out.
        self.http.allowed_hosts.extend_from_slice(&args.allow_host);
        self.http.allowed_origins.extend_from_slice(&args.allow_origin);
        set(&mut self.placement.policy, args.policy.as_ref());
        set(&mut self.log.format, args.log_format.as_ref());
    }
}

#[cfg(test)]
mod tests;
