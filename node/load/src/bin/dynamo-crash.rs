//! `dynamo-crash`: kills a node again and again and looks at what it finds and answers afterwards.
#![allow(clippy::disallowed_methods)] // does I/O: asks for its own path

use clap::Parser;
use load::crash::{CrashOptions, crash};
use load::error::LoadError;
use load::streams::{StreamOptions, Trial, streams};
use std::path::PathBuf;
use std::process::ExitCode;

/// Kills a node with SIGKILL at random moments under load, on one data folder, and checks after each
/// start that its disk tier is warm, within its limit, and that every response matches the
/// uncached reference. Prints the results as JSON; exits with status 1 if a check fails.
#[derive(Parser, Debug)]
#[command(name = "dynamo-crash", version)]
struct Args {
    /// The node binary. Default: dynamo-node beside this program.
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Check instead that streams outlive their nodes, with no token lost, doubled or wrong.
    #[arg(long, value_name = "TRIAL", num_args = 0..=1, default_missing_value = "kills")]
    streams: Option<Trial>,
    /// Number of times to kill the node.
    #[arg(long, default_value_t = 1000)]
    kills: u32,
    /// Random seed for prompts and kill times.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Longest time between start and kill, in milliseconds.
    #[arg(long, default_value_t = 1200, conflicts_with = "streams")]
    life_ms: u64,
}

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    let beside = || Some(std::env::current_exe().ok()?.with_file_name("dynamo-node"));
    let Some(binary) = args.binary.clone().or_else(beside).filter(|binary| binary.is_file()) else {
        eprintln!("error: the dynamo-node binary was not found");
        eprintln!("help: put it next to this program or give its path with --binary");
        return ExitCode::FAILURE;
    };
    let outcome = tokio::select! {
        outcome = run(&args, binary) => outcome,
        () = load::fleet::interrupted() => Err(LoadError::Interrupted),
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Prints the report; returns whether all checks held.
async fn run(args: &Args, binary: PathBuf) -> Result<bool, LoadError> {
    let (kills, seed, say) = (args.kills, args.seed, &mut |line: String| eprintln!("{line}"));
    let (json, violations) = if let Some(trial) = args.streams {
        let report = streams(&StreamOptions { binary, trial, kills, seed }, say).await?;
        (serde_json::to_string_pretty(&report), report.violations)
    } else {
        let life = std::time::Duration::from_millis(args.life_ms);
        let report =
            crash(&CrashOptions { kills, seed, life, ..CrashOptions::new(binary) }, say).await?;
        (serde_json::to_string_pretty(&report), report.violations)
    };
    println!("{}", json.unwrap_or_default());
    Ok(violations.is_empty())
}
