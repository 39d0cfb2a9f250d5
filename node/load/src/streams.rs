//! Streams on real nodes that are killed or restarted under them. Every answer is compared with the
//! one that the undisturbed cluster gave.

mod nginx;
mod traffic;

use crate::client::Outcome;
use crate::error::LoadError;
use crate::fleet::{Fleet, FleetOptions, NodeOptions};
use nginx::Nginx;
use rand_chacha::ChaCha8Rng;
use rand_core::{RngCore, SeedableRng};
use serde::Serialize;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use traffic::{Done, Shape, Traffic};

/// Longest wait for a node or the cluster.
const PATIENCE: Duration = Duration::from_secs(60);
/// Batch slots of a node.
const BATCH: u32 = 8;

/// What is done to the nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Trial {
    /// Kill one of three serving nodes again and again. Requests enter at a fourth.
    Kills,
    /// Kill one of five nodes at 90 % load, and start it again after 5 s. Requests enter at the others.
    Load,
    /// Restart five nodes one after the other with SIGTERM. Requests enter at all of them.
    Rolling,
    /// The same behind nginx, configured as in deploy/nginx.conf.
    Nginx,
}

/// How to run a trial.
#[derive(Clone, Debug)]
pub struct StreamOptions {
    /// The `dynamo-node` binary.
    pub binary: PathBuf,
    /// What is done.
    pub trial: Trial,
    /// Kills of [`Trial::Kills`].
    pub kills: u32,
    /// Seed of prompts, victims and moments.
    pub seed: u64,
}

/// Some times, in milliseconds.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Spread {
    /// How many.
    pub count: usize,
    /// The median.
    pub p50: u128,
    /// The 99th percentile.
    pub p99: u128,
}

impl Spread {
    fn of(times: impl Iterator<Item = Duration>) -> Self {
        let mut times: Vec<u128> = times.map(|time| time.as_millis()).collect();
        times.sort_unstable();
        let at = |percent: usize| times.get(times.len() * percent / 100).copied().unwrap_or(0);
        Self { count: times.len(), p50: at(50), p99: at(99) }
    }
}

/// What a trial saw.
#[derive(Clone, Debug, Default, Serialize)]
pub struct StreamReport {
    /// Nodes that were killed or restarted.
    pub stops: u32,
    /// Requests sent.
    pub requests: usize,
    /// Of these, refused or broken off: must be 0.
    pub failed: usize,
    /// With a token lost, doubled or wrong, or with wrong usage: must be 0.
    pub wrong: usize,
    /// Continued on another node.
    pub resumed: usize,
    /// The longest gap between two tokens of a resumed stream whose prompt was cached on a survivor.
    pub pause_with_kv_ms: Spread,
    /// The same where the prompt was computed again.
    pub pause_without_kv_ms: Spread,
    /// The same of streams that stayed on their node.
    pub pause_undisturbed_ms: Spread,
    /// Of [`Trial::Load`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load: Option<LoadFigures>,
    /// What went wrong, at most twenty lines.
    pub violations: Vec<String>,
}

/// How a loaded cluster takes a death.
#[derive(Clone, Debug, Serialize)]
pub struct LoadFigures {
    /// Requests per second: 90 % of what the five nodes finish when they are saturated.
    pub requests_s: f64,
    /// TTFT in the 30 s before the kill.
    pub ttft_before_ms: Spread,
    /// TTFT in the 15 s after it.
    pub ttft_after_ms: Spread,
    /// Seconds from the kill until the node is back and the median TTFT of the next five seconds is at
    /// most twice that of before; absent if that never happens.
    pub calm_after_s: Option<u64>,
}

/// Runs a trial; `say` gets lines of progress.
pub async fn streams(
    options: &StreamOptions,
    say: &mut dyn FnMut(String),
) -> Result<StreamReport, LoadError> {
    let (nodes, speedup) = match options.trial {
        Trial::Kills => (4, 1.0),
        Trial::Load => (5, 0.5),
        Trial::Rolling | Trial::Nginx => (5, 1.0),
    };
    let mut fleet = FleetOptions::new(&options.binary, nodes);
    fleet.config = format!(
        "[engine]\nkind = \"mock\"\n[engine.mock]\nanswer_tokens = 0\nblock_tokens = 64\n\
         block_kib = 4\nmax_batch = {BATCH}\nspeedup = {speedup:?}\n[dram]\nmib = 16\n[nvme]\nmib = 0\n"
    );
    if options.trial == Trial::Kills {
        let args = vec!["--engine".into(), "none".into()];
        fleet.per_node = vec![NodeOptions { args, serving: false, ..NodeOptions::default() }];
    }
    let mut fleet = Fleet::start(fleet).await?;
    match options.trial {
        Trial::Kills => kills(&mut fleet, options, say).await,
        Trial::Load => load(&mut fleet, options).await,
        Trial::Rolling | Trial::Nginx => rolling(&mut fleet, options, say).await,
    }
}

fn urls(fleet: &Fleet, nodes: usize) -> Vec<String> {
    fleet.nodes().iter().take(nodes).map(|node| node.http().to_owned()).collect()
}

