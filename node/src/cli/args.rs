//! The command line. Flags override `DYNAMO_*` variables, which override the configuration file.

use crate::address;
use crate::error::CliError;
use crate::files;
use crate::http::access::{HostPattern, OriginPattern};
use clap::builder::{PathBufValueParser, StringValueParser, TypedValueParser};
use clap::error::ErrorKind;
use clap::{Arg, Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use std::net::SocketAddr;
use std::path::PathBuf;

/// A wrong command line in the form of every failure; none when clap's text is what was asked for.
pub(crate) fn fault(error: &clap::Error) -> Option<CliError> {
    let asked = matches!(
        error.kind(),
        ErrorKind::DisplayHelp
            | ErrorKind::DisplayVersion
            | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
    );
    if asked {
        return None;
    }
    // clap writes paragraphs: what is wrong, sometimes a tip, the usage.
    let text = error.to_string();
    let mut paragraphs = text.split("\n\n");
    let message = paragraphs.next().unwrap_or_default().trim_start_matches("error: ");
    let tip = paragraphs.find_map(|paragraph| paragraph.trim().strip_prefix("tip: "));
    let help = tip.unwrap_or(
        "`dynamo-node help` lists the commands, `dynamo-node COMMAND --help` their options",
    );
    Some(CliError::usage(message, help.lines().next().unwrap_or_default()))
}

pub(crate) fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(|path| files::expand(&path))
}

fn model() -> impl TypedValueParser<Value = String> {
    StringValueParser::new().map(|model| files::expand_model(&model))
}

/// Agentic LLM serving, peer to peer: one binary on every machine.
#[derive(Parser, Debug)]
#[command(name = "dynamo-node", version, propagate_version = true)]
pub(crate) struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// Reads this process's arguments and variables.
    pub(crate) fn read() -> Result<Self, clap::Error> {
        Self::from_arg_matches(&without_empty_variables(Self::command()).try_get_matches()?)
    }
}

/// Environment files and container definitions leave unused variables empty.
fn without_empty_variables(command: clap::Command) -> clap::Command {
    let is_empty =
        |arg: &Arg| arg.get_env().and_then(std::env::var_os).is_some_and(|v| v.is_empty());
    let command = command.mut_args(|arg| if is_empty(&arg) { arg.env(None) } else { arg });
    command.mut_subcommands(without_empty_variables)
}

/// The commands.
#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Start the first node of a cluster, or restart a member.
    Start(NodeArgs),
    /// Start a node that joins the cluster of PEER, or restart a member.
    Join(JoinArgs),
    /// Show the nodes of the cluster.
    Status(StatusArgs),
    /// Move a node's work to the others and wait until it has none. It keeps running and lending its
    /// cache until it is stopped.
    Drain(DrainArgs),
    /// Make a node drain, leave the cluster and stop.
    Leave(ClientArgs),
    /// Print a ticket: addresses, cluster and issuer, nothing secret.
    Ticket(ClientArgs),
    /// Make a join token and write it to a file (mode 0600).
    Token(TokenArgs),
    /// Inspect routing decisions.
    Route {
        /// What to ask.
        #[command(subcommand)]
        command: RouteCommand,
    },
    /// Explain a cache miss: where a prompt diverged from earlier prompts of its session, and how
    /// much of it was cached.
    WhyMiss(WhyMissArgs),
    /// List, pin and purge the cached blocks of the cluster.
    Blocks {
        /// What to do.
        #[command(subcommand)]
        command: crate::cli::blocks::Command,
    },
    /// Read and check a node's audit log.
    Audit {
        /// What to do.
        #[command(subcommand)]
        command: crate::cli::audit::Command,
    },
    /// Show the tokens of the cluster by day, tenant and API key.
    Usage(crate::admin::usage::Args),
    /// Run a benchmark.
    Bench {
        /// What to measure.
        #[command(subcommand)]
        command: BenchCommand,
    },
    /// Simulate clusters in virtual time with seeded faults, and check the invariants.
    Sim(SimArgs),
    /// Download a model, verify its weights and print its path. `start` also downloads what is missing.
    Pull {
        /// A name as for `start --model` [default: SmolLM2-135M-Instruct].
        #[arg(env = "DYNAMO_MODEL", value_parser = model())]
        model: Option<String>,
    },
    /// Print a configuration file that documents every key and its default.
    Config,
    /// Print the completion script for a shell.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write the man pages into a folder.
    Man {
        /// The folder, for example ~/.local/share/man/man1.
        #[arg(value_parser = path())]
        dir: PathBuf,
    },
}

