//! Puts the parts of a node together, says `ready`, and takes them apart again.

use super::{DataDir, entropy, get, hello, put, record_fault};
use crate::actors;
use crate::actors::dispatch::{Dispatcher, Machines};
use crate::actors::machine::{Mail, Parts, Shell, Wired};
use crate::actors::transfer_agent::host::NodeHost;
use crate::catalog::{Catalog, Own};
use crate::clock::Clock;
use crate::cluster::membership::{KnownMember, Membership, Roster};
use crate::cluster::network;
use crate::cluster::reconnect::Search;
use crate::config::Kind;
use crate::engines::restart::{Started, Starter};
use crate::engines::table::Engines;
use crate::http::Listeners;
use crate::node::Node;
use common::CliError;
use common::files::{read_secret, write_secret};
use policy::Spec;
use protocol::block::StorageId;
use protocol::machine::Machine;
use protocol::op::EngineSpec;
use protocol::plan::{EngineProfile, Profile};
use protocol::time::Span;
use ractor::{Actor, ActorRef};
use std::collections::BTreeMap;
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::{Mutex, RwLock};
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wiring::Effect;
use wiring::request::Context;
use zeroize::Zeroizing;

mod tasks;

/// Frames of peers that may wait for the gossip machine; more wait in the rim.
const GOSSIP_MAIL_MAX: usize = 1024;
/// Frames about replicated records that may wait for their machine; each may have a mebibyte.
const STATE_MAIL_MAX: usize = 64;
/// Longest wait for tasks when the node stops.
const STOP_WITHIN: Duration = Duration::from_secs(5);

pub(crate) fn internal(error: impl std::fmt::Display) -> CliError {
    CliError::new(error, "this is a bug; please report it with the log")
}

/// The models and the engines, read and started; nothing with the engine `none`.
#[derive(Default)]
pub(crate) struct Served {
    pub(crate) models: Vec<Own>,
    pub(crate) engines: Vec<(Started, Starter)>,
    /// Why the others did not start, and what these cannot do.
    pub(crate) warnings: Vec<String>,
    pub(crate) launchers: Vec<Arc<engine::Launcher>>,
    pub(crate) dram: BTreeMap<StorageId, Arc<kernels::Pool>>,
    pub(crate) disks: BTreeMap<StorageId, crate::engines::nvme::Started>,
}

/// The machines, not yet running.
struct Built {
    gossip: gossip::Gossip,
    router: router::Router,
    store: kvstore::Stores,
    state: state::State,
}

fn build_machines(
    home: &DataDir,
    membership: &Membership,
    served: &Served,
    clock: Clock,
) -> Result<(Built, Context), CliError> {
    let store = stores(home, served).map_err(internal)?;
    let settings = &home.config.gossip;
    let mut config = gossip::Config::new(
        home.keypair.clone(),
        home.incarnation,
        membership.cert.clone(),
        membership.issuer,
        home.contact(),
        u64::from_le_bytes(entropy()?),
    );
    config.issuing = membership.issuing();
    config.profile = Some(profile(home, served));
    config.level = home.level;
    config.level_after = Span::secs(settings.level_after_s.into());
    config.batch_every = Span::millis(settings.batch_ms);
    config.heartbeat_every = Span::millis(settings.heartbeat_ms);
    config.suspect_after = Span::millis(settings.suspect_ms);
    config.dead_after = Span::millis(settings.dead_ms);
    let (router, index, loads) = router::Router::new(router::Config {
        params: placement_params(home),
        ..router::Config::new(home.node(), home.incarnation)
    });
    let policy = Spec::parse(&home.config.placement.policy)?.built_in;
    let seed = u64::from_le_bytes(entropy()?);
    let mut requests = Context::new((home.node(), home.incarnation), (index, loads), policy, seed);
    requests.shares.clone_from(&home.config.placement.shares);
    let gossip = gossip::Gossip::new(config, clock.now());
    let kept = actors::records::disk::load(&home.records, Clock::unix()).map_err(record_fault)?;
    let config = state::Config::new(home.node(), home.incarnation);
    let state = state::State::new(config, clock.now(), kept);
    Ok((Built { gossip, router, store, state }, requests))
}

fn profile(home: &DataDir, served: &Served) -> Profile {
    let engine = |spec: &EngineSpec| {
        let dram = served.dram.get(&spec.storage.id()).filter(|_| spec.shares_kv());
        let role = home.config.engine.0[usize::from(spec.engine.0)].role;
        EngineProfile {
            engine: spec.engine,
            role,
            dram_blocks: dram.map_or(0, |pool| pool.slots()),
        }
    };
    Profile {
        labels: home.config.node.labels.clone(),
        taints: home.config.node.taints.clone(),
        engines: served.engines.iter().map(|(first, _)| engine(first.engine.spec())).collect(),
    }
}