async fn kills(
    fleet: &mut Fleet,
    options: &StreamOptions,
    say: &mut dyn FnMut(String),
) -> Result<StreamReport, LoadError> {
    let (mut dice, mut all) = (ChaCha8Rng::seed_from_u64(options.seed), Vec::new());
    let half = options.kills / 2;
    // Apart, because a stream that has its KV would wait for the prefill of one that has not.
    for (kills, cold_one_in) in [(0..half, usize::MAX), (half..options.kills, 1)] {
        let shape = Shape { prompt_tokens: 8000, output_tokens: 64, cold_one_in };
        let mut traffic = Traffic::new(urls(fleet, 1), shape, options.seed).await?;
        let mut last_two = [Instant::now(); 2];
        traffic.add_clients(8);
        for kill in kills {
            sleep(Duration::from_millis(200 + dice.next_u64() % 300)).await;
            // A third loss would end a request, as it should.
            while traffic.oldest().is_some_and(|sent| sent < last_two[0]) {
                sleep(Duration::from_millis(10)).await;
            }
            fleet.node_mut(1 + kill as usize % 3).restart().await?;
            fleet.wait_whole(PATIENCE).await?;
            last_two = [last_two[1], Instant::now()];
            if kill % 50 == 49 {
                say(format!("{} kills", kill + 1));
            }
        }
        all.extend(traffic.end().await);
    }
    Ok(report(&all, options.kills))
}

async fn load(fleet: &mut Fleet, options: &StreamOptions) -> Result<StreamReport, LoadError> {
    let shape = Shape { prompt_tokens: 2000, output_tokens: 64, cold_one_in: 10 };
    let mut traffic = Traffic::new(urls(fleet, 4), shape, options.seed).await?;
    traffic.add_clients(2 * 5 * BATCH);
    let from = Instant::now() + Duration::from_secs(3);
    let measured = from..from + Duration::from_secs(10);
    tokio::time::sleep_until(measured.end.into()).await;
    let saturated = traffic.end().await;
    let ended =
        |done: &&Done| done.outcome.ok() && measured.contains(&(done.sent + done.outcome.total));
    let requests_s = 0.9 * saturated.iter().filter(ended).count() as f64 / 10.0;

    traffic.add_arrivals(requests_s);
    let warm = Instant::now() + Duration::from_secs(5);
    sleep(Duration::from_secs(35)).await;
    let killed = Instant::now();
    let later = |seconds: u64| killed + Duration::from_secs(seconds);
    fleet.node_mut(4).kill9().await?;
    tokio::time::sleep_until(later(5).into()).await;
    fleet.node_mut(4).restart().await?;
    tokio::time::sleep_until(later(40).into()).await;
    let all = traffic.end().await;

    let ttft = |sent: std::ops::Range<Instant>| {
        let some = all.iter().filter(|done| sent.contains(&done.sent));
        Spread::of(some.filter_map(|done| done.outcome.ttft))
    };
    let (ttft_before_ms, ttft_after_ms) = (ttft(warm..killed), ttft(killed..later(15)));
    let calm_after_s =
        (5..35).find(|at| ttft(later(*at)..later(at + 5)).p50 <= 2 * ttft_before_ms.p50);
    let load = Some(LoadFigures { requests_s, ttft_before_ms, ttft_after_ms, calm_after_s });
    Ok(StreamReport { load, ..report(&all, 1) })
}

async fn rolling(
    fleet: &mut Fleet,
    options: &StreamOptions,
    say: &mut dyn FnMut(String),
) -> Result<StreamReport, LoadError> {
    let nginx = match options.trial {
        Trial::Nginx => Some(Nginx::start(fleet).await?),
        _ => None,
    };
    let entries = nginx.as_ref().map_or_else(|| urls(fleet, 5), |nginx| vec![nginx.url.clone()]);
    let shape = Shape { prompt_tokens: 2000, output_tokens: 256, cold_one_in: 10 };
    let mut traffic = Traffic::new(entries, shape, options.seed).await?;
    traffic.add_clients(16);
    for index in 0..5 {
        sleep(Duration::from_secs(1)).await;
        let (node, began) = (fleet.node_mut(index), Instant::now());
        node.terminate()?;
        node.wait_exit(PATIENCE).await?;
        say(format!("n{index} stopped in {:.1} s", began.elapsed().as_secs_f64()));
        node.restart().await?;
        fleet.wait_whole(PATIENCE).await?;
    }
    Ok(report(&traffic.end().await, 5))
}

fn report(all: &[Done], stops: u32) -> StreamReport {
    let outcomes = || all.iter().map(|done| &done.outcome);
    let had_kv = |outcome: &Outcome| {
        outcome.resumed.first().map(|cached| cached.sum() * 2 > outcome.prompt_tokens)
    };
    let pauses = |kind: Option<bool>| {
        let some = outcomes().filter(|outcome| outcome.ok() && had_kv(outcome) == kind);
        Spread::of(some.filter_map(|outcome| outcome.itl.iter().max().copied()))
    };
    let failed = outcomes().filter_map(|outcome| outcome.error.as_ref().map(ToString::to_string));
    let wrong =
        all.iter().filter(|done| done.is_wrong).map(|done| format!("wrong: {:?}", done.outcome));
    StreamReport {
        stops,
        requests: all.len(),
        failed: failed.clone().count(),
        wrong: wrong.clone().count(),
        resumed: outcomes().filter(|outcome| !outcome.resumed.is_empty()).count(),
        pause_with_kv_ms: pauses(Some(true)),
        pause_without_kv_ms: pauses(Some(false)),
        pause_undisturbed_ms: pauses(None),
        load: None,
        violations: wrong.chain(failed).take(20).collect(),
    }
}
