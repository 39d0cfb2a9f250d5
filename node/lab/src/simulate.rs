//! `sim`: simulated clusters. Measures the wall time, which the simulated world must not know.

use common::CliError;
use common::files::{self, path_argument};
use common::print::print;
use sim::{Options, Report, Scenario, Trace, run, shrink};
use std::path::{Path, PathBuf};
use std::time::Instant;

/// Bytes of a trace, unpacked.
const TRACE_MAX: u64 = 2 << 30;

/// Options of `sim`.
#[derive(clap::Args, Debug)]
pub struct SimArgs {
    /// Nodes, instead of the scenario's.
    #[arg(long, value_name = "N")]
    nodes: Option<u32>,
    /// Virtual seconds with load and faults, instead of the scenario's.
    #[arg(long, value_name = "N")]
    seconds: Option<u32>,
    /// Random seed.
    #[arg(long, default_value_t = 1, value_name = "S")]
    seed: u64,
    /// Number of seeds, starting at --seed.
    #[arg(long, default_value_t = 1, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// Scenario (TOML); without it one is drawn from the seed.
    #[arg(long, value_name = "FILE", value_parser = path_argument())]
    scenario: Option<PathBuf>,
    /// Recorded load (JSON lines), instead of generated agents.
    #[arg(long, value_name = "FILE", value_parser = path_argument())]
    trace: Option<PathBuf>,
    /// Placement policy, instead of the scenario's.
    #[arg(long, value_name = "P")]
    policy: Option<String>,
    /// Print JSON: one report per line.
    #[arg(long)]
    json: bool,
}

/// Runs the seeds and prints the reports; fails when a checker found something.
pub fn simulate(args: &SimArgs) -> Result<(), CliError> {
    let trace = args.trace.as_deref().map(read_trace).transpose()?;
    let given = args.scenario.as_deref().map(read_scenario).transpose()?;
    let options = Options { trace: trace.as_ref(), ..Options::default() };
    let mut bad = 0u64;
    let end = args.seed.checked_add(args.seeds).ok_or_else(|| {
        CliError::usage(
            "--seed plus --seeds exceeds the largest possible seed",
            "use a smaller --seed or fewer --seeds",
        )
    })?;
    for seed in args.seed..end {
        let scenario = scenario(args, given.as_ref(), seed)?;
        let begun = Instant::now();
        let mut report = run(&scenario, seed, &options).map_err(unfit)?;
        let wall_s = begun.elapsed().as_secs_f64().max(1e-9);
        report.figures.insert("wall_s".into(), wall_s);
        report.figures.insert("events_per_wall_s".into(), report.events as f64 / wall_s);
        report.figures.insert("virtual_s_per_wall_s".into(), report.virtual_s / wall_s);
        if let Some(trace) = &trace {
            note_omissions(trace, &scenario, &mut report);
        }
        show(args, &report)?;
        if !report.is_fine() {
            bad += 1;
            explain(&scenario, &report, &options, args.trace.as_deref());
        }
    }
    match bad {
        0 => Ok(()),
        _ => Err(CliError::new(
            format!("{bad} of {} seeds violate an invariant", args.seeds),
            "to reproduce, save the scenario above to a file and run the command shown with it",
        )),
    }
}

/// The scenario of a seed: the given one, else drawn; the flags go before both.
fn scenario(args: &SimArgs, given: Option<&Scenario>, seed: u64) -> Result<Scenario, CliError> {
    let mut scenario = given.cloned().unwrap_or_else(|| Scenario::drawn(seed));
    if let Some(nodes) = args.nodes {
        scenario.nodes = nodes;
    }
    if let Some(seconds) = args.seconds {
        scenario.seconds = seconds;
    }
    if let Some(policy) = &args.policy {
        scenario.policy.clone_from(policy);
    }
    scenario.check().map_err(unfit)?;
    Ok(scenario)
}

pub(crate) fn unfit(error: sim::ScenarioError) -> CliError {
    CliError::usage(error.to_string(), "correct the scenario file or the option that overrides it")
}

fn read(path: &Path, most: u64) -> Result<Vec<u8>, CliError> {
    files::read(path, most).map_err(|error| {
        CliError::usage(
            format!("{} cannot be read: {error}", path.display()),
            "check the path, and that the file is complete",
        )
    })
}

pub(crate) fn read_scenario(path: &Path) -> Result<Scenario, CliError> {
    Scenario::parse(&String::from_utf8_lossy(&read(path, files::TEXT_MAX)?)).map_err(unfit)
}

