//! Starts a guest or attaches to it, anew for each of its lives.

use super::connector::{self, Listener};
use super::dialect::{Setup, sglang, vllm};
use super::endpoint::{Endpoint, ServerError};
use super::events::Feed;
use super::process::{self, Process};
use super::server::{Server, template_file};
use super::{lock, random};
use protocol::block::{CacheRule, StorageNamespace};
use protocol::event::INDEX_GRANULE;
use protocol::id::EngineId;
use reqwest::{Client, Url};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::process::Command;

/// Between two looks at an engine that loads, and between two lines about that.
const LOOK_EVERY: Duration = Duration::from_millis(100);
const PROGRESS_EVERY: Duration = Duration::from_secs(15);
/// Between two notes of its shared memory, in case it fails.
const NOTE_EVERY: Duration = Duration::from_secs(2);
/// An engine that loads is given up when its log is silent for so long. Downloads are silent.
const LOADING_SILENCE_MAX: Duration = Duration::from_secs(3600);
/// Longest wait for the connector of a child, and of a server that may have none.
const CONNECTOR_WITHIN: [Duration; 2] = [Duration::from_secs(20), Duration::from_secs(2)];

/// Pauses before the node starts an engine again that failed at its first start. The last process may
/// still have held its GPU memory or its port.
const RETRIES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(4)];
/// The flags that load the node's code, and words in an error that blame it. The engine then starts
/// without the first of them that it still has.
const BLAME: [(&str, &[&str]); 3] = [
    (NIXL, &["nixl", "ucx"]),
    (
        CONNECTOR,
        &[
            "connector",
            "dynamo_node/vllm",
            "dynamo_node.vllm",
            "dynamo_node/sglang",
            "named 'dynamo_node'",
            "hicache",
            "hierarchical",
            "host memory",
            "page_size",
            "page size",
        ],
    ),
    (vllm::GUARD_FLAG, &["middleware", "dynamo_node"]),
];

/// The variable that turns the CUDA copier off. It counts among the node's flags.
const COPIER: &str = "DYNAMO_COPIER";
/// So do the connector's flags together, and NixlConnector.
const CONNECTOR: &str = "the connector";
const NIXL: &str = "NixlConnector";

const HYBRID: &str = "with SGLang that is not supported for sliding windows or recurrent state; use \
    vLLM, or set engine.server.connector = false";

/// Flags that the node must decide.
const RESERVED: [&str; 5] = ["--host", "--port", "--uds", "--api-key", "--served-model-name"];
/// The node's flags for an engine that generates nothing.
const FOR_POOLING: [&str; 9] = [
    "--model-path",
    "--revision",
    "--host",
    "--port",
    "--served-model-name",
    "--config",
    vllm::GUARD_FLAG,
    "--disable-uvicorn-access-log",
    "--sleep-on-idle",
];
/// With these, the ranks' KV events go to a run of ports instead of a Unix socket.
const DATA_PARALLEL: [&str; 6] = [
    "--data-parallel-size",
    "-dp",
    "--dp-size",
    "--dp",
    "--attn-dp-size",
    "--attention-data-parallel-size",
];
/// Unless they are set: every listener on loopback, no reports to the engine's makers, a prompt log.
const ENVIRONMENT: [(&str, &str); 5] = [
    ("SGLANG_HOST_IP", "127.0.0.1"),
    ("VLLM_HOST_IP", "127.0.0.1"),
    ("GLOO_SOCKET_IFNAME", "lo"),
    ("VLLM_NO_USAGE_STATS", "1"),
    ("PYTHONUNBUFFERED", "1"),
];

/// Which engine a guest is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GuestKind {
    /// vLLM.
    Vllm,
    /// SGLang.
    Sglang,
    /// Any OpenAI-compatible server.
    OpenAi,
}

impl GuestKind {
    /// As `--engine` names it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Vllm => "vllm",
            Self::Sglang => "sglang",
            Self::OpenAi => "openai",
        }
    }
}

/// How to get at a guest.
pub struct Settings {
    /// Its number on this node.
    pub engine: EngineId,
    /// Which engine it is.
    pub kind: GuestKind,
    /// Where it runs.
    pub place: Place,
    /// The context that the operator has set, or 0.
    pub context: u32,
    /// Whether the blocks of vLLM or SGLang are to be shared.
    pub connector: bool,
    /// Where vLLM's NixlConnector listens, if it is to be used.
    pub nixl: Option<SocketAddr>,
    /// Longest wait for a test request.
    pub stall: Duration,
}

