//! `bench retention`

use common::CliError;
use common::print::{print, table};
use serde_json::json;
use std::path::PathBuf;

/// Options of `bench retention`.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// JSON lines of requests (Mooncake) or of agent sessions; may be gzipped.
    #[arg(long, value_name = "FILE", value_parser = common::files::path_argument())]
    trace: PathBuf,
    /// Sizes of the cache.
    #[arg(
        long,
        value_delimiter = ',',
        value_name = "N",
        default_value = "250000,500000,1000000,2000000,4000000"
    )]
    #[arg(value_parser = clap::value_parser!(u64).range(1024..=1 << 31))]
    tokens: Vec<u64>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &Args) -> Result<(), CliError> {
    let load = sim::Reuse::of(&crate::simulate::read_trace(&args.trace)?).ok_or_else(|| {
        CliError::usage(
            "the trace names no block of its prompts",
            "use one with hash_ids; CSV has none",
        )
    })?;
    let round = |share: f64| (share * 1e4).round() / 1e4;
    let sizes: Vec<_> =
        args.tokens.iter().map(|tokens| (tokens, load.hit_rates(*tokens))).collect();
    if args.json {
        let size = |(tokens, rates): &(_, [f64; sim::Reuse::POLICIES.len()])| {
            let rates: serde_json::Map<_, _> = sim::Reuse::POLICIES
                .iter()
                .zip(rates)
                .map(|(name, rate)| ((*name).into(), round(*rate).into()))
                .collect();
            json!({ "tokens": tokens, "hit_rate": rates })
        };
        print(
            json!({ "ceiling": round(load.ceiling()), "sizes": sizes.iter().map(size).collect::<Vec<_>>() }),
        );
        return Ok(());
    }
    let row = |(tokens, rates): &(&u64, [f64; sim::Reuse::POLICIES.len()])| {
        [tokens.to_string()]
            .into_iter()
            .chain(rates.iter().map(|rate| format!("{:.1}", rate * 100.0)))
            .collect()
    };
    print(table(&[&["tokens"], &sim::Reuse::POLICIES[..]].concat(), sizes.iter().map(row), 0..0));
    print(format_args!(
        "Percent of blocks found; {:.1} in a cache without limit.",
        load.ceiling() * 100.0
    ));
    Ok(())
}
