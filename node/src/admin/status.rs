//! `/admin/v1/status`

use crate::admin::sources::Sources;
use crate::admin::types::{self, Status};
use crate::engines::standby::OnDemand;
use crate::engines::table::{Phase, Supervised};
use crate::requests::attempt::Local;
use axum::Json;
use axum::extract::State;
use protocol::event::{EngineReport, MemberState, MemberView, Peering};
use protocol::plan::{Standby, StandbyState};
use protocol::state::RecordKind;
use protocol::wire::handshake::{VERSION, VERSION_MIN};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tiers::nvme::{IoMode, NvmeState, NvmeStatus};
use transfer::{BulkStats, Carrier, PathStats, Via};

pub(crate) fn state_name(state: MemberState) -> &'static str {
    match state {
        MemberState::Alive => "alive",
        MemberState::Suspect => "suspect",
        MemberState::Draining => "draining",
        MemberState::Left => "left",
        MemberState::Dead => "dead",
    }
}

pub(crate) fn block_path(path: &PathStats) -> Option<types::BlockPath> {
    let BulkStats { carrier, address, connections, why, .. } = path.bulk.clone()?;
    let via = carrier.map(Carrier::name).or(path.via.map(Via::name))?.into();
    Some(types::BlockPath { via, address: address.map(|it| it.to_string()), connections, why })
}

fn path(path: &PathStats) -> types::Path {
    types::Path {
        blocks: block_path(path),
        via: path.via.map(|via| via.name().into()),
        relay: path.via.and_then(Via::relay).map(|relay| relay.to_string()),
        no_path: path.no_path,
        rtt_ms: path.rtt_ms,
        bandwidth_mb_s: path.bandwidth_bytes_s.map(|rate| rate / 1e6),
        failures: path.failures,
        corrupt: path.corrupt,
        quarantined_ms: path.quarantined_ms,
    }
}

fn member(view: &MemberView, paths: &[PathStats], topology: &gossip::Topology) -> types::Member {
    let engine =
        |EngineReport { kind, engine, model, load, .. }: &EngineReport| types::MemberEngine {
            name: format!("{kind}/{}", engine.0),
            role: view.profile.engine(*engine).role,
            model: model.clone(),
            load: types::Load {
                running: load.running,
                waiting: load.waiting,
                seats: load.seats,
                prefill_tokens: load.prefill_tokens,
                active_blocks: load.active_blocks,
                total_blocks: load.total_blocks,
                prefill_tokens_s: Some(load.prefill_rate),
                decode_ms: Some(load.decode_ms),
            },
        };
    let standby = |Standby { report, state, start }: &Standby| types::Standby {
        name: format!("{}/{}", report.kind, report.engine.0),
        model: report.model.clone(),
        state: standby_name(*state).into(),
        start_ms: start.as_ms(),
    };
    let stopped = view.profile.standby.iter().filter(|it| it.state != StandbyState::Running);
    let [gpu, dram, nvme] = view.blocks;
    types::Member {
        id: view.node.to_string(),
        state: state_name(view.state).into(),
        http: view.contact.http.clone(),
        address: view.contact.cluster.first().cloned(),
        wire: view.version,
        site: view.contact.site.clone(),
        peering: match view.peering {
            Peering::Mesh => "mesh",
            Peering::Link => "link",
            Peering::None => "none",
        }
        .into(),
        gateway: topology.gateways.contains(&view.node),
        hubs: topology.relays_of(&view.contact.site).iter().map(ToString::to_string).collect(),
        labels: view.profile.labels.clone(),
        taints: view.profile.taints.clone(),
        incarnation: view.incarnation.counter,
        path: paths.iter().find(|path| path.node == view.node).map(path),
        engines: view.engines.iter().map(engine).collect(),
        standby: stopped.map(standby).collect(),
        blocks: types::BlockCounts { gpu, dram, nvme },
    }
}

/// All members, as this node sees them.
pub(crate) fn nodes(sources: &Sources) -> Vec<types::Member> {
    let (members, paths) = (&sources.requests.local.members, sources.requests.transfer.paths());
    let topology = members.topology.read().clone();
    members.views.read().values().map(|view| member(view, &paths, &topology)).collect()
}