/// Options of a node.
#[derive(Args, Debug, Default, Clone)]
pub(crate) struct NodeArgs {
    /// Configuration file (TOML); `dynamo-node config` prints every key.
    #[arg(long, env = "DYNAMO_CONFIG", value_name = "FILE", value_parser = path())]
    pub(crate) config: Option<PathBuf>,
    /// Folder for identity, membership and blocks [default: ~/.local/share/dynamo-node].
    #[arg(long, env = "DYNAMO_DATA_DIR", value_name = "DIR", value_parser = path())]
    pub(crate) data_dir: Option<PathBuf>,
    /// HTTP listener; a port alone means 127.0.0.1 [default: 127.0.0.1:8000].
    #[arg(long, env = "DYNAMO_HTTP", value_name = "HOST:PORT", value_parser = address::socket)]
    pub(crate) http: Option<SocketAddr>,
    /// Cluster listener: this port for UDP and TCP, and the next for TCP [default: 127.0.0.1:7600].
    #[arg(long, env = "DYNAMO_LISTEN", value_name = "HOST:PORT", value_parser = address::socket)]
    pub(crate) listen: Option<SocketAddr>,
    /// Address under which other nodes reach the cluster listener (repeatable).
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT", value_parser = address::socket)]
    pub(crate) advertise: Vec<SocketAddr>,
    /// Separate listener for /admin/v1.
    #[arg(long, env = "DYNAMO_ADMIN", value_name = "HOST:PORT", value_parser = address::socket)]
    pub(crate) admin: Option<SocketAddr>,
    /// Serve HTTP on any address and under any host name, without API keys.
    #[arg(long)]
    pub(crate) insecure_http: bool,
    /// Also answer requests for this host name, such as that of a reverse proxy (repeatable).
    #[arg(long, env = "DYNAMO_ALLOW_HOST", value_delimiter = ',', value_name = "HOST")]
    #[arg(value_parser = StringValueParser::new().try_map(HostPattern::try_from))]
    pub(crate) allow_host: Vec<HostPattern>,
    /// Let web pages of this origin call the API (CORS), such as `http://localhost:3000` (repeatable).
    #[arg(long, env = "DYNAMO_ALLOW_ORIGIN", value_delimiter = ',', value_name = "ORIGIN")]
    #[arg(value_parser = StringValueParser::new().try_map(OriginPattern::try_from))]
    pub(crate) allow_origin: Vec<OriginPattern>,
    /// Engine: embedded, vllm, sglang, openai (llama.cpp, Ollama or another OpenAI-compatible server),
    /// mock, or none for a node that only forwards requests [default: embedded].
    #[arg(long, env = "DYNAMO_ENGINE", value_name = "KIND")]
    pub(crate) engine: Option<String>,
    /// Address of a server that runs already, such as `http://127.0.0.1:8080`. Without it the node
    /// starts vLLM or SGLang itself.
    #[arg(long, env = "DYNAMO_ENGINE_URL", value_name = "URL")]
    pub(crate) engine_url: Option<String>,
    /// Model: a folder, a GGUF file, a name in the model cache or on the Hugging Face hub (org/name,
    /// org/name@revision, org/name:FILE.gguf), or builtin (for the mock engine)
    /// [default: SmolLM2-135M-Instruct].
    #[arg(long, env = "DYNAMO_MODEL", value_name = "NAME|PATH", value_parser = model())]
    pub(crate) model: Option<String>,
    /// Site of this node.
    #[arg(long, env = "DYNAMO_SITE", value_name = "NAME")]
    pub(crate) site: Option<String>,
    /// Placement policy: kv, round-robin, random, power-of-two, least-loaded, session, dynamo,
    /// dynamo-two-tier or python:module.Class [default: kv].
    #[arg(long, env = "DYNAMO_POLICY", value_name = "NAME")]
    pub(crate) policy: Option<String>,
    /// Log format on stderr: text or json.
    #[arg(long, env = "DYNAMO_LOG_FORMAT", value_name = "FORMAT")]
    pub(crate) log_format: Option<String>,
    /// Flags for the vLLM or SGLang that the node starts, such as `-- --max-model-len 8192`.
    #[arg(last = true, value_name = "ENGINE_FLAGS")]
    pub(crate) engine_args: Vec<String>,
    /// Give this data folder a new identity and forget its cluster. Use it once, after copying the
    /// folder to another machine or to join another cluster.
    #[arg(long)]
    pub(crate) new_identity: bool,
    /// Go on as the node of this data folder although the machine has changed (new system, new board,
    /// disk in another server). Use it once, when the original is gone.
    #[arg(long, conflicts_with = "new_identity")]
    pub(crate) moved: bool,
}

