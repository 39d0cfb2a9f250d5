//! The soak: five mock nodes under a steady, mixed load, to find what grows and what is miscounted.
//!
//! Clients enter at two nodes that are never killed, and those two are measured. A killed node would
//! start with empty tables, and lose the usage that it had not saved yet.

mod agents;
mod ledger;
mod verdict;

pub use verdict::{Sample, Verdict};

use crate::client::Client;
use crate::error::LoadError;
use crate::fleet::{Fleet, FleetOptions, Node, NodeOptions};
use crate::frontend::cpu::CpuTime;
use agents::Agents;
use serde_json::json;
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::Instant;

const NODES: u32 = 5;
/// The first so many nodes are never killed.
const ENTRIES: usize = 2;
/// Connections that the clients keep to a node. Without a limit, its open files would follow the last burst.
const IDLE_CONNECTIONS: usize = 8;
/// Counts of open files in the last quarter of a period. The least is taken, because each running call holds a socket.
const FILE_COUNTS: u32 = 16;
/// Longest call, and longest wait for the cluster to notice a kill or a start.
const WITHIN: Duration = Duration::from_secs(60);
/// Longest wait for usage: a node counts a cancelled request only when it notices the closed connection.
const USAGE_WITHIN: Duration = Duration::from_secs(10);

/// How to run a soak.
#[derive(Debug, Clone)]
pub struct SoakOptions {
    /// The `dynamo-node` binary.
    pub binary: PathBuf,
    /// Number of periods. Each has a kill, a reload of both entry nodes and a sample.
    pub periods: u32,
    /// Length of a period.
    pub period: Duration,
    /// Requests per second, without those that are cancelled.
    pub rate: u32,
    /// Seed of the prompts.
    pub seed: u64,
}

/// What a soak saw.
#[derive(Debug, Clone)]
pub struct SoakReport {
    /// One for each period.
    pub samples: Vec<Sample>,
    /// How often each kind of action succeeded.
    pub actions: BTreeMap<&'static str, u64>,
    /// Requests that were refused as unavailable, and sent again.
    pub repeated: u64,
    /// Requests that the cluster's usage counts.
    pub counted: u64,
    /// The result.
    pub verdict: Verdict,
}

impl fmt::Display for SoakReport {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let actions: Vec<_> = self.actions.iter().map(|(name, n)| format!("{name} {n}")).collect();
        writeln!(out, "{}", actions.join(", "))?;
        let Self { counted, repeated, verdict, .. } = self;
        write!(
            out,
            "usage counts {counted} requests; {repeated} more were refused and repeated\n{verdict}"
        )
    }
}