/// A store for each storage namespace, and an empty one for a node without engines.
fn stores(home: &DataDir, served: &Served) -> Result<kvstore::Stores, kvstore::ConfigError> {
    let mut namespaces: BTreeMap<StorageId, Vec<EngineSpec>> = BTreeMap::new();
    for spec in served.engines.iter().map(|(first, _)| first.engine.spec()) {
        namespaces.entry(spec.storage.id()).or_default().push(spec.clone());
    }
    if namespaces.is_empty() {
        namespaces.insert(StorageId::default(), Vec::new());
    }
    kvstore::Stores::new(namespaces.into_iter().map(|(storage, engines)| {
        let block_tokens = engines.first().map_or(16, |spec| spec.storage.block_tokens);
        let dram = served.dram.get(&storage);
        kvstore::Config {
            keypair: home.keypair.clone(),
            incarnation: home.incarnation,
            engines,
            dram_slots: dram.map_or(0, |pool| pool.slots()),
            dram_slot_bytes: dram.map_or(0, |pool| pool.slot_bytes() as u64),
            nvme_slots: served.disks.get(&storage).map_or(0, |(tier, _)| tier.slots()),
            retention: kvstore::Retention {
                bucket: !home.config.bucket.url.is_empty(),
                ..home.config.kv.clone()
            },
            buggify: None,
            decode_batch: 16 / block_tokens.clamp(1, 16),
            limits: kvstore::Limits::default(),
        }
    }))
}

fn placement_params(home: &DataDir) -> router::Params {
    let settings = &home.config.placement;
    let given = |value: f64| (value > 0.0).then_some(value);
    router::Params {
        assume_bandwidth_bytes_s: given(settings.assume_bandwidth_mb_s).map(|mb| mb * 1e6),
        assume_prefill_tokens_s: given(settings.assume_prefill_tokens_s),
        ..router::Params::default()
    }
}

/// Starts one machine's actor.
async fn spawn<M, F>(
    machine: M,
    effect: F,
    board: &Arc<Dispatcher>,
    clock: Clock,
) -> Result<ActorRef<Mail<M::In>>, CliError>
where
    M: Machine + Send + 'static,
    M::In: Send + 'static,
    M::Out: Send + 'static,
    F: Fn(M::Out) -> Effect + Send + Sync + 'static,
{
    let parts = Parts { machine, perform: Wired { board: board.clone(), effect }, clock };
    let (actor, _) =
        Actor::spawn(None, Shell::<M, Wired<F>>::new(), parts).await.map_err(internal)?;
    Ok(actor)
}

/// Members the data folder remembers, this node included.
fn roster(home: &DataDir, membership: &Membership) -> Result<Roster, CliError> {
    let roster = Roster::default();
    for key in home.records.keys("member").map_err(record_fault)? {
        if let Some(known) = get::<KnownMember>(&home.records, "member", &key)? {
            roster.admit(known.cert.clone());
            roster.locate(&known.cert.node, &known.contact);
        }
    }
    roster.admit(membership.cert.clone());
    roster.locate(&home.node(), &home.contact());
    Ok(roster)
}

/// The key of the admin verbs: made once, kept in `DIR/admin-key`.
fn admin_key(dir: &Path) -> Result<Zeroizing<String>, CliError> {
    let file = dir.join("admin-key");
    if let Ok(key) = read_secret(&file) {
        return Ok(key);
    }
    let hex: Vec<String> = entropy::<24>()?.iter().map(|b| format!("{b:02x}")).collect();
    let key = Zeroizing::new(hex.concat());
    write_secret(&file, &key, true)?;
    Ok(key)
}

