//! dynamo-node: one binary on every machine. This crate composes the parts and decides nothing:
//! an `if` about placement or eviction here is a bug.
//!
//! Start at [`actors`] for what a running node consists of, and at [`wiring::request`] for the path of a
//! request.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::indexing_slicing)] // does I/O

mod actors;
mod admin;
mod bind;
mod blocks;
mod catalog;
mod cli;
mod clock;
mod cluster;
mod config;
mod data_dir;
mod database;
mod doctor;
mod drain;
mod engines;
mod events;
mod http;
mod jobs;
mod limits;
mod logging;
mod mirror;
mod monitor;
mod outdated;
mod requests;
mod startup;
mod table_store;
mod tenants;
mod usage;
mod weights;

use cli::args::{Cli, Command, ConfigCommand, RouteCommand};
use cli::{manual, verbs};
use common::CliError;
use std::io::Write;

/// A request makes and drops some hundred small values on several threads, and a long session buffers
/// of its history's size: the system's allocator takes a sixth of the CPU time for these, and gives
/// large ones back to the system each time. It must not ask for large pages: a buffer of some hundred
/// kilobytes would have the system clear 2 MiB. (Weights ask for them on their own.)
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Threads for blocking work take turns, so with tokio's 10 s those of a burst never end. Each keeps about 10 MiB
/// of the allocator's.
const THREAD_IDLE_MAX: std::time::Duration = std::time::Duration::from_millis(250);

fn main() {
    kernels::limit_c_heap();
    let cli = match Cli::read() {
        Ok(cli) => cli,
        Err(error) => match cli::args::fault(&error) {
            Some(fault) => fail(&fault),
            None => error.exit(), // help or version was asked for
        },
    };
    limits::raise_open_files();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .thread_keep_alive(THREAD_IDLE_MAX)
        .enable_all()
        .build();
    let outcome = match runtime {
        Ok(runtime) => {
            let outcome = runtime.block_on(run(cli.command));
            runtime.shutdown_timeout(std::time::Duration::from_secs(1));
            outcome
        }
        Err(error) => Err(CliError::new(error, "raise the limit on threads for this process")),
    };
    logging::flush();
    match outcome {
        Ok(()) => exit(0),
        Err(fault) if fault.restarts() => fail(&restart(fault)),
        Err(fault) => fail(&fault),
    }
}

/// Replaces this process by a new one with the same arguments; comes back only when that fails.
fn restart(fault: CliError) -> CliError {
    use std::os::unix::process::CommandExt;
    eprintln!("restarting: {}", fault.message());
    let Ok(program) = std::env::current_exe() else { return fault };
    let error = std::process::Command::new(program).args(std::env::args_os().skip(1)).exec();
    eprintln!("cannot restart: {error}");
    fault
}

fn fail(fault: &CliError) -> ! {
    eprintln!("{fault}");
    exit(fault.code())
}

/// Skips the C++ destructors of RocksDB's globals, which crash a thread that is still closing its database.
fn exit(code: u8) -> ! {
    let _ = std::io::stdout().flush();
    signal_hook::low_level::exit(code.into())
}

async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::Start(args) => startup::start(&args).await,
        Command::Join(args) => startup::join(&args).await,
        Command::Status(args) => cli::status::run(&args).await,
        Command::Top(args) => cli::top::run(&args).await,
        Command::Doctor(args) => cli::doctor::run(args).await,
        Command::Drain(args) => verbs::drain(&args).await,
        Command::Leave(args) => verbs::leave(&args).await,
        Command::Reload(args) => cli::reload::run(&args).await,
        Command::Ticket(args) => verbs::ticket(&args).await,
        Command::Token(args) => cli::members::token(args).await,
        Command::Nodes { command } => cli::members::nodes(command).await,
        Command::Rotate(args) => cli::members::rotate(&args).await,
        Command::Keys { command } => cli::keys::keys(command).await,
        Command::Tenants { command } => cli::keys::tenants(command).await,
        Command::Route { command: RouteCommand::Explain { request, client, json } } => {
            verbs::explain(&client, &request, json).await
        }
        Command::Blocks { command } => cli::blocks::run(command).await,
        Command::Audit { command } => cli::audit::run(command).await,
        Command::Usage(args) => cli::usage::run(args).await,
        Command::WhyMiss(args) => verbs::why_miss(args).await,
        #[cfg(feature = "lab")]
        Command::Bench { command: cli::args::BenchCommand::Lab(bench) } => {
            if matches!(bench, lab::Bench::Replay(_)) {
                logging::start(&config::LogConfig::default())?;
            }
            bench.run().await
        }
        #[cfg(feature = "lab")]
        Command::Bench { command: cli::args::BenchCommand::Echo } => http::echo().await,
        #[cfg(feature = "lab")]
        Command::Sim(args) => lab::simulate(&args),
        Command::Pull { model } => engines::models::pull(model).await,
        Command::Config { command: None } => manual::config(),
        Command::Config { command: Some(ConfigCommand::Check { file, node }) } => {
            startup::reload::check(&config::NodeArgs { config: Some(file), ..*node })
        }
        Command::Completions { shell } => manual::completions(shell),
        Command::Man { dir } => manual::man_pages(&dir),
    }
}
