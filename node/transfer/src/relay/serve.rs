//! The side of a relay: it keeps members' uplinks, joins two streams into a pipe, and tells two members each other's
//! public addresses.

use super::{pipe, uplink};
use crate::stream::Stream;
use crate::transfer::Inner;
use protocol::id::NodeId;
use protocol::wire::relay::{Answer, Call, Request, Service};
use quinn::Connection;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncReadExt, DuplexStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// Longest wait until a member takes a call.
const ACCEPT_WITHIN: Duration = Duration::from_millis(1500);
/// Calls that wait to be sent on one uplink.
const CALLS_MAX: usize = 256;

struct Uplink {
    calls: mpsc::Sender<Call>,
    /// Knows the address that the member's router has given it. `None` over TCP.
    quic: Option<Connection>,
}

/// The uplinks that end here.
#[derive(Default)]
pub(super) struct Uplinks {
    open: BTreeMap<NodeId, Uplink>,
    /// Calls that have not been taken, by the member that may take each.
    waiting: BTreeMap<(NodeId, u64), oneshot::Sender<DuplexStream>>,
    calls: u64,
}

fn uplinks(inner: &Inner) -> MutexGuard<'_, Uplinks> {
    inner.relaying.uplinks.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Whether a member has an uplink here.
pub(super) fn has_uplink(inner: &Inner, node: &NodeId) -> bool {
    uplinks(inner).open.get(node).is_some_and(|it| !it.calls.is_closed())
}

/// Answers one stream of a member.
pub(crate) async fn answer(
    inner: &Arc<Inner>,
    peer: NodeId,
    quic: Option<Connection>,
    stream: &mut Stream,
) {
    let (pipe, end) = pipe::pair();
    tokio::join!(pipe::pump(stream, end), handle(inner, peer, quic, pipe));
}

async fn handle(
    inner: &Arc<Inner>,
    peer: NodeId,
    quic: Option<Connection>,
    mut pipe: DuplexStream,
) -> Option<()> {
    match timeout(inner.limits.first_frame, pipe::read(&mut pipe)).await.ok()?? {
        Request::Uplink => keep(inner, peer, quic, pipe).await,
        Request::Deliver(service) => {
            let permit = Arc::clone(&inner.relaying.deliveries).try_acquire_owned().ok()?;
            uplink::receive(inner, (peer, service), pipe, permit)
        }
        Request::Meet(node) => {
            let theirs =
                quic.and_then(|it| introduce(inner, node, Call::Meet(peer, it.remote_address())));
            pipe::write(&mut pipe, &theirs.map_or(Answer::NoUplink, Answer::At)).await
        }
        Request::Accept(number) => uplinks(inner).waiting.remove(&(peer, number))?.send(pipe).ok(),
        Request::Connect(node, service) => {
            let Some(_credit) = inner.relaying.pipes.take(peer) else {
                return pipe::write(&mut pipe, &Answer::Busy).await;
            };
            let called = match call(inner, node, service).await {
                Err(Answer::NoUplink) if inner.paths.is_dialable(&node) => {
                    let opening = pipe::open(inner, node, Request::Deliver(service));
                    timeout(ACCEPT_WITHIN, opening).await.ok().flatten().ok_or(Answer::Silent)
                }
                called => called,
            };
            pipe::write(&mut pipe, called.as_ref().err().unwrap_or(&Answer::Joined)).await?;
            tokio::io::copy_bidirectional(&mut pipe, &mut called.ok()?).await.map(drop).ok()
        }
    }
}

/// Sends a call on a member's uplink, and returns where that comes from.
fn introduce(inner: &Inner, node: NodeId, call: Call) -> Option<SocketAddr> {
    let uplinks = uplinks(inner);
    let Uplink { calls, quic } = uplinks.open.get(&node)?;
    let address = quic.as_ref()?.remote_address();
    calls.try_send(call).ok().map(|()| address)
}

/// Sends calls on an uplink until it closes or is replaced.
async fn keep(
    inner: &Inner,
    peer: NodeId,
    quic: Option<Connection>,
    mut pipe: DuplexStream,
) -> Option<()> {
    let (sender, mut calls) = mpsc::channel(CALLS_MAX);
    {
        let open = &mut uplinks(inner).open;
        open.retain(|_, it| !it.calls.is_closed());
        open.insert(peer, Uplink { calls: sender, quic });
    }
    inner.paths.readmit(&peer);
    loop {
        let call = tokio::select! {
            biased;
            _ = pipe.read_u8() => return None,
            call = calls.recv() => call?,
        };
        pipe::write(&mut pipe, &call).await?;
    }
}

/// A pipe to a member that has an uplink here.
pub(super) async fn call(
    inner: &Inner,
    node: NodeId,
    service: Service,
) -> Result<DuplexStream, Answer> {
    let (sender, taken) = oneshot::channel();
    {
        let mut uplinks = uplinks(inner);
        uplinks.calls += 1;
        let number = uplinks.calls;
        let calls = uplinks.open.get(&node).map(|it| &it.calls);
        let calls = calls.filter(|it| !it.is_closed()).ok_or(Answer::NoUplink)?;
        calls.try_send(Call::Pipe(number, service)).map_err(|_| Answer::Busy)?;
        uplinks.waiting.retain(|_, caller| !caller.is_closed());
        uplinks.waiting.insert((node, number), sender);
    }
    timeout(ACCEPT_WITHIN, taken).await.ok().and_then(Result::ok).ok_or(Answer::Silent)
}
