//! `bench replay`: its options, and the runs that they mean.

use crate::simulate::{read_scenario, read_trace, unfit, warn_of_omissions};
use common::CliError;
use common::files::path_argument;
use common::print::print;
use load::client::Client;
use load::replay::live::Cluster;
use load::replay::simulated::{Run, run_all};
use load::replay::{Arm, Report, Slo, sweep};
use policy::{Policy, Spec};
use protocol::id::Target;
use router::external::{Outcome, Question};
use sim::{External, Player, Scenario, Trace};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;

const AGENTS: &str = include_str!("../../sim/scenarios/agents.toml");
/// Longest wait for one answer of a running node.
const ANSWER_WITHIN: Duration = Duration::from_secs(600);

/// Options of `bench replay`.
#[derive(clap::Args, Debug)]
pub struct Replay {
    /// JSON lines of requests (Mooncake) or of agent sessions, or Azure's CSV; may be gzipped. Without it
    /// the scenario's agents are generated.
    #[arg(value_parser = path_argument())]
    trace: Option<PathBuf>,
    /// Cluster and workload (TOML) [default: coding agents on four GPU servers].
    #[arg(long, value_name = "FILE", value_parser = path_argument())]
    scenario: Option<PathBuf>,
    /// Sessions at once, one load each (closed loop). Without it a trace's requests are sent at their
    /// recorded times (open loop).
    #[arg(long, value_delimiter = ',', value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    sessions: Vec<u32>,
    /// Policies to compare. `all-knowing:NAME` gives one the true state of every node, and
    /// `no-priority:NAME` hides the requests' priorities from it. Further prefixes, which can be
    /// combined: `lru:`, `no-prefetch:`, `no-tiers:`, `pins:` (each turn) and `hints:` (tool latency).
    #[arg(long, value_delimiter = ',', default_value = "round-robin,kv", conflicts_with = "node")]
    #[arg(default_value_if("sweep", "true", sweep::POLICIES))]
    policy: Vec<String>,
    /// Run many clusters and loads, and compare the turns of the first policy with those of the best
    /// other one [default policies: kv and five others].
    #[arg(long, conflicts_with_all = ["node", "sessions", "html"])]
    sweep: bool,
    /// Runs of each policy and load.
    #[arg(long, default_value_t = 1, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=1000))]
    seeds: u16,
    /// Seconds during which requests are sent, instead of the scenario's.
    #[arg(long, value_name = "N")]
    seconds: Option<u32>,
    /// Play the trace on these running nodes instead of a simulated cluster.
    #[arg(long, value_delimiter = ',', value_name = "URL", requires = "trace")]
    node: Vec<String>,
    /// Their model [default: the first that they list].
    #[arg(long, value_name = "NAME", requires = "node")]
    model: Option<String>,
    /// File with an API key for them.
    #[arg(long, env = "DYNAMO_API_KEY_FILE", value_name = "FILE", value_parser = path_argument())]
    api_key_file: Option<PathBuf>,
    /// Longest TTFT within the SLO.
    #[arg(long, default_value_t = 500, value_name = "MS")]
    slo_ttft_ms: u32,
    /// Longest mean ITL within the SLO.
    #[arg(long, default_value_t = 50, value_name = "MS")]
    slo_itl_ms: u32,
    /// Also write a report with plots.
    #[arg(long, value_name = "FILE", value_parser = path_argument())]
    html: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// A Python policy for the simulator, which waits for each answer.
/// It counts the requests that it could not place.
struct Blocking(Policy, Handle, Arc<AtomicU64>);

impl Drop for Blocking {
    fn drop(&mut self) {
        self.2.fetch_add(self.0.fallbacks(), Ordering::Relaxed);
    }
}

impl External for Blocking {
    fn choose(&self, question: &Question) -> Option<Target> {
        self.1.block_on(self.0.choose(question))
    }