/// Where a guest runs.
pub enum Place {
    /// Its operator has started it.
    Attached {
        /// Where.
        endpoint: Endpoint,
        /// Its name for the model.
        model: String,
        /// Its only model will do as well.
        or_only: bool,
        /// ZeroMQ addresses of its KV events and their replay, if it does not tell them.
        events: Option<(String, Option<String>)>,
        /// Where its connector looks for the node.
        socket: PathBuf,
    },
    /// The node starts it.
    Child(Launch),
}

/// How the node starts an engine.
pub struct Launch {
    /// The client to reach it with.
    pub http: Client,
    /// The program, and arguments before the node's; empty takes the engine's own name.
    pub command: Vec<String>,
    /// A path, or a repository on the hub.
    pub model: String,
    /// The repository's revision.
    pub revision: Option<String>,
    /// The served name.
    pub name: String,
    /// Its model is expected to give embeddings or to rerank, and so to have no KV cache.
    pub is_pooling: bool,
    /// More flags.
    pub args: Vec<String>,
    /// More variables.
    pub env: BTreeMap<String, String>,
    /// Its port on loopback; 0 takes a free one.
    pub port: u16,
}

/// A guest that answers.
pub struct Opened {
    /// What it serves.
    pub server: Server,
    pub(super) process: Option<Arc<Process>>,
    pub(super) listener: Option<Listener>,
}

impl Opened {
    /// From now on the server gets messages instead of rendered prompts, for this reason.
    pub fn pass_messages(&mut self, why: &str) {
        self.server.pass_messages(why);
        self.listener = None;
    }

    /// The form of its blocks, as its connector tells it.
    pub fn shared_storage(&self) -> Option<StorageNamespace> {
        self.listener.as_ref().map(Listener::storage)
    }

    /// The form of blocks that stay in the engine.
    pub fn private_storage(&self) -> StorageNamespace {
        StorageNamespace {
            block_tokens: self.server.block_tokens.next_multiple_of(16).max(INDEX_GRANULE),
            kv_dtype: String::new(),
            layout: "guest".into(),
            block_bytes: 0,
            parts: Vec::new(),
            groups: vec![CacheRule::Full],
        }
        // A prefix then counts only up to a place from which the engine is known to go on.
        .with_checkpoints((self.server.quirks.hides_groups && !self.server.feeds.is_empty()).into())
    }
}

/// See the module's text.
pub struct Launcher {
    settings: Settings,
    process: Mutex<Option<Arc<Process>>>,
    /// Flags of the node's that this version of the engine does not have.
    unknown: Mutex<Vec<&'static str>>,
    /// Those that it has failed with, and how.
    failed: Mutex<BTreeMap<&'static str, String>>,
}

fn has_flag(args: &[String], flag: &str) -> bool {
    args.iter().any(|arg| arg.split('=').next().unwrap_or_default().replace('_', "-") == flag)
}

fn value_of<'a>(args: &'a [String], flag: &str) -> Option<&'a str> {
    let at = args.iter().rposition(|arg| has_flag(std::slice::from_ref(arg), flag))?;
    args[at].split_once('=').map(|(_, value)| value).or(args.get(at + 1).map(String::as_str))
}

fn free_port(wanted: u16) -> Result<u16, ServerError> {
    let bound = std::net::TcpListener::bind(("127.0.0.1", wanted)).and_then(|it| it.local_addr());
    bound.map(|address| address.port()).map_err(|error| {
        let help = "stop the program that has it, or set engine.server.port to another one or to 0";
        ServerError::new(format_args!("the engine cannot have port {wanted}: {error}"), help)
    })
}

/// Data-parallel ranks for which ports are set aside.
const RANKS: u16 = 64;

/// The first of a run of free ports, two for each data-parallel rank. They lie below those that the system
/// gives to outgoing connections, which could take one of them at any time.
fn free_ports() -> Result<u16, ServerError> {
    let mut firsts = (0..100).map(|_| 10_000 + (random() % 20_000) as u16);
    let found =
        firsts.find(|first| (*first..first + 2 * RANKS).all(|port| free_port(port).is_ok()));
    found.ok_or_else(|| {
        let help = "give the engine its own --kv-events-config in engine.server.args";
        ServerError::new("no run of ports from 10000 on is free for the KV events", help)
    })
}

/// A Unix socket's path has at most 107 bytes, and vLLM names its own with UUIDs.
const FOLDER_MAX: usize = 107 - 37;