/// Runs the node until it is told to stop. `peers` are addresses of members that the user named.
pub(super) async fn run(
    home: DataDir,
    mut membership: Membership,
    peers: Vec<SocketAddr>,
) -> Result<(), CliError> {
    if membership.renew(Clock::unix()) {
        put(&home.records, "cluster", b"self", &membership)?;
    }
    let clock = Clock::start();
    home.config.warn();
    if super::secret(&home.config)?.is_some_and(|secret| secret != membership.salt_root.1) {
        tracing::warn!(
            "this cluster was not created from cluster.secret_file, and goes on with its own secret; a \
             new cluster with that file will not find its objects"
        );
    }
    let bucket = crate::blocks::bucket::Bucket::open(
        &home.config.bucket,
        &membership.salt_root.1,
        home.keypair.clone(),
    )?;
    let placement = &home.config.placement;
    let within = Duration::from_millis(placement.python_timeout_ms);
    let python = policy::Policy::start(
        &placement.policy,
        &placement.python,
        within,
        &home.config.node.data_dir,
    )
    .await?;
    let listeners = Listeners::bind(&home.config.http)?;
    listeners.warn_of_unknown_tenants(&home.config);
    let host = Arc::new(NodeHost::new());
    let transfer = bind_transfer(&home, &membership, host.clone())?;
    let (rim_commands, rim_orders) = mpsc::channel(network::COMMANDS_MAX);
    let (rim_happened, happened) = mpsc::channel(GOSSIP_MAIL_MAX);
    let rim_task = network::start(
        &home.keypair,
        membership.swarm_key,
        home.config.cluster.listen,
        &home.config.node.site,
        rim_orders,
        rim_happened,
    )?;
    let _ = rim_commands.try_send(network::Command::Dial(peers));
    // A guest can load for many minutes. For the other engines, requests wait.
    let guests = home.config.engine.0.iter().any(|engine| matches!(engine.kind, Kind::Guest(_)));
    let loading = guests.then(|| listeners.say_loading(&home.config.http));
    let (home, served) = tokio::task::spawn_blocking(move || {
        let served = crate::engines::start::start(&home.config, clock);
        served.map(|served| (home, served))
    })
    .await
    .map_err(internal)??;
    drop(loading);
    let (news, news_orders) = mpsc::unbounded_channel();
    let (fetches, fetch_orders) = mpsc::unbounded_channel();
    let engines = Arc::new(Engines::default());
    let board = Arc::new(Dispatcher::new(engines.clone(), rim_commands.clone(), news, fetches));
    let (built, requests) = build_machines(&home, &membership, &served, clock)?;
    let roster = roster(&home, &membership)?;
    let others = roster.all().len() > 1;
    let node = Arc::new(Node {
        clock,
        id: home.node(),
        incarnation: home.incarnation,
        board: board.clone(),
        roster,
        requests: Arc::new(requests),
        python,
        dram: served.dram,
        engines,
        engine_warnings: served.warnings,
        catalog: Catalog::new(served.models, &home.config.node.data_dir.join("cards"), others),
        engine_mail: Arc::new(Semaphore::new(crate::engines::restart::EVENTS_MAX)),
        gossip_mail: Arc::new(Semaphore::new(GOSSIP_MAIL_MAX)),
        state_mail: Arc::new(Semaphore::new(STATE_MAIL_MAX)),
        stop: CancellationToken::new(),
        tasks: TaskTracker::new(),
        records: home.records.clone(),
        state: crate::actors::records::StateHandle::new(board.clone()),
        membership: RwLock::new(membership),
        contact: RwLock::new(home.contact()),
        views: RwLock::new(BTreeMap::new()),
        level: home.level.into(),
        reach: RwLock::default(),
        rejoins: Mutex::default(),
        transfer,
        admin_key: admin_key(&home.config.node.data_dir)?,
        drain: crate::drain::Drain::default(),
        purges: crate::blocks::purges::Purges::load(&home.records, home.keypair.clone())?,
        bucket,
        audit: crate::audit::Audit::start(
            &home.config.node.data_dir,
            home.records.clone(),
            home.config.audit.keep_days,
        )?,
        usage: crate::usage::UsageLedger::load(&home.records)?,
        owed: Arc::default(),
        tally: crate::admin::metrics::Tally::default(),
        fault: Mutex::new(None),
        config: home.config,
    });
    let (records, orders) = mpsc::channel(state::config::DISK_OPS_MAX);
    board.connect_records(records);
    let writer = actors::records::disk::start(node.records.clone(), &board, orders)?;
    board.connect(Machines {
        gossip: spawn(built.gossip, Effect::Gossip, &board, clock).await?,
        router: spawn(built.router, Effect::Router, &board, clock).await?,
        store: spawn(built.store, Effect::Store, &board, clock).await?,
        state: spawn(built.state, Effect::State, &board, clock).await?,
    });
    let rules = node.config.kv.tenants.iter().filter_map(|(name, it)| Some((name, it.max_age_s?)));
    let max_age_s: BTreeMap<_, _> = rules.collect();
    node.audit.note("start", serde_json::json!({ "node": node.id.to_string(), "boot": node.incarnation.counter, "max_age_s": max_age_s }));
    let tiers = served.disks.values().map(|(tier, _)| &**tier);
    board.tell_store(node.purges.at_start(&node.records, tiers)?, None);
    for (storage, (tier, mut told)) in served.disks {
        board.disks().insert(storage, tier);
        actors::block_manager::pass_on_all(&*node, storage, &mut told);
        tokio::spawn(actors::block_manager::run(node.clone(), storage, told));
    }
    host.speak_for(&node);
    let search =
        Search { node: node.clone(), keypair: home.keypair, peer: home.peer, rim: rim_commands };
    tasks::start(search, happened, news_orders, fetch_orders, served.engines);
    let address = listeners.local()?;
    tokio::join!(node.placeable(), node.catch_up_on_purges());
    // Whoever gets an answer may stop the node in the next moment, and it shall end in good order.
    let signals = signals();
    listeners.serve(&node);
    node.serving().await;
    if let Some(model) = node.catalog.models().first() {
        tracing::info!("try it: {}", super::example::curl(&node.config.http, address, &model.name));
    }
    // Who started it may have stopped reading; the node goes on.
    let _unread = writeln!(
        std::io::stdout(),
        "ready {} node={} cluster={}",
        node.config.http.url(address),
        node.id,
        node.membership().cluster()
    );
    until_stopped(&node, signals).await;
    let engines = futures::future::join_all(served.launchers.iter().map(|it| it.stop()));
    tokio::join!(stop(&node, rim_task, writer), engines).0
}

