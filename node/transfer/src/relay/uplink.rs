//! The side of a member that others cannot dial: it keeps uplinks, and takes the calls that come on them.

use super::{HANDSHAKES_MAX, pipe};
use crate::alpn::Alpn;
use crate::transfer::Inner;
use crate::{clock, connections, tcp};
use protocol::id::NodeId;
use protocol::wire::relay::{Call, Request, Service};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::DuplexStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Keeps the uplinks that are needed, and no other idle connection to a remote member, until the endpoint closes.
pub(crate) async fn run(inner: Arc<Inner>, mut down: watch::Receiver<bool>) {
    let (mut tasks, mut uplinks) = (JoinSet::new(), BTreeMap::<NodeId, AbortHandle>::new());
    while timeout(LOOK_EVERY, down.wait_for(|down| *down)).await.is_err() {
        while tasks.try_join_next().is_some() {}
        let wanted = inner.paths.uplinks(&inner.hello().node, &*inner.host, clock::now());
        inner.connections.release_idle(&*inner.host, &wanted);
        let unwanted =
            |relay: &NodeId, task: &mut AbortHandle| task.is_finished() || !wanted.contains(relay);
        uplinks.extract_if(.., unwanted).for_each(|(_, task)| task.abort());
        for relay in wanted {
            uplinks.entry(relay).or_insert_with(|| tasks.spawn(keep(Arc::clone(&inner), relay)));
        }
    }
}

async fn keep(inner: Arc<Inner>, relay: NodeId) -> Option<()> {
    let mut uplink = pipe::open(&inner, relay, Request::Uplink).await?;
    tracing::info!(relay = %relay.short(), "opened an uplink");
    let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    loop {
        let call = pipe::read(&mut uplink).await?;
        if let Ok(permit) = Arc::clone(&handshakes).try_acquire_owned() {
            tokio::spawn(take(Arc::clone(&inner), relay, call, permit));
        }
    }
}

async fn take(
    inner: Arc<Inner>,
    relay: NodeId,
    call: Call,
    permit: OwnedSemaphorePermit,
) -> Option<()> {
    match call {
        Call::Pipe(number, service) => {
            let opening = pipe::open(&inner, relay, Request::Accept(number));
            let pipe = timeout(inner.limits.first_frame, opening).await.ok()??;
            receive(&inner, (relay, service), pipe, permit)
        }
        Call::Meet(node, address) => {
            inner.host.is_member(&node).then_some(())?;
            inner.paths.set_hole(&node, address);
            // This node's own connections to that member keep its router open.
            if inner.paths.is_dialable(&node) {
                return None;
            }
            connections::try_udp(&inner, node, Alpn::Serve, &[]).await
        }
    }
}

/// Hands a pipe that a relay has brought to its service.
pub(super) fn receive(
    inner: &Arc<Inner>,
    (relay, service): (NodeId, Service),
    pipe: DuplexStream,
    permit: OwnedSemaphorePermit,
) -> Option<()> {
    let (pipe, from) = (Box::new(pipe), tcp::Origin::Relay(relay));
    match service {
        Service::Gossip => inner.relaying.gossip.try_send(pipe).ok()?,
        Service::Transfer => {
            drop(tokio::spawn(tcp::handshake(Arc::clone(inner), pipe, from, permit)));
        }
    }
    Some(())
}
