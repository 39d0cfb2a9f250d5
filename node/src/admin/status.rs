//! What `status` shows.

use crate::actors::machine::Mail;
use crate::engines::table::Supervised;
use crate::node::Node;
use kvstore::Stores;
use protocol::block::Tier;
use protocol::event::{MemberState, MemberView};
use protocol::wire::handshake::{VERSION, VERSION_MIN};
use serde_json::{Value, json};
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tiers::nvme::{IoMode, NvmeState, NvmeStatus};
use transfer::{PathStats, Via};

/// Asks the block manager for the counters of each storage namespace.
pub(crate) async fn store_stats(node: &Node) -> Vec<kvstore::Stats> {
    let (sender, answer) = tokio::sync::oneshot::channel();
    let question = move |machine: &dyn std::any::Any| {
        if let Some(stores) = machine.downcast_ref::<Stores>() {
            let _ = sender.send(stores.stats());
        }
    };
    let _ = node.board.machines().map(|it| it.store.cast(Mail::Ask(Box::new(question))).is_ok());
    answer.await.unwrap_or_default()
}

/// Asks the machine of replicated records what it holds and has counted.
pub(crate) async fn records(node: &Node) -> Option<(state::Stats, state::Counters)> {
    let (sender, answer) = tokio::sync::oneshot::channel();
    let question = move |machine: &dyn std::any::Any| {
        if let Some(state) = machine.downcast_ref::<state::State>() {
            let _ = sender.send((state.stats(), *state.counters()));
        }
    };
    node.board.machines()?.state.cast(Mail::Ask(Box::new(question))).ok()?;
    answer.await.ok()
}

/// Blocks held: engine, DRAM, NVMe.
pub(crate) async fn blocks(node: &Node) -> [u64; 3] {
    let mut held = [0; 3];
    for tier in store_stats(node).await.into_iter().flat_map(|stats| stats.tiers) {
        let place = match tier.tier {
            Tier::Engine(_) => 0,
            Tier::Dram => 1,
            Tier::Nvme => 2,
        };
        held[place] += u64::from(tier.blocks);
    }
    held
}

fn state(state: MemberState) -> &'static str {
    match state {
        MemberState::Alive => "alive",
        MemberState::Suspect => "suspect",
        MemberState::Draining => "draining",
        MemberState::Left => "left",
        MemberState::Dead => "dead",
    }
}

/// How a member is reached from here: `quic`, or `tls-tcp` where UDP does not get through.
fn path(path: &PathStats) -> Value {
    json!({
        "via": path.via.map(Via::name),
        "rtt_ms": path.rtt_ms,
        "bandwidth_mb_s": path.bandwidth_bytes_s.map(|rate| rate / 1e6),
        "failures": path.failures,
        "corrupt": path.corrupt,
        "quarantined_ms": path.quarantined_ms,
    })
}

fn member(view: &MemberView, paths: &[PathStats]) -> Value {
    let to = paths.iter().find(|path| path.node == view.node);
    let engines: Vec<Value> = view
        .engines
        .iter()
        .map(|engine| {
            let load = &engine.load;
            json!({
                "name": format!("{}/{}", engine.kind, engine.engine.0),
                "role": view.profile.engine(engine.engine).role,
                "model": engine.model,
                "load": {
                    "running": load.running,
                    "waiting": load.waiting,
                    "seats": load.seats,
                    "prefill_tokens": load.prefill_tokens,
                    "active_blocks": load.active_blocks,
                    "total_blocks": load.total_blocks,
                    "prefill_tokens_s": load.prefill_rate,
                    "decode_ms": load.decode_ms,
                },
            })
        })
        .collect();
    json!({
        "id": view.node.to_string(),
        "state": state(view.state),
        "http": view.contact.http,
        "address": view.contact.cluster.first(),
        "wire": view.version,
        "site": view.contact.site,
        "labels": view.profile.labels,
        "taints": view.profile.taints,
        "incarnation": view.incarnation.counter,
        "path": to.map(path),
        "engines": engines,
        "blocks": { "gpu": view.blocks[0], "dram": view.blocks[1], "nvme": view.blocks[2] },
    })
}

