//! The tasks of a running node that belong to no request.

use crate::actors;
use crate::actors::dispatch::{FetchOrder, MembershipEvent};
use crate::actors::machine::{self, Mail};
use crate::catalog::{self, offers_differ};
use crate::clock::Clock;
use crate::cluster::duplicate;
use crate::cluster::network;
use crate::cluster::reconnect::Search;
use crate::engines::restart::{Started, Starter};
use crate::node::Node;
use crate::startup::put;
use common::CliError;
use protocol::event::MemberState;
use protocol::id::{Incarnation, NodeId};
use protocol::trust::MemberCert;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc;
use wiring::Input;

/// Between two reports of load to the gossip machine.
const REPORT_EVERY: Duration = Duration::from_millis(200);
/// Between two looks at the wall clock, by which certificates are renewed and expire.
const WALL_EVERY: Duration = Duration::from_secs(2);

/// Starts them all; they end when the node stops.
pub(super) fn start(
    search: Search,
    happened: mpsc::Receiver<network::Event>,
    news: mpsc::UnboundedReceiver<MembershipEvent>,
    fetches: mpsc::UnboundedReceiver<FetchOrder>,
    engines: Vec<(Started, Starter)>,
) {
    let (node, rim_commands) = (&search.node.clone(), search.rim.clone());
    node.board.send(Input::Gossip(gossip::In::WallClock(Clock::unix())));
    for known in node.roster.all() {
        if known.cert.node != node.id {
            node.board.send(Input::Gossip(gossip::In::Known {
                cert: known.cert,
                contact: known.contact,
            }));
        }
    }
    for (started, starter) in engines {
        spawn(node, crate::engines::restart::supervise(node.clone(), started, starter));
    }
    spawn(node, hear(node.clone(), happened));
    spawn(node, follow_news(node.clone(), rim_commands, news));
    spawn(node, actors::transfer_agent::fetches::run(node.clone(), fetches));
    spawn(node, catalog::run(node.clone()));
    spawn(node, crate::blocks::purges::spread(node.clone()));
    spawn(node, crate::blocks::purges::settle(node.clone()));
    spawn(node, crate::blocks::bucket::sweep(node.clone()));
    // It outlives the others, so that a node which stops writes what it has.
    tokio::spawn(crate::blocks::bucket::upload(node.clone(), node.board.uploads()));
    spawn(node, crate::audit::watch_removals(node.clone()));
    spawn(node, crate::usage::keep(node.clone()));
    spawn(node, search.run());
    spawn(node, report(node.clone()));
    spawn(node, watch_wall_clock(node.clone()));
    spawn(node, watch_machines(node.clone()));
}

/// A task that is dropped when the node stops.
fn spawn(node: &Arc<Node>, work: impl Future<Output = ()> + Send + 'static) {
    let stop = node.stop.clone();
    node.tasks.spawn(async move {
        tokio::select! {
            () = work => {}
            () = stop.cancelled() => {}
        }
    });
}

/// A node without one of its machines cannot go on: it stops and says so.
async fn watch_machines(node: Arc<Node>) {
    let Some(machines) = node.board.machines() else { return };
    let gone = tokio::select! {
        () = machine::gone(&machines.gossip) => "gossip",
        () = machine::gone(&machines.router) => "router",
        () = machine::gone(&machines.store) => "block manager",
        () = machine::gone(&machines.state) => "replicated record store",
    };
    node.fail(CliError::new(
        format!("the {gone} of this node panicked"),
        "this is a bug; please report it with the log, and restart the node",
    ));
}

/// Passes what the rim hears on to the machine that it is for, each with a permit of its mailbox.
async fn hear(node: Arc<Node>, mut happened: mpsc::Receiver<network::Event>) {
    while let Some(event) = happened.recv().await {
        let link = |peer, up| {
            let (gossip, router) = wiring::link(peer, up);
            node.board.send(Input::Router(router));
            Input::Gossip(gossip)
        };
        let input = match event {
            network::Event::Connected(peer) => link(peer, true),
            network::Event::Disconnected(peer) => link(peer, false),
            network::Event::Direct(from, frame) => wiring::hear(from, frame),
            network::Event::Published(from, frame) => {
                Input::Gossip(gossip::In::Published { from, frame })
            }
        };
        let mail = match &input {
            Input::State(_) => &node.state_mail,
            _ => &node.gossip_mail,
        };
        let Ok(permit) = mail.clone().acquire_owned().await else { return };
        let Some(machines) = node.board.machines() else { return };
        let sent = match input {
            Input::Gossip(input) => machines.gossip.cast(Mail::Input(input, Some(permit))).is_ok(),
            Input::State(input) => machines.state.cast(Mail::Input(input, Some(permit))).is_ok(),
            Input::Router(_) | Input::Store(_) => true,
        };
        if !sent {
            return;
        }
    }
}

