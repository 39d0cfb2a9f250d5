//! A node's life: start the parts, say `ready`, wait for the end, and stop in order.

use crate::actors::messages::FrontendMessage;
use crate::clock::Clock;
use crate::cluster::membership::Membership;
use crate::cluster::network;
use crate::config::Kind;
use crate::data_dir::DataDir;
use crate::engines;
use crate::events::Event;
use crate::requests::entry::Requests;
use crate::requests::view::View;
use crate::startup::base::Base;
use crate::startup::compose::{Composed, compose};
use crate::startup::example;
use common::CliError;
use frontend::Cluster;
use ractor::ActorRef;
use std::io::Write;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{sleep, timeout};

/// Longest wait for jobs and requests when the node stops.
const STOP_WITHIN: Duration = Duration::from_secs(5);
/// Longest wait of a node without engines for the models of other members.
const MODELS_WITHIN: Duration = Duration::from_secs(10);

/// Runs the node until it is told to stop. `peer` is the argument of `join`, with its addresses.
pub(super) async fn run(
    dir: DataDir,
    mut membership: Membership,
    peer: Option<(String, Vec<SocketAddr>)>,
) -> Result<(), CliError> {
    if membership.renew(Clock::unix()) {
        dir.save(&membership)?;
    }
    let (config, cluster, (peer, addresses)) =
        (dir.config.clone(), membership.cluster(), peer.unzip());
    config.warn();
    let base = Base::open(&dir, membership).await?;
    base.dispatcher.to_network(network::Command::Dial(addresses.unwrap_or_default()));
    // An external engine can load for many minutes. For the others, requests wait.
    let external = config.engine.0.iter().any(|engine| matches!(engine.kind, Kind::Guest(_)));
    let (loading, clock) = (external.then(|| base.listeners.say_loading()), base.clock);
    let served = tokio::task::spawn_blocking(move || engines::start::start(&config, clock));
    let served = served.await.map_err(CliError::bug)??;
    drop(loading);
    kernels::release_free_memory();
    let (address, launchers, http) =
        (base.listeners.local()?, served.launchers.clone(), &dir.config.http);
    let (node, routes) = compose(&dir, base, served, peer).await?;
    let requests = &node.view.requests;
    let placeable = requests.jobs.stop().run_until_cancelled(placeable(&node));
    tokio::join!(placeable, requests.purges.catch_up(requests.local.bucket.is_some()));
    // Whoever gets an answer may stop the node in the next moment, and it shall end in good order.
    let signals = [SignalKind::terminate(), SignalKind::interrupt()].map(signal);
    let _ = node.frontend.cast(FrontendMessage::Serve(routes));
    requests.jobs.stop().run_until_cancelled(knows_a_model(&node.view)).await;
    if let Some(model) = node.view.models().first() {
        tracing::info!("try it: {}", example::curl(http, address, &model.name));
    }
    // Who started it may have stopped reading; the node goes on.
    let _unread = writeln!(
        std::io::stdout(),
        "ready {} node={} cluster={cluster}",
        http.url(address),
        dir.node()
    );
    if let [Ok(term), Ok(int)] = signals {
        requests.jobs.run("signals", follow_signals(term, int, node.frontend.clone()));
    }
    requests.jobs.stop().cancelled().await;
    let engines = futures::future::join_all(launchers.iter().map(|it| it.stop()));
    tokio::join!(stop(node), engines).0
}

/// Waits until the engines have measured their speed and the router knows them: until then nothing is placed here.
async fn placeable(node: &Composed) {
    let local = &node.view.requests.local;
    let known = || {
        let engines = local.context.loads.node(&local.members.id).map(|own| own.view.engines.len());
        local.engines.are_measured() && engines == Some(node.reporter.engine_reports().count())
    };
    while !known() {
        sleep(Duration::from_millis(2)).await;
    }
}

/// Waits until a node without an engine knows a model of other members, if there are any.
async fn knows_a_model(view: &View) {
    let alone = view.requests.local.members.roster.all().len() < 2;
    let ready = async {
        while view.readiness().is_err() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    if !alone && timeout(MODELS_WITHIN, ready).await.is_err() {
        tracing::warn!("no member serves a model yet; requests are refused until one does");
    }
}

/// The first SIGTERM or SIGINT begins a drain, and the second cuts it short.
async fn follow_signals(mut term: Signal, mut int: Signal, frontend: ActorRef<FrontendMessage>) {
    let mut next = async || tokio::select! { _ = term.recv() => (), _ = int.recv() => () };
    next().await;
    tracing::info!("stopping; a second signal stops without waiting for requests");
    let _ = frontend.cast(FrontendMessage::Leave { for_good: false });
    next().await;
    let _ = frontend.cast(FrontendMessage::Hurry);
}

async fn stop(node: Composed) -> Result<(), CliError> {
    let Requests { jobs, usage, transfer, purges, events, local, .. } = &*node.view.requests;
    let late = jobs.finish(STOP_WITHIN).await;
    if !late.is_empty() {
        tracing::warn!("stopping although these still run: {}", late.join(", "));
    }
    usage.hand_over().await;
    transfer.close().await;
    if local.block_manager.flush().await {
        purges.note_applied(purges.log.count()).await;
    }
    node.removals.report().await;
    events.publish(Event::Stop);
    let _ = timeout(STOP_WITHIN, node.audit.page(None)).await;
    node.supervisor.stop().await;
    jobs.outcome()
}