/// An engine of this node.
fn engine(engine: &Supervised) -> Value {
    let mut told = engine.life.as_ref().map_or_else(|| json!({}), |life| life.engine.details());
    told["name"] = format!("{}/{}", engine.spec.kind, engine.spec.engine.0).into();
    told["state"] = if engine.life.is_some() { "up" } else { "down" }.into();
    told["deaths"] = engine.deaths.into();
    told["last_failure"] = engine.failure.clone().into();
    told
}

/// Longest wait for the NVMe tier's figures: a disk that hangs must not hang `status`.
const DISK_WITHIN: Duration = Duration::from_secs(1);

/// The figures of all NVMe tiers together; `None` without a tier, or when one does not answer.
pub(crate) async fn disk(node: &Node) -> Option<NvmeStatus> {
    let tiers: Vec<_> = node.board.disks().values().cloned().collect();
    let asked =
        tokio::task::spawn_blocking(move || tiers.iter().map(|tier| tier.status()).reduce(add));
    tokio::time::timeout(DISK_WITHIN, asked).await.ok()?.ok()?
}

fn add(mut sum: NvmeStatus, other: NvmeStatus) -> NvmeStatus {
    sum.slots += other.slots;
    sum.blocks += other.blocks;
    sum.data_bytes += other.data_bytes;
    sum.limit += other.limit;
    sum.index_bytes += other.index_bytes;
    sum.quarantines += other.quarantines;
    sum.counters.data_bytes += other.counters.data_bytes;
    sum.counters.read_bytes += other.counters.read_bytes;
    if let NvmeState::Quarantined(_) = other.state {
        sum.state = other.state;
    }
    sum
}

fn nvme(status: &NvmeStatus) -> Value {
    let (state, reason) = match &status.state {
        NvmeState::Serving => ("serving", None),
        NvmeState::Quarantined(reason) => ("quarantined", Some(reason)),
    };
    let io = match status.io {
        IoMode::Direct => "direct",
        IoMode::Buffered => "buffered",
    };
    json!({
        "state": state,
        "reason": reason,
        "io": io,
        "slots": status.slots,
        "blocks": status.blocks,
        "bytes": status.data_bytes,
        "limit_bytes": status.limit,
        "index_bytes": status.index_bytes,
        "quarantines": status.quarantines,
    })
}

impl Node {
    /// The document that `status --json` prints.
    pub(crate) async fn status(self: &Arc<Self>) -> Value {
        let paths = self.transfer.paths();
        let nodes: Vec<Value> = {
            let views = self.views.read().unwrap_or_else(PoisonError::into_inner);
            views.values().map(|view| member(view, &paths)).collect()
        };
        let index = self.requests.index.stats();
        let (reach, level) = (self.reach(), self.level.load(Ordering::Relaxed));
        let disk = disk(self).await;
        let failure = self.bucket.iter().filter_map(|it| it.failure()).chain(self.audit.failure());
        let left = json!({ "running": self.attempts(), "relaying": self.drain.earlier() });
        json!({
            "cluster": self.membership().cluster().to_string(),
            "self": self.id.to_string(),
            "alone": reach.alone,
            "warnings": reach.warnings.iter().chain(&self.engine_warnings).cloned().chain(failure).collect::<Value>(),
            "wire": { "version": VERSION, "min": VERSION_MIN, "level": level },
            "nodes": nodes,
            "engines": self.engines.all().iter().map(engine).collect::<Value>(),
            "drain": self.drain.is_on().then_some(left),
            "nvme": disk.as_ref().map(nvme),
            "bucket": self.bucket.as_ref().map(|bucket| bucket.status()),
            "records": records(self).await.map(|(held, _)| crate::actors::records::told(&held)),
            "index": { "entries": index.entries, "bytes": index.bytes, "lag_ms": self.config.gossip.batch_ms },
        })
    }
}