fn bind_transfer(
    home: &DataDir,
    membership: &Membership,
    host: Arc<NodeHost>,
) -> Result<Arc<transfer::Transfer>, CliError> {
    let throttle = home.config.transfer.throttle_mb_s;
    let config = transfer::TransferConfig {
        listen: home.config.cluster.listen,
        udp: home.config.transfer.udp,
        keypair: home.keypair.clone(),
        hello: hello(membership, home.incarnation, home.contact()),
        issuer: membership.issuer,
        // A peer that died takes its requests' engine time no longer than gossip takes to notice.
        limits: transfer::Limits {
            idle: Duration::from_secs(5),
            keep_alive: Duration::from_millis(1500),
            ..transfer::Limits::default()
        },
        throttle_bytes_s: (throttle > 0.0).then_some((throttle * 1e6) as u64),
    };
    transfer::Transfer::bind(config, host).map_err(crate::bind::transfer_fault)
}

/// From now on SIGTERM and SIGINT are for [`until_stopped`].
fn signals() -> std::io::Result<[Signal; 2]> {
    Ok([signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?])
}

/// Waits for SIGTERM, SIGINT, `leave`, or a fault. A second signal cuts the drain short.
async fn until_stopped(node: &Arc<Node>, signals: std::io::Result<[Signal; 2]>) {
    let Ok([mut term, mut int]) = signals else {
        node.stop.cancelled().await;
        return;
    };
    for hurry in [false, true] {
        tokio::select! {
            _ = term.recv() => {}
            _ = int.recv() => {}
            () = node.stop.cancelled() => return,
        }
        if hurry {
            node.drain.hurry();
        } else {
            tracing::info!("stopping; a second signal stops without waiting for requests");
            node.begin_leave(false);
        }
    }
    node.stop.cancelled().await;
}

async fn stop(
    node: &Arc<Node>,
    rim_task: tokio::task::JoinHandle<()>,
    writer: std::thread::JoinHandle<()>,
) -> Result<(), CliError> {
    node.tasks.close();
    if tokio::time::timeout(STOP_WITHIN, node.tasks.wait()).await.is_err() {
        tracing::warn!("some requests did not finish in time and were cancelled");
    }
    crate::usage::hand_over(node).await;
    node.transfer.close().await;
    if actors::block_manager::flush(node).await {
        node.note_purged(node.purges.count());
    }
    node.audit_removals().await;
    node.audit.note("stop", serde_json::json!({}));
    let _ = tokio::time::timeout(STOP_WITHIN, node.audit.page(None)).await;
    let disks = std::mem::take(&mut *node.board.disks());
    if let Some(machines) = node.board.machines() {
        machines.gossip.stop(None);
        machines.router.stop(None);
        machines.store.stop(None);
        machines.state.stop(None);
    }
    rim_task.abort();
    node.board.disconnect_records();
    let _ = tokio::task::spawn_blocking(move || writer.join()).await;
    // Their threads end, and the last removals become durable.
    let _ = tokio::task::spawn_blocking(move || drop(disks)).await;
    let fault = node.fault.lock().unwrap_or_else(std::sync::PoisonError::into_inner).take();
    fault.map_or(Ok(()), Err)
}