/// Options of `join`.
#[derive(Args, Debug)]
pub(crate) struct JoinArgs {
    /// A member's cluster address (HOST:PORT or a multiaddr), or a ticket.
    pub(crate) peer: String,
    /// File with the join token; without it the variable DYNAMO_JOIN_TOKEN, or a prompt.
    #[arg(long, value_name = "FILE", value_parser = path())]
    pub(crate) token_file: Option<PathBuf>,
    /// Options of the node.
    #[command(flatten)]
    pub(crate) node: NodeArgs,
}

/// Options of verbs that talk to a running node.
#[derive(Args, Debug, Clone)]
pub(crate) struct ClientArgs {
    /// HTTP address of the node: a URL, HOST:PORT or PORT.
    #[arg(long, env = "DYNAMO_NODE", default_value = "http://127.0.0.1:8000", value_name = "URL")]
    pub(crate) node: String,
    /// File with the node's admin key, for callers that are not on its machine.
    #[arg(long, env = "DYNAMO_ADMIN_KEY_FILE", value_name = "FILE", value_parser = path())]
    pub(crate) admin_key_file: Option<PathBuf>,
}

/// Options of `status`.
#[derive(Args, Debug)]
pub(crate) struct StatusArgs {
    /// Which node to ask.
    #[command(flatten)]
    pub(crate) client: ClientArgs,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

/// Options of `drain`.
#[derive(Args, Debug)]
pub(crate) struct DrainArgs {
    /// Which node to drain.
    #[command(flatten)]
    pub(crate) client: ClientArgs,
    /// Let the node take work again.
    #[arg(long)]
    pub(crate) cancel: bool,
}

/// Options of `token`.
#[derive(Args, Debug)]
pub(crate) struct TokenArgs {
    /// Which node to ask.
    #[command(flatten)]
    pub(crate) client: ClientArgs,
    /// File to write; it must not exist.
    #[arg(long, value_name = "FILE", value_parser = path())]
    pub(crate) out: PathBuf,
    /// Hours until it expires.
    #[arg(long, default_value_t = 24, value_parser = clap::value_parser!(u64).range(1..=24 * 365))]
    pub(crate) hours: u64,
    /// How many nodes it may admit, per admitting member.
    #[arg(long, default_value_t = 16)]
    pub(crate) uses: u32,
    /// Let the nodes it admits admit others.
    #[arg(long)]
    pub(crate) issuer: bool,
}

/// Questions to the router.
#[derive(Subcommand, Debug)]
pub(crate) enum RouteCommand {
    /// Show where a request would go and why. REQUEST.json is a chat or messages body.
    Explain {
        /// The request body.
        #[arg(value_parser = path())]
        request: PathBuf,
        /// Which node to ask.
        #[command(flatten)]
        client: ClientArgs,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
}

/// Options of `why-miss`.
#[derive(Args, Debug)]
pub(crate) struct WhyMissArgs {
    /// The request id, from the x-request-id header of the response.
    pub(crate) request: String,
    /// HTTP address of the node that it was sent to.
    #[arg(long, env = "DYNAMO_NODE", default_value = "http://127.0.0.1:8000", value_name = "URL")]
    pub(crate) node: String,
    /// File with an API key of the tenant, where the node has keys.
    #[arg(long, env = "DYNAMO_API_KEY_FILE", value_name = "FILE", value_parser = path())]
    pub(crate) api_key_file: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

/// Benchmarks.
#[derive(Subcommand, Debug)]
pub(crate) enum BenchCommand {
    /// Agents (lead, sub-agents, tools, pauses) on fresh nodes, per policy and load.
    Agents(BenchAgents),
    /// A trace or generated agents, on a simulated cluster or on running nodes, per policy and load.
    Replay(Box<crate::replay::Replay>),
    /// The hit rate of each eviction policy on a trace, beside the best possible.
    Retention(crate::retention::Args),
    /// The NVMe tier beside fio and RocksDB BlobDB, in turns on one file system.
    Store(BenchStore),
    /// What a request costs: CPU time and latency, local and with a hop, short and in long sessions.
    Frontend(BenchFrontend),
    /// A process that only reads requests and answers: what the frontend is measured beside.
    #[command(hide = true)]
    Echo,
}

/// Options of `bench frontend`.
#[derive(Args, Debug)]
pub(crate) struct BenchFrontend {
    /// Short requests at once, one run each.
    #[arg(long, value_delimiter = ',', value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub(crate) concurrency: Option<Vec<u32>>,
    /// Short requests per run.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub(crate) requests: Option<u64>,
    /// Tokens of the sessions' histories, one session each.
    #[arg(long, value_delimiter = ',', value_name = "TOKENS", value_parser = clap::value_parser!(u32).range(1_000..=200_000))]
    pub(crate) history: Option<Vec<u32>>,
    /// Measured turns of a session.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) turns: Option<u32>,
    /// Requests to send before measuring memory; 0 skips the measurement.
    #[arg(long, value_parser = clap::value_parser!(u64).range(0..=100_000_000))]
    pub(crate) memory_requests: Option<u64>,
    /// Streams to abandon before measuring memory again.
    #[arg(long, value_parser = clap::value_parser!(u64).range(0..=10_000_000))]
    pub(crate) abandoned: Option<u64>,
    /// Also measure the short requests of this other dynamo-node binary, and give the ratio.
    #[arg(long, value_name = "FILE", value_parser = path())]
    pub(crate) beside: Option<PathBuf>,
    /// A rough run that takes seconds.
    #[arg(long)]
    pub(crate) quick: bool,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

/// Options of `bench store`.
#[derive(Args, Debug)]
pub(crate) struct BenchStore {
    /// A folder on the file system to measure; the test files are removed afterwards.
    #[arg(long, default_value = ".", value_name = "DIR", value_parser = path())]
    pub(crate) dir: PathBuf,
    /// Sizes of the values in KiB, one run each.
    #[arg(long, value_delimiter = ',', default_value = "64,1024,4096", value_name = "KIB")]
    pub(crate) kib: Vec<u64>,
    /// MiB written per size, store and round.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    pub(crate) mib: u64,
    /// Rounds; the stores take turns in each.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) rounds: u32,
    /// Threads per store.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub(crate) threads: u32,
    /// Records of the restart and look-up figures.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1..=50_000_000))]
    pub(crate) records: u32,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

/// Options of `bench agents`.
#[derive(Args, Debug)]
pub(crate) struct BenchAgents {
    /// Agent sessions at once, one run each.
    #[arg(long, value_delimiter = ',', default_value = "1,8")]
    pub(crate) sessions: Vec<u32>,
    /// Policies, one run each.
    #[arg(long, value_delimiter = ',', default_value = "round-robin,kv")]
    pub(crate) policy: Vec<String>,
    /// Nodes per run.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=16))]
    pub(crate) nodes: u32,
    /// Model of every node.
    #[arg(long, env = "DYNAMO_MODEL", value_name = "NAME|PATH", value_parser = model())]
    pub(crate) model: Option<String>,
    /// Turns of each lead agent.
    #[arg(long, default_value_t = 4)]
    pub(crate) turns: u32,
    /// Seed of the agents' words and pauses.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

/// Options of `sim`.
#[derive(Args, Debug)]
pub(crate) struct SimArgs {
    /// Nodes, instead of the scenario's.
    #[arg(long, value_name = "N")]
    pub(crate) nodes: Option<u32>,
    /// Virtual seconds with load and faults, instead of the scenario's.
    #[arg(long, value_name = "N")]
    pub(crate) seconds: Option<u32>,
    /// Random seed.
    #[arg(long, default_value_t = 1, value_name = "S")]
    pub(crate) seed: u64,
    /// Number of seeds, starting at --seed.
    #[arg(long, default_value_t = 1, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) seeds: u64,
    /// Scenario (TOML); without it one is drawn from the seed.
    #[arg(long, value_name = "FILE", value_parser = path())]
    pub(crate) scenario: Option<PathBuf>,
    /// Recorded load (JSON lines), instead of generated agents.
    #[arg(long, value_name = "FILE", value_parser = path())]
    pub(crate) trace: Option<PathBuf>,
    /// Placement policy, instead of the scenario's.
    #[arg(long, value_name = "P")]
    pub(crate) policy: Option<String>,
    /// Print JSON: one report per line.
    #[arg(long)]
    pub(crate) json: bool,
}
