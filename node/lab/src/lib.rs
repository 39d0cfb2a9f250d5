//! The commands `bench` and `sim`. The work is done by the crates `load`, `sim` and `tiers`.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::indexing_slicing)] // does I/O

mod bench;
mod replay;
mod retention;
mod simulate;

pub use simulate::{SimArgs, simulate};

/// The benchmarks.
#[derive(clap::Subcommand, Debug)]
pub enum Bench {
    /// Agents (lead, sub-agents, tools, pauses) on fresh nodes, per policy and load.
    Agents(bench::BenchAgents),
    /// A trace or generated agents, on a simulated cluster or on running nodes, per policy and load.
    Replay(Box<replay::Replay>),
    /// The hit rate of each eviction policy on a trace, beside the best possible.
    Retention(retention::Args),
    /// The NVMe tier beside fio and RocksDB BlobDB, in turns on one file system.
    Store(bench::BenchStore),
    /// What a request costs: CPU time and latency, local and with a hop, short and in long sessions.
    Frontend(bench::BenchFrontend),
}

impl Bench {
    /// Runs it and prints its report.
    pub async fn run(self) -> Result<(), common::CliError> {
        match self {
            Self::Agents(args) => bench::agents(&args).await,
            Self::Replay(args) => replay::run(*args).await,
            Self::Retention(args) => retention::run(&args),
            Self::Store(args) => bench::store(args).await,
            Self::Frontend(args) => bench::frontend(&args).await,
        }
    }
}
