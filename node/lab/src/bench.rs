//! `bench agents`: fresh nodes per arm, agents over HTTP, one report. `bench store`: the NVMe tier
//! beside others. `bench frontend`: what a request costs a node.

use common::CliError;
use common::files::{model_argument, path_argument};
use common::print::print;
use load::bench::{BenchOptions, bench_agents};
use load::frontend::{FrontendOptions, bench_frontend};
use serde::Serialize;
use std::path::PathBuf;

/// Options of `bench frontend`.
#[derive(clap::Args, Debug)]
pub struct BenchFrontend {
    /// Short requests at once, one run each.
    #[arg(long, value_delimiter = ',', value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4096))]
    concurrency: Option<Vec<u32>>,
    /// Short requests per run.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    requests: Option<u64>,
    /// Tokens of the sessions' histories, one session each.
    #[arg(long, value_delimiter = ',', value_name = "TOKENS", value_parser = clap::value_parser!(u32).range(1_000..=200_000))]
    history: Option<Vec<u32>>,
    /// Measured turns of a session.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100))]
    turns: Option<u32>,
    /// Requests to send before measuring memory; 0 skips the measurement.
    #[arg(long, value_parser = clap::value_parser!(u64).range(0..=100_000_000))]
    memory_requests: Option<u64>,
    /// Streams to abandon before measuring memory again.
    #[arg(long, value_parser = clap::value_parser!(u64).range(0..=10_000_000))]
    abandoned: Option<u64>,
    /// Also measure the short requests of this other dynamo-node binary, and give the ratio.
    #[arg(long, value_name = "FILE", value_parser = path_argument())]
    beside: Option<PathBuf>,
    /// A rough run that takes seconds.
    #[arg(long)]
    quick: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Options of `bench store`.
#[derive(clap::Args, Debug)]
pub struct BenchStore {
    /// A folder on the file system to measure; the test files are removed afterwards.
    #[arg(long, default_value = ".", value_name = "DIR", value_parser = path_argument())]
    dir: PathBuf,
    /// Sizes of the values in KiB, one run each.
    #[arg(long, value_delimiter = ',', default_value = "64,1024,4096", value_name = "KIB")]
    kib: Vec<u64>,
    /// MiB written per size, store and round.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    mib: u64,
    /// Rounds; the stores take turns in each.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Threads per store.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=64))]
    threads: u32,
    /// Records of the restart and look-up figures.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1..=50_000_000))]
    records: u32,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Options of `bench agents`.
#[derive(clap::Args, Debug)]
pub struct BenchAgents {
    /// Agent sessions at once, one run each.
    #[arg(long, value_delimiter = ',', default_value = "1,8")]
    sessions: Vec<u32>,
    /// Policies, one run each.
    #[arg(long, value_delimiter = ',', default_value = "round-robin,kv")]
    policy: Vec<String>,
    /// Nodes per run.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=16))]
    nodes: u32,
    /// Model of every node.
    #[arg(long, env = "DYNAMO_MODEL", value_name = "NAME|PATH", value_parser = model_argument())]
    model: Option<String>,
    /// Turns of each lead agent.
    #[arg(long, default_value_t = 4)]
    turns: u32,
    /// Seed of the agents' words and pauses.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// This program, to be started as a node.
fn binary() -> Result<PathBuf, CliError> {
    std::env::current_exe()
        .map_err(|error| CliError::new(error, "the path of this program cannot be found"))
}

/// Prints a report as its `table`, or as JSON.
fn tell(report: &impl Serialize, table: String, json: bool) -> Result<(), CliError> {
    print(match json {
        false => table,
        true => serde_json::to_string_pretty(report)
            .map_err(|error| CliError::new(error, "this is a bug; please report it"))?,
    });
    Ok(())
}

/// Measures the frontend and prints the report.
pub(crate) async fn frontend(args: &BenchFrontend) -> Result<(), CliError> {
    let profile = if cfg!(debug_assertions) { "development" } else { "release" };
    let mut options = FrontendOptions::new(binary()?, profile);
    if args.quick {
        options = options.quick();
    }
    options.beside.clone_from(&args.beside);
    options.concurrency = args.concurrency.clone().unwrap_or(options.concurrency);
    options.requests = args.requests.unwrap_or(options.requests);
    options.history = args.history.clone().unwrap_or(options.history);
    options.turns = args.turns.unwrap_or(options.turns);
    options.memory_requests = args.memory_requests.unwrap_or(options.memory_requests);
    options.abandoned = args.abandoned.unwrap_or(options.abandoned);
    let report = bench_frontend(&options, |text| eprintln!("{text}"))
        .await
        .map_err(|error| CliError::new(error, "see the nodes' logs for details"))?;
    tell(&report, report.table(), args.json)
}

/// Runs the arms and prints the report.
pub(crate) async fn agents(args: &BenchAgents) -> Result<(), CliError> {
    for policy in &args.policy {
        policy::Spec::parse(policy)?;
    }
    let options = BenchOptions {
        sessions: args.sessions.clone(),
        policies: args.policy.clone(),
        nodes: args.nodes,
        model: args.model.clone(),
        turns: args.turns,
        seed: args.seed,
        ..BenchOptions::new(binary()?)
    };
    let report = bench_agents(&options, |text| eprintln!("{text}"))
        .await
        .map_err(|error| CliError::new(error, "see the nodes' logs for details"))?;
    tell(&report, report.table(), args.json)
}

/// Measures the NVMe tier and prints the report.
pub(crate) async fn store(args: BenchStore) -> Result<(), CliError> {
    let sizes: Option<Vec<u64>> = args
        .kib
        .iter()
        .map(|kib| kib.checked_mul(1024).filter(|b| *b > 0 && *b <= 1 << 30))
        .collect();
    let sizes = sizes.ok_or_else(|| {
        CliError::usage("--kib takes sizes from 1 KiB to 1 GiB", "for example --kib 64,1024,4096")
    })?;
    let bench = tiers::bench::StoreBench {
        dir: args.dir.join(format!("dynamo-bench-store-{}", std::process::id())),
        sizes,
        bytes: args.mib << 20,
        rounds: args.rounds,
        threads: args.threads as usize,
        records: args.records,
    };
    if !args.dir.is_dir() {
        return Err(CliError::usage(
            format!("{} is not a folder", args.dir.display()),
            "choose a folder on a disk with free space, for example --dir /var/tmp",
        ));
    }
    let made = bench.dir.clone();
    let run = tokio::task::spawn_blocking(move || {
        tiers::bench::bench_store(&bench, |text| eprintln!("{text}"))
    });
    let outcome = tokio::select! {
        outcome = run => outcome.map_err(|error| CliError::new(error, "please report it"))?,
        () = load::fleet::interrupted() => {
            let _ = std::fs::remove_dir_all(&made);
            return Err(CliError::new("stopped by a signal", "the benchmark's files were removed"));
        }
    };
    let report = outcome.map_err(|error| {
        CliError::new(
            format!("{}: {error}", args.dir.display()),
            "choose a folder on a disk with free space, for example --dir /var/tmp",
        )
    })?;
    tell(&report, report.table(), args.json)
}
