//! `dynamo-demo`: three nodes serve an agent conversation, one is killed, the others continue.
#![allow(clippy::disallowed_methods)] // does I/O: waits for signals, asks for its own path

use anyhow::Context;
use clap::Parser;
use load::demo::{DemoOptions, demo, stay};
use load::fleet::interrupted;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};

/// Three nodes serve an agent conversation, one is killed, the others continue. Prints PASS, or FAIL
/// and why.
#[derive(Parser, Debug)]
#[command(name = "dynamo-demo", version)]
struct Args {
    /// The node binary. Default: dynamo-node beside this program.
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Model of every node: a folder, a GGUF file or a name on the Hugging Face hub.
    #[arg(long, env = "DYNAMO_MODEL", value_name = "NAME|PATH")]
    model: Option<String>,
    /// Keep the cluster running under a light load until Ctrl-C, and print the address of its console.
    #[arg(long, alias = "keep")]
    stay: bool,
    /// Seed of the agents' words and pauses.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

fn binary(given: Option<PathBuf>) -> anyhow::Result<PathBuf> {
    let binary = match given {
        Some(binary) => binary,
        None => std::env::current_exe()
            .context("cannot find this program's own folder")?
            .with_file_name("dynamo-node"),
    };
    anyhow::ensure!(
        binary.is_file(),
        "there is no node binary at {}; build it (./dev build) or name it with --binary",
        binary.display()
    );
    Ok(binary)
}

async fn run(args: Args) -> anyhow::Result<bool> {
    let mut options = DemoOptions::new(binary(args.binary)?);
    // Downloaded first, so that the progress shows and a slow link meets no timeout of the demo.
    let mut pull = Command::new(&options.binary);
    let pulled = pull.arg("pull").args(&args.model).stdout(Stdio::null()).status()?;
    anyhow::ensure!(pulled.success(), "the model is not available");
    options.model = args.model;
    options.stay = args.stay;
    options.seed = args.seed;
    let mut stdout = std::io::stdout();
    let mut demo = demo(&options, &mut stdout).await?;
    writeln!(stdout, "{}", demo.verdict())?;
    stdout.flush()?;
    if args.stay {
        tokio::select! {
            ended = stay(&options, &mut demo.fleet, &mut stdout) => ended?,
            () = interrupted() => {}
        }
    }
    Ok(demo.failures.is_empty())
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Args::parse()).await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            println!("FAIL: {error:#}");
            ExitCode::FAILURE
        }
    }
}