fn unwritable(error: std::io::Error) -> ServerError {
    let message = format!("cannot write to {}: {error}", std::env::temp_dir().display());
    ServerError::new(
        message,
        "set TMPDIR to a folder with a short path that this user can write to",
    )
}

impl Launcher {
    /// Starts nothing yet.
    pub fn new(settings: Settings) -> Self {
        let (process, unknown, failed) = Default::default();
        Self { settings, process, unknown, failed }
    }

    /// [`Self::open`] for the first life. A child whose process fails gets more tries.
    ///
    /// # Errors
    /// That of the last try.
    pub async fn open_first(&self) -> Result<Opened, ServerError> {
        for pause in RETRIES {
            let error = match self.open().await {
                Err(error) if lock(&self.process).is_some() && error.help != process::FLAGS => {
                    error
                }
                opened => return opened,
            };
            let (engine, seconds) = (self.settings.engine.0, pause.as_secs());
            tracing::warn!(engine, "{}; starting it again in {seconds} s", error.message);
            tokio::time::sleep(pause).await;
        }
        self.open().await
    }

    /// How many of the node's flags are left out.
    fn dropped(&self) -> usize {
        lock(&self.unknown).len() + lock(&self.failed).len()
    }

    /// Ends the last life, and returns when the engine has generated a token.
    ///
    /// # Errors
    /// It does not start, cannot be reached or does not have the model.
    pub async fn open(&self) -> Result<Opened, ServerError> {
        self.stop().await;
        let failure = lock(&self.process).as_ref().and_then(|last| last.connector_failure());
        let culprit = |why: &str| {
            if why.contains("by the CUDA copier") { COPIER } else { CONNECTOR }
        };
        lock(&self.failed).extend(failure.map(|why| (culprit(&why), why)));
        let blamed = lock(&self.failed).clone();
        let opened = match &self.settings.place {
            Place::Attached { endpoint, model, or_only, events, socket } => {
                let mut server = endpoint.examine(&self.settings, model, *or_only).await?;
                if let Some((events, replay)) = events {
                    server.feeds =
                        Feed::new(endpoint, 0, events, replay.as_deref()).into_iter().collect();
                }
                server.nixl = self.settings.nixl.is_some();
                self.finish(server, None, Some(socket)).await
            }
            Place::Child(launch) => loop {
                let dropped = self.dropped();
                match self.start(launch).await {
                    Err(_) if self.dropped() > dropped => self.stop().await,
                    opened => break opened,
                }
            },
        };
        if opened.is_err() {
            // It fails without those flags too.
            *lock(&self.failed) = blamed;
            self.stop().await;
        }
        opened
    }

    /// Returns when nothing is left of the engine, if the node started it.
    pub async fn stop(&self) {
        let process = lock(&self.process).clone();
        match (process, &self.settings.place) {
            (Some(process), _) => process.stop().await,
            (_, Place::Attached { socket, endpoint, .. }) if endpoint.is_local() => {
                connector::remove_socket(socket);
            }
            _ => {}
        }
    }