    fn observe(&self, outcome: &Outcome) {
        self.0.observe(outcome);
    }
}

pub(crate) async fn run(args: Replay) -> Result<(), CliError> {
    let trace = args.trace.as_deref().map(read_trace).transpose()?.map(Trace::trimmed);
    let loads = args.loads(trace.as_ref())?;
    let unwritable = |file: &Path, error| {
        CliError::usage(format!("cannot write {}: {error}", file.display()), "check --html")
    };
    let page = args.html.as_deref().map(|file| {
        // An older report stays until the new one is ready.
        let opened = std::fs::File::options().append(true).create(true).open(file);
        opened.map(|opened| (file, opened)).map_err(|error| unwritable(file, error))
    });
    let page = page.transpose()?;
    let slo = Slo { ttft_ms: args.slo_ttft_ms.into(), itl_ms: args.slo_itl_ms.into() };
    if args.sweep {
        if args.policy.len() < 2 {
            let help = "give --policy two or more, or leave it out";
            return Err(CliError::usage("--sweep compares the first policy with the others", help));
        }
        let mut arms = tokio::task::block_in_place(|| args.simulated(trace.as_ref(), &loads, slo))?
            .into_iter();
        let row = |cell| sweep::Row::new(cell, arms.by_ref().take(args.policy.len()).collect());
        let rows: Vec<_> = sweep::cells(trace.is_some()).iter().map(row).collect();
        match serde_json::to_string_pretty(&rows) {
            Ok(json) if args.json => print(json),
            _ => print(sweep::table(&rows)),
        }
        return Ok(());
    }
    let (arms, place) = match &trace {
        Some(trace) if !args.node.is_empty() => {
            (args.live(trace, &loads, slo).await?, "running".to_owned())
        }
        _ => {
            let arms = tokio::task::block_in_place(|| args.simulated(trace.as_ref(), &loads, slo))?;
            (arms, format!("{} simulated", loads[0].1.nodes))
        }
    };
    let what = args
        .trace
        .as_deref()
        .and_then(Path::file_name)
        .map_or("Generated agents".into(), |it| it.to_string_lossy());
    let report = Report { title: format!("{what} on {place} nodes"), slo, arms };
    match serde_json::to_string_pretty(&report) {
        Ok(json) if args.json => print(json),
        _ => print(report.table()),
    }
    page.map_or(Ok(()), |(file, mut page)| {
        page.set_len(0)
            .and_then(|()| page.write_all(report.html().as_bytes()))
            .map_err(|error| unwritable(file, error))
    })?;
    let served = report.arms.iter().any(|arm| arm.figures.requests > arm.figures.failed);
    let none =
        || CliError::new("no request was answered", "see the warnings above, or raise --seconds");
    served.then_some(()).ok_or_else(none)
}

/// Simulated nodes first find each other; a trace is played for `seconds` after that.
fn with_start(scenario: &Scenario) -> Scenario {
    Scenario { seconds: scenario.seconds + sim::STARTS_AFTER_S, ..scenario.clone() }
}

/// Applies the prefixes of an arm's name; returns its placement policy.
fn vary<'a>(scenario: &mut Scenario, name: &'a str) -> &'a str {
    let Some((prefix, rest)) = name.split_once(':') else { return name };
    let (cluster, workload) = (&mut scenario.cluster, &mut scenario.workload);
    match prefix {
        "all-knowing" => scenario.all_knowing = true,
        "no-priority" => workload.priorities_hidden = true,
        "no-tiers" => (cluster.dram_slots, cluster.nvme_slots) = (0, 0),
        "no-prefetch" => cluster.prefetch = false,
        "lru" => (cluster.eviction, cluster.prefetch) = (kvstore::Eviction::Lru, false),
        "pins" => workload.pin_turns = true,
        "hints" => workload.tool_hints = true,
        _ => return name,
    }
    vary(scenario, rest)
}

impl Replay {
    /// The sessions and the scenario of each load.
    fn loads(&self, trace: Option<&Trace>) -> Result<Vec<(u32, Scenario)>, CliError> {
        let base = self
            .scenario
            .as_deref()
            .map_or_else(|| Scenario::parse(AGENTS).map_err(unfit), read_scenario)?;
        let own =
            [if trace.is_some() { base.workload.trace_sessions } else { base.workload.sessions }];
        let with_sessions = |sessions: &u32| {
            let mut scenario = base.clone();
            (scenario.workload.sessions, scenario.workload.trace_sessions) = (*sessions, *sessions);
            scenario
        };
        let scenarios: Vec<_> = match &self.sessions[..] {
            _ if self.sweep => {
                sweep::cells(trace.is_some()).iter().map(|cell| cell.scenario(&base)).collect()
            }
            [] => own.iter().map(with_sessions).collect(),
            sessions => sessions.iter().map(with_sessions).collect(),
        };
        let load = |mut scenario: Scenario| {
            scenario.seconds = self.seconds.unwrap_or(scenario.seconds);
            scenario.check().map(|()| (scenario.workload.sessions, scenario)).map_err(unfit)
        };
        let loads = scenarios.into_iter().map(load).collect::<Result<Vec<_>, _>>()?;
        if let Some(trace) = trace {
            warn_of_omissions(&trace.fit(&with_start(&loads[0].1)), &loads[0].1);
        }
        Ok(loads)
    }