pub(crate) fn read_trace(path: &Path) -> Result<Trace, CliError> {
    let bytes = read(path, TRACE_MAX)?;
    let wrong = |error: sim::TraceError| {
        CliError::usage(
            error.to_string(),
            "a trace is JSON lines of requests (timestamp as a number of milliseconds, \
             input_length, output_length, hash_ids) or of sessions (session, block_size, reqs), or CSV \
             (TIMESTAMP, ContextTokens, GeneratedTokens)",
        )
    };
    let trace = Trace::parse(&String::from_utf8_lossy(&bytes)).map_err(wrong)?;
    if let Some(unit) = trace.absolute_unit() {
        eprintln!(
            "note: the trace's times are read as {unit} since 1970; the earliest is the start"
        );
    }
    Ok(trace)
}

/// Adds to the report, and warns of, the part of a trace that is not played as recorded.
fn note_omissions(trace: &Trace, scenario: &Scenario, report: &mut Report) {
    let fit = trace.fit(scenario);
    let left_out = fit.late + fit.over_limit + fit.without_hashes;
    for (name, count) in [("", fit.total), ("_left_out", left_out), ("_shortened", fit.shortened)] {
        report.figures.insert(format!("trace_requests{name}"), count as f64);
    }
    warn_of_omissions(&fit, scenario);
}

pub(crate) fn warn_of_omissions(fit: &sim::TraceFit, scenario: &Scenario) {
    let late = format!(
        "left out: the run ends after {} s; use --seconds {}",
        scenario.seconds, fit.seconds_needed
    );
    for (count, why) in [
        (fit.late, late.as_str()),
        (fit.over_limit, "left out: raise workload.trace_requests in the scenario"),
        (fit.without_hashes, "left out: they have no `h`"),
        (
            fit.shortened,
            "shortened: raise cluster.context or workload.trace_shrink in the scenario",
        ),
    ] {
        if count > 0 {
            eprintln!("warning: {count} of the trace's {} requests were {why}", fit.total);
        }
    }
}

fn show(args: &SimArgs, report: &Report) -> Result<(), CliError> {
    if args.json {
        let defect = |error| CliError::new(error, "this is a bug; please report it");
        // One object for one seed; for several, one line each.
        let text = match args.seeds {
            1 => serde_json::to_string_pretty(report),
            _ => serde_json::to_string(report),
        };
        print(format_args!("{}", text.map_err(defect)?));
        return Ok(());
    }
    let figure = |name: &str| report.figures.get(name).copied().unwrap_or(0.0);
    print(format_args!(
        "seed {:<6} {:>4} nodes {:>7.1} s {:>9} events  served {:>6}  TTFT p50 {:>7.1} p90 {:>8.1} ms  \
         computed {:>4.1} %  {:>6.0} s/s  digest {}  {}",
        report.seed,
        report.nodes,
        report.virtual_s,
        report.events,
        figure("requests_served"),
        figure("ttft_p50_ms"),
        figure("ttft_p90_ms"),
        100.0 * figure("prompt_computed_share"),
        figure("virtual_s_per_wall_s"),
        report.digest.get(..8).unwrap_or_default(),
        if report.is_fine() { "fine" } else { "VIOLATED" },
    ));
    Ok(())
}

/// Says what went wrong, the last events before it, and the smallest scenario that shows it.
fn explain(scenario: &Scenario, report: &Report, options: &Options<'_>, trace: Option<&Path>) {
    let Some(violation) = report.violations.first() else { return };
    let seed = report.seed;
    eprintln!(
        "seed {seed}: {} at {:.6} s on node {}: {}",
        violation.checker,
        violation.at_ns as f64 / 1e9,
        violation.node,
        violation.text
    );
    eprintln!("searching for a smaller failing scenario …");
    let small = shrink(scenario, seed, violation.checker, options);
    let kept = Options { keep_events: true, ..*options };
    if let Ok(again) = run(&small.scenario, seed, &kept) {
        again.last_events.iter().for_each(|line| eprintln!("  {line}"));
        again.violations.iter().for_each(|v| eprintln!("  {}: {}", v.checker, v.text));
    }
    let trace = trace.map(|path| format!(" --trace {}", path.display())).unwrap_or_default();
    eprintln!("dynamo-node sim --seed {seed}{trace} --scenario FILE   # FILE contains:");
    eprintln!("{}", small.scenario.to_toml());
}