    async fn start(&self, launch: &Launch) -> Result<Opened, ServerError> {
        let Settings { engine, kind, connector, .. } = self.settings;
        if let Some(flag) = RESERVED.iter().find(|flag| has_flag(&launch.args, flag)) {
            let help =
                "leave it out; engine.server.port and engine.served_name set the port and the name";
            return Err(ServerError::new(
                format_args!("the node sets the engine's {flag} itself"),
                help,
            ));
        }
        let port = free_port(launch.port)?;
        let private = std::fs::Permissions::from_mode(0o700);
        let folder = tempfile::Builder::new()
            .prefix("dynamo-")
            .permissions(private)
            .tempdir()
            .map_err(unwritable)?;
        if folder.path().as_os_str().len() > FOLDER_MAX {
            return Err(unwritable(std::io::Error::other("the path is too long for a socket")));
        }
        let parallel = DATA_PARALLEL.iter().any(|flag| has_flag(&launch.args, flag));
        let first = parallel.then(free_ports).transpose()?;
        let [events, replay] =
            [("events", 0), ("replay", RANKS)].map(|(name, offset)| match first {
                Some(first) => format!("tcp://127.0.0.1:{}", first + offset),
                None => format!("ipc://{}/{name}", folder.path().display()),
            });
        let socket = folder.path().join("connector");
        let (unknown, failed) = (lock(&self.unknown).clone(), lock(&self.failed).clone());
        let nixl = self.settings.nixl.filter(|_| !failed.contains_key(NIXL));
        let has_hicache = sglang::HICACHE_FLAGS.iter().any(|flag| has_flag(&launch.args, flag));
        let connects =
            connector && !launch.is_pooling && !has_hicache && !failed.contains_key(CONNECTOR);
        // SGLang has no variable for its key, and other users can read a command line.
        let key = Arc::new(zeroize::Zeroizing::new(format!("{:032x}", random())));
        let key_file = folder.path().join("key.yaml");
        std::fs::write(&key_file, format!("api-key: \"{}\"\n", **key)).map_err(unwritable)?;
        let setup = Setup {
            key_file: &key_file,
            nixl: nixl.is_some(),
            model: &launch.model,
            revision: launch.revision.as_deref(),
            name: &launch.name,
            port,
            events: [&events, &replay],
            connector: connects.then_some(&socket),
        };
        let (words, mut flags) = if kind == GuestKind::Vllm {
            vllm::command_line(&setup)
        } else {
            sglang::command_line(&setup)
        };
        // vLLM takes any number of middlewares.
        let replaced = |flag| flag != vllm::GUARD_FLAG && has_flag(&launch.args, flag);
        flags.retain(|(flag, _)| !launch.is_pooling || FOR_POOLING.contains(flag));
        flags.retain(|(flag, _)| {
            !replaced(flag) && !unknown.contains(flag) && !failed.contains_key(flag)
        });

        let program = launch.command.first().map_or(kind.name(), String::as_str);
        let mut command = Command::new(program);
        command.args(launch.command.iter().skip(1)).args(words);
        for (flag, value) in &flags {
            command.arg(flag).args(value);
        }
        command
            .args(&launch.args)
            .envs(ENVIRONMENT.into_iter().filter(|(name, _)| std::env::var_os(name).is_none()));
        command.envs(&launch.env).env("VLLM_API_KEY", key.as_str());
        command.envs(failed.contains_key(COPIER).then_some((COPIER, "torch")));
        if let Some(address) = nixl {
            command.env("VLLM_NIXL_SIDE_CHANNEL_HOST", address.ip().to_string());
            command.env("VLLM_NIXL_SIDE_CHANNEL_PORT", address.port().to_string());
        }
        let inherited =
            launch.env.get("PYTHONPATH").map(Into::into).or_else(|| std::env::var_os("PYTHONPATH"));
        command.env(
            "PYTHONPATH",
            crate::python::install(folder.path(), inherited).map_err(unwritable)?,
        );
        let process = Process::start(engine, command, &folder.keep(), key.clone()).await.map_err(|error| {
            let help = "install the engine and put it on PATH, or name an executable file in engine.server.command";
            ServerError::new(format_args!("cannot run {program}: {error}"), help)
        })?;
        let process = Arc::new(process);
        *lock(&self.process) = Some(process.clone());

        let url = Url::parse(&format!("http://127.0.0.1:{port}"))
            .map_err(|error| ServerError::new(error, "report this bug"))?;
        let endpoint = Endpoint { http: launch.http.clone(), url, key: Some(key) };
        let ready = async {
            self.loaded(&endpoint, &process).await?;
            let mut server = endpoint.examine(&self.settings, &launch.name, false).await?;
            (server.pid, server.nixl) = (Some(process.pid), nixl.is_some());
            if let Some(file) = value_of(&launch.args, "--chat-template") {
                server.template = template_file(file).or(server.template.take());
            }
            if connector && has_hicache {
                server.lacks(connector::unshared(
                    "HiCache has flags of yours; leave them out, or set engine.server.connector = false",
                ));
            }
            if kind == GuestKind::Sglang && has_flag(&launch.args, "--config") {
                server.lacks(
                    "SGLang needs no key, because --config is yours; move its settings to flags",
                );
            }
            if server.feeds.is_empty()
                && flags.iter().any(|(flag, _)| *flag == "--kv-events-config")
            {
                server.feeds.extend(Feed::new(&endpoint, 0, &events, Some(&replay)));
            }
            if !unknown.is_empty() {
                server.lacks(format!(
                    "this version of the engine runs without {}; upgrade it",
                    unknown.join(", ")
                ));
            }
            for (flag, why) in &failed {
                server.lacks(match *flag {
                    CONNECTOR => connector::unshared(&format!(
                        "it runs without the connector, because {why}; remove the cause, and restart the node"
                    )),
                    NIXL => format!(
                        "handoffs go through DRAM: it runs without NixlConnector, because {why}; install the \
                         package nixl beside vLLM, check engine.server.nixl, and restart the node"
                    ),
                    COPIER => connector::without_cuda(&format!("{why}; report this")),
                    _ => format!(
                        "some of vLLM's routes need no key: it runs without the node's {flag}, because {why}"
                    ),
                });
            }
            let socket = connects.then_some(socket.as_path());
            self.finish(server, Some(process.clone()), socket).await
        };
        tokio::select! {
            opened = ready => opened,
            error = process.exited() => {
                let said = process.unknown_flags();
                let ours = flags.iter().map(|(flag, _)| *flag).filter(|flag| has_flag(&said, flag));
                lock(&self.unknown).extend(ours);
                let passed = |flag: &str| match flag {
                    NIXL => nixl.is_some(),
                    CONNECTOR => connects,
                    _ => flags.iter().any(|(ours, _)| *ours == flag),
                };
                let blamed = BLAME.iter().find(|(flag, words)| passed(flag) && process.blames(words));
                if process.is_testing_cuda() {
                    let why = format!("{} in the copier's self-test", error.message);
                    tracing::warn!(engine = engine.0, "{why}; starting it without that");
                    lock(&self.failed).insert(COPIER, why);
                } else if let Some((flag, _)) = blamed.filter(|_| said.is_empty()) {
                    tracing::warn!(engine = engine.0, "{}; starting it without {flag}", error.message);
                    lock(&self.failed).insert(flag, error.message.clone());
                }
                Err(error)
            }
        }
    }

