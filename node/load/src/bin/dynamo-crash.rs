//! `dynamo-crash`: kills a node again and again and looks at what it finds and answers afterwards.
#![allow(clippy::disallowed_methods)] // does I/O: asks for its own path

use clap::Parser;
use load::crash::{CrashOptions, crash};
use load::error::LoadError;
use load::soak::{SoakOptions, Verdict, soak};
use load::streams::{StreamOptions, Trial, streams};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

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
    /// Check instead, on five nodes under a mixed load, that memory, open files, threads and CPU per
    /// request level off and that usage is right. Exits with status 3 if that was too short to judge.
    #[arg(long, value_name = "MINUTES", conflicts_with_all = ["streams", "kills", "life_ms"])]
    #[arg(allow_negative_numbers = true, value_parser = clap::value_parser!(u32).range(1..=43_200))]
    soak: Option<u32>,
    /// Requests per second of --soak.
    #[arg(long, default_value_t = 150, requires = "soak")]
    #[arg(allow_negative_numbers = true, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rate: u32,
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
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Prints the report; returns the exit status.
async fn run(args: &Args, binary: PathBuf) -> Result<ExitCode, LoadError> {
    if let Some(periods) = args.soak {
        let (period, rate, seed) = (Duration::from_secs(60), args.rate, args.seed);
        let options = SoakOptions { binary, periods, period, rate, seed };
        let report = soak(&options, &mut |line| println!("{line}")).await?;
        println!("{report}");
        return Ok(match report.verdict {
            Verdict::Pass => ExitCode::SUCCESS,
            Verdict::Fail(_) => ExitCode::FAILURE,
            Verdict::TooShort => ExitCode::from(3),
        });
    }
    let (kills, seed, say) = (args.kills, args.seed, &mut |line: String| eprintln!("{line}"));
    let (json, violations) = if let Some(trial) = args.streams {
        let report = streams(&StreamOptions { binary, trial, kills, seed }, say).await?;
        (serde_json::to_string_pretty(&report), report.violations)
    } else {
        let life = Duration::from_millis(args.life_ms);
        let report =
            crash(&CrashOptions { kills, seed, life, ..CrashOptions::new(binary) }, say).await?;
        (serde_json::to_string_pretty(&report), report.violations)
    };
    println!("{}", json.unwrap_or_default());
    Ok(if violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
