//! The command line. Flags override `DYNAMO_*` variables, which override the configuration file.

use crate::http::access::{HostPattern, OriginPattern};
use clap::builder::{StringValueParser, TypedValueParser};
use clap::error::ErrorKind;
use clap::{Arg, Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use common::CliError;
use common::address;
use common::files::{model_argument, path_argument};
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
    #[cfg(feature = "lab")]
    Bench {
        /// What to measure.
        #[command(subcommand)]
        command: BenchCommand,
    },
    /// Simulate clusters in virtual time with seeded faults, and check the invariants.
    #[cfg(feature = "lab")]
    Sim(lab::SimArgs),
    /// Download a model, verify its weights and print its path. `start` also downloads what is missing.
    Pull {
        /// A name as for `start --model` [default: SmolLM2-135M-Instruct].
        #[arg(env = "DYNAMO_MODEL", value_parser = model_argument())]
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
        #[arg(value_parser = path_argument())]
        dir: PathBuf,
    },
}

/// Options of a node.
#[derive(Args, Debug, Default, Clone)]
pub(crate) struct NodeArgs {
    /// Configuration file (TOML); `dynamo-node config` prints every key.
    #[arg(long, env = "DYNAMO_CONFIG", value_name = "FILE", value_parser = path_argument())]
    pub(crate) config: Option<PathBuf>,
    /// Folder for identity, membership and blocks [default: ~/.local/share/dynamo-node].
    #[arg(long, env = "DYNAMO_DATA_DIR", value_name = "DIR", value_parser = path_argument())]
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
    #[arg(long, env = "DYNAMO_MODEL", value_name = "NAME|PATH", value_parser = model_argument())]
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
    #[arg(long, value_name = "FILE", value_parser = path_argument())]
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
    #[arg(long, env = "DYNAMO_ADMIN_KEY_FILE", value_name = "FILE", value_parser = path_argument())]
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
    #[arg(long, value_name = "FILE", value_parser = path_argument())]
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
        #[arg(value_parser = path_argument())]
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
    #[arg(long, env = "DYNAMO_API_KEY_FILE", value_name = "FILE", value_parser = path_argument())]
    pub(crate) api_key_file: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

/// Benchmarks.
#[cfg(feature = "lab")]
#[derive(Subcommand, Debug)]
pub(crate) enum BenchCommand {
    #[command(flatten)]
    Lab(lab::Bench),
    /// A process that only reads requests and answers: what the frontend is measured beside.
    #[command(hide = true)]
    Echo,
}
