//! The flags of `start` and `join`. They override `DYNAMO_*` variables, which override the configuration file.

use super::{HostPattern, OriginPattern};
use clap::builder::{StringValueParser, TypedValueParser};
use clap::{Arg, Args, FromArgMatches};
use common::files::{model_argument, path_argument};
use common::{CliError, address};
use std::net::SocketAddr;
use std::path::PathBuf;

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
    /// Serve only callers with an API key, such as one of `dynamo-node keys add`.
    #[arg(long, conflicts_with = "insecure_http")]
    pub(crate) require_keys: bool,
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
    /// From `join`.
    #[arg(skip)]
    pub(crate) mirror: bool,
}

/// Options of `join`.
#[derive(Args, Debug)]
pub(crate) struct JoinArgs {
    /// A member's cluster address (HOST:PORT or a multiaddr), or a ticket.
    pub(crate) peer: String,
    /// File with the join token; without it the variable DYNAMO_JOIN_TOKEN, or a prompt.
    #[arg(long, value_name = "FILE", value_parser = path_argument())]
    pub(crate) token_file: Option<PathBuf>,
    /// Serve what that member serves, with the same engine, model and block layout, and remember it. If it
    /// has several models, --model names one.
    #[arg(long)]
    pub(crate) mirror: bool,
    /// Options of the node.
    #[command(flatten)]
    pub(crate) node: NodeArgs,
}

impl NodeArgs {
    /// As without any flag.
    pub(crate) fn from_variables() -> Result<Self, CliError> {
        let command = without_empty_variables(Self::augment_args(clap::Command::new("start")));
        let read =
            command.try_get_matches_from(["start"]).and_then(|it| Self::from_arg_matches(&it));
        read.map_err(|error| {
            let text = error.to_string();
            CliError::usage(
                text.lines().next().unwrap_or_default().trim_start_matches("error: "),
                "correct its DYNAMO_ variable",
            )
        })
    }
}

/// Environment files and container definitions leave unused variables empty.
pub(crate) fn without_empty_variables(command: clap::Command) -> clap::Command {
    let is_empty =
        |arg: &Arg| arg.get_env().and_then(std::env::var_os).is_some_and(|v| v.is_empty());
    let command = command.mut_args(|arg| if is_empty(&arg) { arg.env(None) } else { arg });
    command.mut_subcommands(without_empty_variables)
}