/// Runs a soak. `say` gets a line for each period.
///
/// # Errors
/// A node that does not start, ends by itself or refuses the operator. Calls of clients that fail
/// are in the verdict instead.
pub async fn soak(
    options: &SoakOptions,
    say: &mut (dyn FnMut(String) + Send),
) -> Result<SoakReport, LoadError> {
    let node = NodeOptions { args: vec!["--engine".into(), "mock".into()], ..Default::default() };
    let mut fleet = Fleet::start(FleetOptions {
        config: config(0, 0),
        per_node: vec![node; NODES as usize],
        ..FleetOptions::new(&options.binary, NODES)
    })
    .await?;
    let http = common::http::plain().pool_max_idle_per_host(IDLE_CONNECTIONS).build();
    let http = http.map_err(std::io::Error::other).map_err(LoadError::io("make an HTTP client"))?;
    let admin = Client::with(http, WITHIN);
    let entries = fleet.nodes()[..ENTRIES].iter().map(|it| it.http().to_owned()).collect();
    let agents = Agents::new(admin.clone(), entries, options.seed).await?;
    let load = async {
        agents.run(options.rate, options.period * options.periods).await;
        Ok(())
    };
    let (samples, ()) = tokio::try_join!(operate(options, &mut fleet, &admin, &agents, say), load)?;

    let (url, until) =
        (format!("{}/admin/v1/usage", fleet.node(0).http()), Instant::now() + USAGE_WITHIN);
    let ledger = agents.into_ledger();
    let (counted, differences) = loop {
        let (counted, differences) = ledger.compare(&admin.get(&url).await?);
        if differences.is_empty() || Instant::now() > until {
            break (counted, differences);
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    };
    let verdict = Verdict::of(&samples, ledger.failures().into_iter().chain(differences).collect());
    Ok(SoakReport { samples, actions: ledger.actions, repeated: ledger.repeated, counted, verdict })
}

/// A node's configuration, with tiers that are full within the first minute. A new `round` changes
/// a key that is applied in place, and a new `engine` replaces the engine. `[http]` stays the same,
/// because changing it would empty the frontend's caches and hide their growth.
fn config(round: u32, engine: u32) -> String {
    format!(
        "[http]\nresponses_mib = 4\nresponses_h = 1\n\
         [engine.mock]\nspeedup = {}.0\nanswer_tokens = 0\nkv_tokens = 65536\n\
         block_tokens = 256\nblock_kib = 4\n[gossip]\nbatch_ms = 200\n\
         [dram]\nmib = 2\n[nvme]\nmib = 16\n[kv]\ndram_pin_percent = {}\n",
        10 + engine % 2,
        50 - round % 2,
    )
}

/// The operator's part of each period, and the sample at its end.
async fn operate(
    options: &SoakOptions,
    fleet: &mut Fleet,
    admin: &Client,
    agents: &Agents,
    say: &mut (dyn FnMut(String) + Send),
) -> Result<Vec<Sample>, LoadError> {
    let (started, mut samples) = (Instant::now(), Vec::new());
    let mut before = (0, cpu_times(fleet)?);
    for round in 1..=options.periods {
        tokio::time::sleep_until(started + options.period * (round - 1) + options.period / 8).await;
        let victim = ENTRIES + round as usize % (NODES as usize - ENTRIES);
        fleet.node_mut(victim).kill9().await?;
        // One victim is back before its peers suspect it; the next stays away and misses a purge.
        if round.is_multiple_of(2) {
            fleet.wait_gone(fleet.node(victim).node_id(), WITHIN).await?;
            agents.purge_old_session(round).await?;
        }
        fleet.node_mut(victim).restart().await?;
        fleet.wait_whole(WITHIN).await?;
        agents.ledger().did("kills");

        // Node 0 keeps its engine, so that growth within an engine shows.
        for (node, text) in fleet.nodes().iter().zip([config(round, 0), config(round, round)]) {
            std::fs::write(node.config_file(), text)
                .map_err(LoadError::io("write a node's configuration"))?;
            let done = admin.post(&format!("{}/admin/v1/reload", node.http()), &json!({})).await?;
            for (list, action) in [("applied", "reloads"), ("starting", "engines replaced")] {
                if done[list].get(0).is_some() {
                    agents.ledger().did(action);
                }
            }
        }
        agents.set_quotas(round).await?;

        let sum = |of: fn(&Node) -> Option<u64>| of_entries(fleet, of).map(|it| it.iter().sum());
        let mut open_files = u64::MAX;
        for left in (0..FILE_COUNTS).rev() {
            let at = started + options.period * round - options.period * left / (4 * FILE_COUNTS);
            tokio::time::sleep_until(at).await;
            open_files = open_files.min(sum(|node| count(node, "fd"))?);
        }
        let now = (agents.ledger().requests, cpu_times(fleet)?);
        let cpu: Duration = now.1.iter().zip(&before.1).map(|(now, then)| now.since(then)).sum();
        let sample = Sample {
            requests: now.0,
            rss_bytes: sum(Node::rss_bytes)?,
            open_files,
            threads: sum(|node| count(node, "task"))?,
            cpu_per_request: cpu.div_f64((now.0 - before.0).max(1) as f64),
        };
        say(format!("{:>6} s  {sample}", started.elapsed().as_secs()));
        samples.push(sample);
        before = now;
    }
    Ok(samples)
}

/// Reads a figure of each entry node; one that has none has ended.
fn of_entries<T>(fleet: &Fleet, read: fn(&Node) -> Option<T>) -> Result<Vec<T>, LoadError> {
    let ended = |node: &Node| LoadError::Node {
        node: node.index(),
        what: "ended by itself".into(),
        log: node.log_tail(),
    };
    fleet.nodes()[..ENTRIES].iter().map(|node| read(node).ok_or_else(|| ended(node))).collect()
}

fn cpu_times(fleet: &Fleet) -> Result<Vec<CpuTime>, LoadError> {
    of_entries(fleet, |node| CpuTime::of(node.pid()))
}

/// Entries of a node's folder in `/proc`.
fn count(node: &Node, folder: &str) -> Option<u64> {
    Some(std::fs::read_dir(format!("/proc/{}/{folder}", node.pid())).ok()?.count() as u64)
}
