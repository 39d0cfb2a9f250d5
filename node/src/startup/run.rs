//! A node's life: start the parts, say `ready`, wait for the end, and stop in order.

use crate::actors::messages::FrontendMessage;
use crate::clock::Clock;
use crate::cluster::membership::Membership;
use crate::config::{HttpConfig, NodeArgs};
use crate::data_dir::DataDir;
use crate::events::Event;
use crate::mirror;
use crate::requests::attempt::Local;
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
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{sleep, timeout};

/// Longest wait for jobs and requests when the node stops.
const STOP_WITHIN: Duration = Duration::from_secs(5);
/// Longest wait of a node without engines for the models of other members.
const MODELS_WITHIN: Duration = Duration::from_secs(10);
const LOADING_POLL: Duration = Duration::from_millis(5);

/// Runs the node until it is told to stop. `peer` is the argument of `join`, with its addresses.
pub(super) async fn run(
    dir: DataDir,
    mut membership: Membership,
    peer: Option<(String, Vec<SocketAddr>)>,
    hangups: Signal,
) -> Result<(), CliError> {
    if membership.renew(Clock::unix()) {
        dir.save(&membership)?;
    }
    let cluster = membership.cluster();
    dir.config.warn();
    let base = Base::open(&dir, membership).await?;
    let address = base.listeners.local()?;
    let [term, int] = [SignalKind::terminate(), SignalKind::interrupt()].map(signal);
    let named = peer.as_ref().map(|(_, addresses)| addresses.clone());
    let (node, routes) = compose(&dir, base, peer, hangups).await?;
    let Requests { jobs, local, config, tenants, .. } = &*node.view.requests;
    let signalled = Arc::new(AtomicBool::new(false));
    if let (Ok(term), Ok(int)) = (term, int) {
        jobs.run("signals", follow_signals([term, int], signalled.clone(), node.frontend.clone()));
    }
    let _ = node.frontend.cast(FrontendMessage::Serve(routes));
    let loading = async {
        if dir.args.mirror && !dir.config.recipe_file().exists() {
            mirror(&node, named.as_deref().unwrap_or_default(), &dir.args).await?;
        }
        loaded(&node).await
    };
    let loaded = jobs.stop().run_until_cancelled(loading).await;
    match loaded {
        Some(Ok(())) => {
            let require_keys = tenants.keys.are_required();
            let http = &HttpConfig { require_keys, ..config.load().http.clone() };
            if let Some(model) = node.view.models().iter().find(|it| !it.is_pooling()) {
                tracing::info!("try it: {}", example::curl(http, address, &model.name));
            }
            if named.is_some() {
                tokio::spawn(compare_models(local.clone()));
            }
            let (url, id) = (http.url(address), dir.node());
            // Who started it may have stopped reading; the node goes on.
            let _unread = writeln!(std::io::stdout(), "ready {url} node={id} cluster={cluster}");
        }
        Some(Err(_)) => drop(node.frontend.cast(FrontendMessage::Leave { for_good: false })),
        None => {}
    }
    jobs.stop().cancelled().await;
    let launchers: Vec<_> =
        local.engines.all().values().filter_map(|it| it.launcher.get().cloned()).collect();
    let engines = futures::future::join_all(launchers.iter().map(|it| it.stop()));
    let members = local.members.clone();
    let outcome = tokio::join!(stop(node), engines).0.and(loaded.unwrap_or(Ok(())));
    let is_asked = [&*signalled, &members.leaves].iter().any(|it| it.load(Ordering::Relaxed));
    // A node that was asked to stop does not restart itself.
    outcome.or_else(|fault| if fault.restarts() && is_asked { Ok(()) } else { Err(fault) })
}

