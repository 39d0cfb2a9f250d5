//! The commands and their arguments.

use crate::cli::client::{ClientArgs, StatusArgs};
use crate::config::{JoinArgs, NodeArgs, without_empty_variables};
use clap::error::ErrorKind;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use common::CliError;
use common::files::{model_argument, path_argument};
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

/// The commands.
#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Start the first node of a cluster, or restart a member.
    Start(NodeArgs),
    /// Start a node that joins the cluster of PEER, or restart a member.
    Join(JoinArgs),
    /// Show the nodes of the cluster.
    Status(StatusArgs),
    /// Watch the whole cluster: nodes, queues, latency, cache hits and recent requests. q quits.
    Top(crate::cli::top::Args),
    /// Check a machine: GPUs, RDMA, limits, buffers, disks, clock, engines, and a transfer from each peer.
    /// The node does that if one runs.
    Doctor(crate::cli::doctor::Args),
    /// Move a node's work to the others and wait until it has none. It keeps running and lending its
    /// cache until it is stopped.
    Drain(DrainArgs),
    /// Make a node drain, leave the cluster for good and stop.
    Leave(ClientArgs),
    /// Make a node read its configuration file again: it adds, changes and removes engines, applies the other
    /// settings, and names those that need a restart. SIGHUP does the same.
    Reload(StatusArgs),
    /// Print a ticket: addresses, cluster and issuer, nothing secret.
    Ticket(ClientArgs),
    /// Make a join token and write it to a file (mode 0600); list and revoke tokens.
    Token(crate::cli::members::TokenArgs),
    /// List the members, and remove dead or stolen ones.
    Nodes {
        /// What to do.
        #[command(subcommand)]
        command: crate::cli::members::Nodes,
    },
    /// Replace the cluster's issuing key and swarm key. This ends all join tokens; members stay.
    Rotate(StatusArgs),
    /// Make, list and revoke API keys for the whole cluster.
    Keys {
        /// What to do.
        #[command(subcommand)]
        command: crate::cli::keys::Keys,
    },
    /// Set and list the priorities, shares and quotas of tenants for the whole cluster.
    Tenants {
        /// What to do.
        #[command(subcommand)]
        command: crate::cli::keys::Tenants,
    },
    /// Inspect routing decisions.
    Route {
        /// What to ask.
        #[command(subcommand)]
        command: RouteCommand,
    },
    /// Explain a cache miss: where a prompt diverged from earlier prompts of its session, and how
    /// much of it was cached. Also says where the request's time went.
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
    Usage(crate::cli::usage::Args),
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
    Config {
        /// What to do instead.
        #[command(subcommand)]
        command: Option<ConfigCommand>,
    },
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

/// Commands on a configuration file.
#[derive(Subcommand, Debug)]
pub(crate) enum ConfigCommand {
    /// Check a configuration file and the files that it names. Needs no running node and changes nothing.
    #[command(mut_arg("config", |arg| arg.hide(true)))]
    Check {
        /// The configuration file.
        #[arg(value_parser = path_argument())]
        file: PathBuf,
        /// The flags that the node starts with.
        #[command(flatten)]
        node: Box<NodeArgs>,
    },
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
    /// The request id, from the x-request-id header of the response or of the request.
    pub(crate) request: String,
    /// Any node, and an admin key, which opens every tenant's requests but shows no text.
    #[command(flatten)]
    pub(crate) client: ClientArgs,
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