/// Acts on news about members: remembers them, and stops when this node is not itself any more.
async fn follow_news(
    node: Arc<Node>,
    rim: mpsc::Sender<network::Command>,
    mut news: mpsc::UnboundedReceiver<MembershipEvent>,
) {
    while let Some(item) = news.recv().await {
        match item {
            MembershipEvent::Allow(cert) => {
                let member = cert.node;
                node.roster.admit(*cert);
                if member != node.id && !is_seen(&node, &member) {
                    node.catalog.hear();
                }
                remember(&node, &member).await;
            }
            MembershipEvent::Disallow(member) => node.roster.expel(&member),
            MembershipEvent::Member(view) => {
                let member = view.node;
                let heard = matches!(view.state, MemberState::Alive | MemberState::Left);
                if heard && node.roster.locate(&member, &view.contact) {
                    let _ = rim.send(network::Command::Contact(member, view.contact.clone())).await;
                    remember(&node, &member).await;
                }
                let old = view.contact.site == node.config.node.site
                    && view.version.is_some_and(|v| v < node.level.load(Ordering::Relaxed));
                let now = (view.incarnation, view.state);
                let (before, other_models) = {
                    let mut views = node.views.write().unwrap_or_else(PoisonError::into_inner);
                    let other_models = offers_differ(views.get(&member), &view);
                    let before = views.insert(member, *view);
                    (before.map(|view| (view.incarnation, view.state)), other_models)
                };
                if other_models {
                    node.relist();
                }
                if member != node.id && before != Some(now) {
                    if old && now.1 == MemberState::Alive {
                        tracing::warn!(peer = %member.short(), "a member is below the site's level; upgrade it");
                    }
                    keep_path(&node, member, before, now);
                }
            }
            MembershipEvent::Twin(theirs, contact) => duplicate::heard(&node, theirs, &contact),
            MembershipEvent::Renewed(cert) => {
                on_disk(&node, move |node| keep_cert(node, *cert)).await
            }
            MembershipEvent::Level(level) => {
                on_disk(&node, move |node| keep_level(node, level)).await
            }
            MembershipEvent::JumpPast(counter) => jump_past(&node, counter),
        }
    }
}

fn is_seen(node: &Node, member: &NodeId) -> bool {
    node.views.read().unwrap_or_else(PoisonError::into_inner).contains_key(member)
}

/// Keeps the transfer agent's paths in step with a member's life.
fn keep_path(
    node: &Arc<Node>,
    member: NodeId,
    before: Option<(Incarnation, MemberState)>,
    (life, state): (Incarnation, MemberState),
) {
    if before.is_none_or(|(earlier, _)| earlier != life) {
        // Connections to an earlier life are dead; what it failed at says nothing of this one.
        node.transfer.disconnect(&member);
        node.transfer.readmit(&member);
    }
    match state {
        MemberState::Alive => {
            let node = node.clone();
            node.clone().tasks.spawn(async move {
                // Ahead of need: the round trip is known before the first fetch is priced.
                let addresses = node.roster.addresses(&member);
                if let Err(error) = node.transfer.warm(member, &addresses).await {
                    tracing::debug!(peer = %member.short(), %error, "no connection to the peer yet");
                }
            });
        }
        MemberState::Dead | MemberState::Left => node.transfer.disconnect(&member),
        MemberState::Suspect | MemberState::Draining => {}
    }
}

async fn remember(node: &Arc<Node>, member: &protocol::id::NodeId) {
    let Some(known) = node.roster.get(member) else { return };
    on_disk(node, move |node| node.remember(&known)).await;
}

/// Runs work that syncs to disk, which must not block an async thread.
async fn on_disk(node: &Arc<Node>, work: impl FnOnce(&Node) + Send + 'static) {
    let node = node.clone();
    let _ = tokio::task::spawn_blocking(move || work(&node)).await;
}

fn keep_cert(node: &Node, cert: MemberCert) {
    let mut membership = node.membership();
    membership.cert = cert.clone();
    match put(&node.records, "cluster", b"self", &membership) {
        Ok(()) => tracing::info!("this node's certificate was renewed"),
        Err(error) => tracing::warn!(%error, "the renewed certificate could not be saved"),
    }
    node.roster.admit(cert);
    node.transfer.set_hello(node.hello(&membership));
    *node.membership.write().unwrap_or_else(PoisonError::into_inner) = membership;
}

fn keep_level(node: &Node, level: u16) {
    if let Err(error) = put(&node.records, "cluster", b"level", &level) {
        return tracing::warn!(%error, "the site's level could not be saved");
    }
    node.level.store(level, Ordering::Relaxed);
    tracing::info!("the site's level rose to {level}: all its members speak this wire version");
}

/// The data folder was restored from an older copy: go beyond what others remember of this node.
fn jump_past(node: &Arc<Node>, counter: u64) {
    // The restart must not make this node the later of two twins.
    if let Err(fault) = put(&node.records, "boot", b"started", &node.incarnation.started_ms()) {
        return node.fail(fault);
    }
    let fault = match node.records.raise_incarnation(counter) {
        Ok(()) => CliError::restart(format!(
            "the cluster has seen boot {counter} of this node, from a later state or a copy of its data folder"
        )),
        Err(error) => CliError::new(error, "check the disk of the data folder"),
    };
    node.fail(fault);
}

/// Tells the gossip machine, a few times a second, what the next heartbeat says; and the router
/// what the paths to peers measure.
async fn report(node: Arc<Node>) {
    let mut every = tokio::time::interval(REPORT_EVERY);
    every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        every.tick().await;
        node.report().await;
        for path in node.transfer.paths() {
            node.board.send(Input::Router(router::In::Path {
                node: path.node,
                rtt_ms: path.rtt_ms.unwrap_or(0.0) as f32,
                bytes_s: path.bandwidth_bytes_s.unwrap_or(0.0),
                reachable: path.quarantined_ms.is_none_or(|left| left == 0),
            }));
        }
    }
}

async fn watch_wall_clock(node: Arc<Node>) {
    let mut every = tokio::time::interval(WALL_EVERY);
    loop {
        every.tick().await;
        node.board.send(Input::Gossip(gossip::In::WallClock(Clock::unix())));
    }
}