    /// Waits until a child has loaded its model.
    async fn loaded(&self, endpoint: &Endpoint, process: &Process) -> Result<(), ServerError> {
        let [began, mut told, mut noted] = [Instant::now(); 3];
        while endpoint.ask(endpoint.get("/health")).await.is_err() {
            if process.silence() > LOADING_SILENCE_MAX {
                let help = "run the engine by hand to see why, or download the model first";
                return Err(ServerError::new("the engine hangs while it loads", help));
            }
            if told.elapsed() > PROGRESS_EVERY {
                let seconds = began.elapsed().as_secs();
                tracing::info!(
                    engine = self.settings.engine.0,
                    "the engine has been loading for {seconds} s"
                );
                told = Instant::now();
            }
            if noted.elapsed() > NOTE_EVERY {
                process.note_shared_memory().await;
                noted = Instant::now();
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        process.note_shared_memory().await;
        Ok(())
    }

    /// Tests a server, waits for its connector and notes what it lacks.
    async fn finish(
        &self,
        mut server: Server,
        process: Option<Arc<Process>>,
        socket: Option<&Path>,
    ) -> Result<Opened, ServerError> {
        let Settings { kind, connector, stall, .. } = self.settings;
        if server.is_pooling() {
            (server.feeds, server.lacking, server.nixl) = Default::default();
            return Ok(Opened { server, process, listener: None });
        }
        // On the others it would displace a prompt from one of their few slots.
        if server.quirks.takes_salts {
            server.probe(stall).await?;
        }
        let (flag, connector_flags): (_, fn(&Path) -> String) = match kind {
            GuestKind::Vllm => (vllm::EVENTS_FLAG, vllm::connector_flags),
            _ => (sglang::EVENTS_FLAG, sglang::connector_flags),
        };
        if kind != GuestKind::OpenAi && server.feeds.is_empty() {
            server.lacks(format!(
                "the engine names no KV events that this machine can reach, so its cache is estimated \
                 from the prompts sent to it; start it with {flag}, or set engine.server.events"
            ));
        } else if server.feeds.iter().any(Feed::lacks_replay) {
            server.lacks("a lost KV event will cost the engine's whole cache; add a replay_endpoint to its --kv-events-config");
        }
        let mut listener = None;
        if let Some(socket) = socket.filter(|_| kind != GuestKind::OpenAi && connector) {
            let within = CONNECTOR_WITHIN[usize::from(process.is_none())];
            let waited = match server.endpoint.is_local() {
                _ if server.quirks.hides_groups => Err(HYBRID.into()),
                true => Listener::wait(socket, within, &connector_flags(socket)).await,
                false => Err("it runs on another machine; start a node there".into()),
            };
            listener = waited.map_err(|why| server.lacks(connector::unshared(&why))).ok();
        }
        Ok(Opened { server, process, listener })
    }
}