fn standby_name(state: StandbyState) -> &'static str {
    match state {
        StandbyState::Running => "up",
        StandbyState::Starting => "starting",
        StandbyState::Stopped | StandbyState::Blocked => "standby",
        StandbyState::Failed => "down",
    }
}

pub(crate) fn engine(engine: &Supervised, on_demand: &OnDemand) -> types::Engine {
    let Supervised { instance, deaths, failure, .. } = engine;
    let details = instance.as_ref().and_then(|it| serde_json::from_value(it.engine.details()).ok());
    let (state, last_failure) = match &engine.phase {
        _ if engine.stop.is_cancelled() => ("stopping", None),
        Phase::Failed(error) => ("failed", Some(error.line())),
        _ if engine.is_loading() => ("loading", None),
        _ if instance.is_some() => ("up", failure.clone()),
        _ => (on_demand.state(engine.id).map_or("down", |it| standby_name(it.0)), failure.clone()),
    };
    let (name, state) = (engine.name(), state.into());
    types::Engine { name, state, deaths: *deaths, last_failure, ..details.unwrap_or_default() }
}

fn nvme(status: NvmeStatus) -> types::Nvme {
    let (state, reason) = match status.state {
        NvmeState::Serving => ("serving", None),
        NvmeState::Quarantined(reason) => ("quarantined", Some(reason)),
    };
    let io = match status.io {
        IoMode::Direct => "direct",
        IoMode::Buffered => "buffered",
    };
    types::Nvme {
        state: state.into(),
        reason,
        io: io.into(),
        slots: status.slots,
        blocks: status.blocks,
        bytes: status.data_bytes,
        limit_bytes: status.limit,
        index_bytes: status.index_bytes,
        quarantines: status.quarantines,
    }
}

fn records((held, _): (state::Stats, state::Counters)) -> types::Records {
    let kinds = RecordKind::ALL.iter().zip(held.kinds).map(|(kind, it)| {
        let counts =
            types::RecordCounts { records: it.records, deletions: it.deletions, bytes: it.bytes };
        (kind.name().to_owned(), counts)
    });
    let all =
        types::RecordCounts { records: held.records, deletions: held.deletions, bytes: held.bytes };
    types::Records { all, kinds: kinds.collect() }
}

pub(crate) async fn serve(State(sources): State<Arc<Sources>>) -> Json<Status> {
    let (nvme, stats) = (sources.disk().await.map(nvme), sources.records.stats().await);
    let Local { members, engines, on_demand, context, bucket, drain, .. } =
        &*sources.requests.local;
    let (index, lag, alone) =
        (context.index.stats(), sources.lag().await, members.reach.read().alone);
    let bucket = bucket.as_ref().map(|bucket| types::Bucket {
        folder: bucket.store.folder().into(),
        failure: bucket.store.failure(),
        latency_ms: bucket.price.lock().latency_ms(),
        blocks: bucket.store.counts().map(|(outcome, count)| (outcome.into(), count)).into(),
    });
    let work = drain.work(engines.attempts());
    let jobs = sources.requests.jobs.list().into_iter();
    let all = engines.all();
    let (failed_engines, engines) =
        all.values().map(|it| engine(it, on_demand)).partition(|it| it.state == "failed");
    Json(Status {
        cluster: members.membership().cluster().to_string(),
        id: members.id.to_string(),
        alone,
        warnings: sources
            .warnings(stats.as_ref().map(|it| &it.0))
            .into_iter()
            .flat_map(|it| it.1)
            .collect(),
        wire: Some(types::Wire {
            version: VERSION,
            min: VERSION_MIN,
            level: members.level.load(Ordering::Relaxed),
        }),
        nodes: nodes(&sources),
        engines,
        failed_engines,
        drain: drain
            .is_on()
            .then_some(types::Remaining { running: work.attempts, relaying: work.earlier }),
        nvme,
        bucket,
        records: stats.map(records),
        index: types::Index {
            entries: index.entries,
            bytes: index.bytes,
            lag_ms: lag.0 / 1_000_000,
        },
        jobs: jobs.map(|(name, restarts)| types::Job { name, restarts }).collect(),
    })
}