    fn simulated(
        &self,
        trace: Option<&Trace>,
        loads: &[(u32, Scenario)],
        slo: Slo,
    ) -> Result<Vec<Arm>, CliError> {
        let runtime = &Handle::current();
        let folder = tempfile::tempdir().map_err(|error| CliError::new(error, "check TMPDIR"))?;
        let start = |policy: &str| {
            runtime.block_on(Policy::start(
                policy,
                "python3",
                Duration::from_secs(10),
                folder.path(),
            ))
        };
        let mut arms = Vec::new();
        for (sessions, load) in loads {
            for name in &self.policy {
                let mut scenario = if trace.is_some() { with_start(load) } else { load.clone() };
                let policy = vary(&mut scenario, name);
                // One that cannot start is named before the first run.
                let is_python = start(policy)?.is_some();
                scenario.policy = Spec::parse(policy)?.built_in.name().into();
                let fallbacks = Arc::new(AtomicU64::new(0));
                let counted = fallbacks.clone();
                let external = is_python.then_some(move || {
                    let started = start(policy).map_err(|fault| fault.message().to_owned())?;
                    let started = started.ok_or("it is not in Python")?;
                    Ok(Arc::new(Blocking(started, runtime.clone(), counted.clone()))
                        as Arc<dyn External>)
                });
                arms.push((name, *sessions, scenario, external, fallbacks));
            }
        }
        let mut runs = Vec::new();
        for (_, _, scenario, external, _) in &arms {
            let external = external.as_ref().map(|start| start as _);
            let run = |seed| Run { scenario: scenario.clone(), seed, external };
            runs.extend((1..=self.seeds.into()).map(run));
        }
        let samples = run_all(&runs, trace)
            .map_err(|why| CliError::new(why, "`dynamo-node sim` explains violated invariants"))?;
        let mut done = Vec::new();
        for ((name, sessions, .., fallbacks), runs) in
            arms.iter().zip(samples.chunks(self.seeds.into()))
        {
            let mut arm = Arm::new(name, *sessions, runs, slo);
            arm.policy_fallbacks = fallbacks.load(Ordering::Relaxed);
            done.push(arm);
        }
        Ok(done)
    }

    async fn live(
        &self,
        trace: &Trace,
        loads: &[(u32, Scenario)],
        slo: Slo,
    ) -> Result<Vec<Arm>, CliError> {
        let entry = |node: &String| {
            let url = common::address::http_url(node, "")
                .map_err(|why| CliError::usage(why, "check --node"))?;
            Ok(url.as_str().trim_end_matches('/').to_owned())
        };
        let entries = self.node.iter().map(entry).collect::<Result<Vec<_>, CliError>>()?;
        let client =
            Client::with(common::http::with_key(self.api_key_file.as_deref())?, ANSWER_WITHIN);
        let mut model = self.model.clone();
        for entry in &entries {
            let help = "start the node, and check --node and --api-key-file";
            model = model.or(client
                .models(entry)
                .await
                .map_err(|error| CliError::new(error, help))?
                .into_iter()
                .next());
        }
        let model = model
            .ok_or_else(|| CliError::new("the nodes serve no model", "start one with an engine"))?;
        let (cluster, mut arms) = (Cluster { client, entries, model }, Vec::new());
        for (sessions, scenario) in loads {
            let mut runs = Vec::new();
            for _ in 0..self.seeds {
                let salt = u64::from_le_bytes(common::entropy()?).to_string();
                let within = Duration::from_secs(scenario.seconds.into());
                let (samples, failure) =
                    cluster.play(Player::new(trace, scenario), within, &salt).await;
                failure
                    .iter()
                    .for_each(|why| eprintln!("warning: requests failed; the first: {why}"));
                runs.push(samples);
            }
            arms.push(Arm::new("live", *sessions, &runs, slo));
        }
        Ok(arms)
    }
}
