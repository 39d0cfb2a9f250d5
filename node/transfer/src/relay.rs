//! Reaching members that cannot be dialled, through uplinks and pipes.
//!
//! [`uplink`] is the side of such a member, [`serve`] that of its relays, and this file that of whoever wants to
//! reach it. `paths/relays.rs` chooses the relays.

pub(crate) mod pipe;
pub(crate) mod serve;
pub(crate) mod uplink;

use crate::credits::Credits;
use crate::error::TransferError;
use crate::sockets::BoxPipe;
use crate::transfer::Inner;
use protocol::id::NodeId;
use protocol::wire::relay::{Answer, Request, Service};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::DuplexStream;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

/// Relays that are asked for one pipe.
const ASKED_MAX: usize = 4;
/// Longest wait for one of them.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Pipes that a relay carries for one caller, and for all.
const PIPES_PER_MEMBER: usize = 256;
const PIPES_MAX: usize = 4096;
/// Pipes of one uplink, or of all relays without one, whose handshakes run at once; more are dropped.
const HANDSHAKES_MAX: usize = 256;
/// Pipes for gossip that wait to be accepted.
const BACKLOG: usize = 64;

/// A node's part in relaying.
pub(crate) struct Relaying {
    uplinks: Mutex<serve::Uplinks>,
    pipes: Arc<Credits>,
    deliveries: Arc<Semaphore>,
    gossip: mpsc::Sender<BoxPipe>,
    pub(crate) incoming: tokio::sync::Mutex<mpsc::Receiver<BoxPipe>>,
}

impl Relaying {
    pub(crate) fn new() -> Self {
        let (gossip, incoming) = mpsc::channel(BACKLOG);
        let pipes = Credits::new(PIPES_PER_MEMBER, PIPES_MAX);
        let deliveries = Arc::new(Semaphore::new(HANDSHAKES_MAX));
        Self { uplinks: Mutex::default(), pipes, deliveries, gossip, incoming: incoming.into() }
    }
}

fn relays_to(inner: &Inner, node: &NodeId) -> Vec<NodeId> {
    inner.paths.relays_to(node, &inner.hello().node, &*inner.host)
}

/// Whether any relay is known that may have a member's uplink.
pub(crate) fn may_connect(inner: &Inner, node: &NodeId) -> bool {
    serve::has_uplink(inner, node) || !relays_to(inner, node).is_empty()
}

/// A pipe to a member and its relay, which is this node itself if the member has an uplink here.
pub(crate) async fn connect(
    inner: &Arc<Inner>,
    node: NodeId,
    service: Service,
) -> Result<(DuplexStream, NodeId), TransferError> {
    if let Ok(pipe) = serve::call(inner, node, service).await {
        return Ok((pipe, inner.hello().node));
    }
    let mut reason = "it has no uplink to a member that this node reaches".to_owned();
    for relay in relays_to(inner, &node).into_iter().take(ASKED_MAX) {
        let why = match ask(inner, relay, Request::Connect(node, service)).await {
            Some((Answer::Joined, pipe)) => return Ok((pipe, relay)),
            Some((Answer::NoUplink | Answer::At(_), _)) => continue,
            Some((Answer::Silent, _)) => "gets no answer from it",
            Some((Answer::Busy, _)) => "carries too many pipes",
            None => "does not answer",
        };
        reason = format!("the relay {} {why}", relay.short());
    }
    Err(TransferError::Unreachable { node, reason })
}

/// Has a member's relay tell both sides to dial each other, and returns where its packets will come from.
pub(crate) async fn meet(inner: &Arc<Inner>, node: NodeId) -> Option<SocketAddr> {
    // A relay that dialled its own uplinks would no longer look like one to them.
    let relay = inner.paths.relay(&node).filter(|relay| *relay != inner.hello().node)?;
    match ask(inner, relay, Request::Meet(node)).await? {
        (Answer::At(address), _) => Some(address),
        _ => None,
    }
}

async fn ask(
    inner: &Arc<Inner>,
    relay: NodeId,
    request: Request,
) -> Option<(Answer, DuplexStream)> {
    let asked = async {
        let mut pipe = pipe::open(inner, relay, request).await?;
        Some((pipe::read(&mut pipe).await?, pipe))
    };
    timeout(ANSWER_WITHIN, asked).await.ok()?
}
