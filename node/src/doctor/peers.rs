//! A measured transfer from each peer, and its clock.

use crate::admin::status::{block_path, state_name};
use crate::admin::types::Check;
use crate::cluster::members::Members;
use futures::future::join_all;
use protocol::event::{MemberState, MemberView};
use protocol::wire::handshake::VERSION_6;
use transfer::Transfer;

/// A handoff by NIXL allows for a few seconds.
const CLOCKS_WITHIN_MS: u64 = 2000;
/// Peers are measured one after another, so that each has the link. In a larger cluster several share it, so that
/// the command ends.
const ROUNDS_MAX: usize = 64;

pub(crate) async fn checks(members: &Members, transfer: &Transfer) -> Vec<Check> {
    let is_peer = |view: &&MemberView| view.node != members.id && view.state != MemberState::Left;
    let views: Vec<MemberView> = members.views.read().values().filter(is_peer).cloned().collect();
    let mut checks = Vec::new();
    for round in views.chunks(views.len().div_ceil(ROUNDS_MAX).max(1)) {
        checks.extend(join_all(round.iter().map(|view| check(members, transfer, view))).await);
    }
    checks
}

async fn check(members: &Members, transfer: &Transfer, view: &MemberView) -> Check {
    let name = format!("peer {}", view.node.short());
    let reach =
        "check that it runs, and that its cluster port (UDP and TCP) and the next (TCP) are open";
    if view.version.is_some_and(|version| version <= VERSION_6) {
        return Check::fine(
            name,
            "its release cannot be measured, and sends blocks on one connection",
        )
        .unless(true, "upgrade it");
    }
    let rate = match transfer.measure(view.node, &members.roster.addresses(&view.node)).await {
        Ok(rate) => rate,
        // A member that has just joined is not alive yet, so the state alone proves nothing.
        Err(why) => {
            let gone = if view.state == MemberState::Dead {
                ", or remove it if it is gone for good"
            } else {
                ""
            };
            return Check::fine(name, format!("{}: {why}", state_name(view.state)))
                .unless(true, format!("{reach}{gone}"));
        }
    };
    let path = transfer.paths().into_iter().find(|path| path.node == view.node);
    let way = path.as_ref().and_then(block_path).unwrap_or_default();
    let relay = path.as_ref().and_then(|path| path.via?.relay());
    let rtt = path.as_ref().and_then(|path| path.rtt_ms);
    let name_of_path = path.as_ref().and_then(|path| Some(path.via?.name())).unwrap_or_default();
    let ahead = path.and_then(|path| path.bulk?.clock_ahead_ms);
    let via = match relay {
        None if way.via.is_empty() => name_of_path.into(),
        None => way.via,
        Some(relay) if relay == members.id => "its uplink".into(),
        Some(relay) => format!("through {}", relay.short()),
    };
    let mut found = format!("{:.0} MB/s verified, {via}", rate / 1e6);
    found.extend(
        way.address.map(|address| format!(" with {} connections to {address}", way.connections)),
    );
    found.extend(rtt.map(|ms| format!(", round trip {ms:.1} ms")));
    found.extend(ahead.map(|ms| format!(", clock {ms:+} ms")));
    // What this node lacks has a line of its own.
    let check = match way.why.filter(|why| !why.starts_with("no RDMA here")) {
        Some(why) => Check::warning(name, &format!("{found}: {why}")),
        None => Check::fine(name, found),
    };
    check.unless(
        ahead.is_some_and(|ms| ms.unsigned_abs() > CLOCKS_WITHIN_MS),
        "synchronise both clocks with NTP",
    )
}