/// Starts the engine of the member at these addresses.
async fn mirror(
    node: &Composed,
    addresses: &[SocketAddr],
    args: &NodeArgs,
) -> Result<(), CliError> {
    mirror::take(&node.view.requests.orders.peers, &node.puller, addresses, args).await?;
    let (reply, reloaded) = tokio::sync::oneshot::channel();
    node.reloads.send(reply).await.map_err(CliError::bug)?;
    reloaded.await.map_err(CliError::bug)?.map(drop)
}

/// Says so if a node that has joined serves none of the cluster's models, because it then adds nothing to them.
async fn compare_models(local: Arc<Local>) {
    let heard = async {
        while mirror::models_of_others(&local.members).is_empty() {
            sleep(Duration::from_millis(100)).await;
        }
        // Every member's heartbeat has come by then.
        sleep(Duration::from_secs(1)).await;
    };
    let _ = timeout(MODELS_WITHIN, heard).await;
    let theirs: Vec<_> = mirror::models_of_others(&local.members).into_keys().collect();
    let own: Vec<_> =
        local.engines.all().into_values().filter_map(|it| Some(it.spec?.model.clone())).collect();
    if !own.is_empty() && !theirs.is_empty() && !own.iter().any(|it| theirs.contains(it)) {
        let (own, theirs) = (own.join(", "), theirs.join(", "));
        tracing::info!(
            "this node serves {own}, and the others {theirs}; `join --mirror` would serve the member's model"
        );
    }
}

/// Waits until every engine has loaded or failed, and the router knows them. It is an error if all have failed.
async fn loaded(node: &Composed) -> Result<(), CliError> {
    let local = &node.view.requests.local;
    let known = || {
        let engines = local.context.loads.node(&local.members.id).map(|own| own.view.engines.len());
        engines == Some(node.reporter.engine_reports().count())
    };
    while local.engines.loading().is_some() || !known() {
        sleep(LOADING_POLL).await;
    }
    let failures = local.engines.all().into_values().map(|engine| engine.failed().cloned());
    if let Some(first) = failures.collect::<Option<Vec<_>>>().into_iter().flatten().next() {
        return Err(first);
    }
    knows_a_model(&node.view).await;
    Ok(())
}

/// Waits until a node without an engine knows a model of other members, if there are any.
async fn knows_a_model(view: &View) {
    let alone = view.requests.local.members.others().is_empty();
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
async fn follow_signals(
    [mut term, mut int]: [Signal; 2],
    signalled: Arc<AtomicBool>,
    frontend: ActorRef<FrontendMessage>,
) {
    let mut next = async || tokio::select! { _ = term.recv() => (), _ = int.recv() => () };
    next().await;
    signalled.store(true, Ordering::Relaxed);
    tracing::info!("stopping; a second signal stops without waiting for requests");
    let _ = frontend.cast(FrontendMessage::Leave { for_good: false });
    next().await;
    let _ = frontend.cast(FrontendMessage::Hurry);
}

async fn stop(node: Composed) -> Result<(), CliError> {
    let Requests { jobs, usage, tables, transfer, events, local, .. } = &*node.view.requests;
    let late = jobs.finish(STOP_WITHIN).await;
    if !late.is_empty() {
        tracing::warn!("stopping although these still run: {}", late.join(", "));
    }
    usage.hand_over().await;
    if local.members.leaves.load(Ordering::Relaxed) && !local.members.others().is_empty() {
        match tables.command(tables::Command::Leave).await {
            Ok(()) => drop(timeout(STOP_WITHIN, tables.share_with_all()).await),
            Err(error) => {
                tracing::warn!(%error, "could not record the leaving; run `dynamo-node nodes remove` on a member");
            }
        }
    }
    transfer.close().await;
    if local.block_manager.flush().await {
        node.view.purges.note_applied(node.view.purges.log.purge_count()).await;
    }
    node.removals.report().await;
    events.publish(Event::Stop);
    let _ = timeout(STOP_WITHIN, node.audit.flush()).await;
    node.supervisor.stop().await;
    jobs.outcome()
}
