//! The TLS-TCP path, for peers behind a UDP block: the same certificates, protocols and frames as
//! on QUIC, on the next port number. One connection carries one stream at a time; connections that
//! fall idle are kept for the next one. [`bulk`] connections begin at the same port.

use crate::alpn::Alpn;
use crate::error::TransferError;
use crate::sockets::{BoxPipe, tls_addr};
use crate::stream::{Receiver, Sender, Stream};
use crate::tls::{self, Identity, Rule, SERVER_NAME};
use crate::transfer::Inner;
use crate::{blobs, blocks, bulk, clock, hello, relay, serve, strangers};
use protocol::id::NodeId;
use protocol::wire::join::EXPORTER_LABEL;
use protocol::wire::relay::Service;
use rustls::pki_types::ServerName;
use session::Cut;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use zeroize::Zeroizing;

pub(crate) mod pool;
pub(crate) mod session;

/// Handshakes in progress at once; more connections are closed.
const HANDSHAKES_MAX: usize = 256;
/// Pause after a failed accept, which is mostly a lack of file descriptors.
const ACCEPT_AGAIN: Duration = Duration::from_millis(50);
/// A server keeps an idle connection for so many idle times of [`crate::Limits::idle`]; a client
/// for less, so that it does not use one that is about to be closed.
pub(crate) const KEPT_BY_SERVER: u32 = 4;
pub(crate) const KEPT_BY_CLIENT: u32 = 2;

/// Names the keying material of a bulk connection.
const BULK_LABEL: &[u8] = b"EXPORTER-dynamo-node-bulk";

/// Where a connection comes from.
#[derive(Clone, Copy)]
pub(crate) enum Origin {
    Address(SocketAddr),
    Relay(NodeId),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Relay(relay) => write!(f, "a pipe of {}", relay.short()),
        }
    }
}

/// A TLS session whose peer is known.
pub(crate) struct Opened {
    stream: TlsStream<BoxPipe>,
    /// The key at the other end.
    pub(crate) peer: NodeId,
    alpn: Option<Alpn>,
    /// Keying material of this session, for the join's proofs.
    pub(crate) exporter: [u8; 32],
}

fn export(stream: &TlsStream<BoxPipe>, label: &[u8]) -> Result<[u8; 32], String> {
    let exported = match stream {
        TlsStream::Client(stream) => {
            stream.get_ref().1.export_keying_material([0; 32], label, Some(b""))
        }
        TlsStream::Server(stream) => {
            stream.get_ref().1.export_keying_material([0; 32], label, Some(b""))
        }
    };
    exported.map_err(|e| format!("the TLS session has no exporter: {e}"))
}

impl Opened {
    fn new(stream: TlsStream<BoxPipe>) -> Result<Self, String> {
        let (_, session) = stream.get_ref();
        let chain = session.peer_certificates().and_then(|chain| chain.first());
        let peer = chain.and_then(tls::node_of).ok_or("the peer presented no key")?;
        let alpn = session.alpn_protocol().and_then(Alpn::from_name);
        Ok(Self { exporter: export(&stream, EXPORTER_LABEL)?, stream, peer, alpn })
    }

    /// Leaves TLS: the bare connection, and a secret that only its two ends know. The server must send the first
    /// bytes on it, so that neither end's TLS has read ahead.
    pub(crate) fn into_pipe(self) -> Result<(BoxPipe, Zeroizing<[u8; 32]>), String> {
        let secret = Zeroizing::new(export(&self.stream, BULK_LABEL)?);
        match self.stream {
            TlsStream::Client(stream) => Ok((stream.into_inner().0, secret)),
            TlsStream::Server(stream) => Ok((stream.into_inner().0, secret)),
        }
    }

    /// Its streams.
    pub(crate) fn split(self, cut: &Cut) -> Stream {
        let (send, recv) = session::split(self.stream, cut);
        Stream { send: Sender::Tls(send), recv: Receiver::Tls(recv) }
    }
}

/// Connects to the TLS-TCP port of the node whose cluster address is `addr`.
pub(crate) async fn connect(
    identity: &Identity,
    sockets: &dyn crate::sockets::Tcp,
    alpn: Alpn,
    rule: Rule,
    addr: SocketAddr,
) -> Result<Opened, String> {
    let is_far = match &rule {
        Rule::Member { node, host } => alpn == Alpn::Relay || host.is_far(node),
        _ => true,
    };
    let next = tls_addr(addr).ok_or("there is no port after 65535")?;
    let opened = async {
        let pipe = sockets.connect(next, is_far).await.map_err(|e| e.to_string())?;
        secure(identity, alpn, rule, pipe).await
    };
    opened.await.map_err(|why| format!("{next} (TCP): {why}"))
}

/// Runs the client's side of TLS on a connection or a pipe.
async fn secure(
    identity: &Identity,
    alpn: Alpn,
    rule: Rule,
    pipe: BoxPipe,
) -> Result<Opened, String> {
    let config = identity.client(alpn, rule).map_err(|e| e.to_string())?;
    let name = ServerName::try_from(SERVER_NAME).map_err(|e| e.to_string())?;
    let stream = TlsConnector::from(Arc::new(config)).connect(name, pipe).await;
    Opened::new(TlsStream::Client(stream.map_err(|e| e.to_string())?))
}

/// Accepts connections until the endpoint closes; their tasks end with it.
pub(crate) async fn run(inner: Arc<Inner>, mut down: watch::Receiver<bool>) {
    let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    let (mut connections, swept) = (JoinSet::new(), Arc::clone(&inner));
    connections.spawn(async move { swept.bulk_pools.sweep().await });
    loop {
        let accepted = tokio::select! {
            biased;
            _ = down.wait_for(|down| *down) => return,
            Some(_) = connections.join_next() => continue,
            accepted = inner.sockets.tcp.accept() => accepted,
        };
        match accepted {
            Ok((pipe, from)) => {
                if let Ok(permit) = Arc::clone(&handshakes).try_acquire_owned() {
                    let from = Origin::Address(from);
                    connections.spawn(handshake(Arc::clone(&inner), pipe, from, permit));
                }
            }
            Err(e) => {
                tracing::warn!("cannot accept a TCP connection: {e}");
                tokio::time::sleep(ACCEPT_AGAIN).await;
            }
        }
    }
}

/// Brings one connection through its handshake and to the protocol that it asked for.
pub(crate) async fn handshake(
    inner: Arc<Inner>,
    pipe: BoxPipe,
    from: Origin,
    permit: OwnedSemaphorePermit,
) {
    let config = match inner.identity.server(&inner.host) {
        Ok(config) => Arc::new(config),
        Err(e) => return tracing::error!("TLS setup for {from} failed: {e}"),
    };
    let accepting = TlsAcceptor::from(config).accept(pipe);
    let stream = match tokio::time::timeout(inner.limits.first_frame, accepting).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(e)) => return tracing::debug!("TLS handshake with {from} failed: {e}"),
        Err(_) => return tracing::debug!("TLS handshake with {from} timed out"),
    };
    drop(permit);
    let opened = match Opened::new(TlsStream::Server(stream)) {
        Ok(opened) => opened,
        Err(e) => return tracing::debug!("TLS handshake with {from} failed: {e}"),
    };
    match (opened.alpn, from) {
        (None, _)
        | (Some(Alpn::Join | Alpn::Rejoin | Alpn::Relay | Alpn::Bulk), Origin::Relay(_)) => {}
        (Some(alpn @ (Alpn::Join | Alpn::Rejoin)), Origin::Address(from)) => {
            let (peer, exporter) = (opened.peer, opened.exporter);
            let mut stream = opened.split(&Cut::never());
            strangers::answer_over_tls(&inner, &mut stream, alpn, peer, exporter, from).await;
        }
        (Some(alpn), _) => member(&inner, opened, alpn, from).await,
    }
}

/// Serves a member's streams, one after another, until its connection ends or it is no member any
/// more.
async fn member(inner: &Arc<Inner>, opened: Opened, alpn: Alpn, from: Origin) {
    let peer = opened.peer;
    let Some(_credit) = inner.tcp_credits.take(peer) else {
        return tracing::info!("rejected {peer:?}: it has too many TCP connections open");
    };
    if alpn == Alpn::Bulk {
        return bulk::serve::serve(inner, opened).await;
    }
    let mut stream = opened.split(&Cut::never());
    let version = match hello::as_server(inner, &mut stream, peer).await {
        Ok(version) => version,
        Err(e) => return tracing::info!("handshake with {peer:?} at {from} failed: {e}"),
    };
    inner.paths.readmit(&peer);
    if let Origin::Address(_) = from {
        inner.paths.inbound_over_tcp(&peer);
    }
    tokio::select! {
        biased;
        () = inner.closed() => {}
        () = inner.refusal(peer, version) => {}
        () = answer_all(inner, &mut stream, alpn, peer, version) => {}
    }
}

async fn answer_all(
    inner: &Arc<Inner>,
    stream: &mut Stream,
    alpn: Alpn,
    peer: NodeId,
    version: u16,
) {
    let limits = &inner.limits;
    loop {
        let Stream { send: Sender::Tls(send), recv: Receiver::Tls(recv) } = stream else {
            return;
        };
        if !session::ended_well(send, recv, limits.first_frame).await
            || recv.next(limits.idle * KEPT_BY_SERVER).await.is_err()
            || !inner.host.is_member(&peer)
        {
            return;
        }
        match alpn {
            Alpn::Blocks => blocks::answer(inner, peer, version, stream).await,
            Alpn::Kv => crate::calls::answer(inner, peer, stream).await,
            Alpn::Blobs => blobs::answer(inner, peer, stream).await,
            Alpn::Relay => relay::serve::answer(inner, peer, None, stream).await,
            _ => serve::answer(inner, peer, version, stream).await,
        }
    }
}

/// Connects to a member and says Hello. Also tells the round trip that this took.
pub(crate) async fn connect_member(
    inner: &Arc<Inner>,
    node: NodeId,
    alpn: Alpn,
    addr: SocketAddr,
    cut: &Cut,
) -> Result<pool::Connection, TransferError> {
    let rule = Rule::Member { node, host: Arc::clone(&inner.host) };
    let opened = connect(&inner.identity, &*inner.sockets.tcp, alpn, rule, addr)
        .await
        .map_err(|reason| TransferError::Unreachable { node, reason })?;
    greet(inner, opened, cut).await
}

/// The same on a pipe. Also tells the relay.
pub(crate) async fn connect_relayed(
    inner: &Arc<Inner>,
    node: NodeId,
    alpn: Alpn,
    cut: &Cut,
) -> Result<(pool::Connection, NodeId), TransferError> {
    let (pipe, relay) = relay::connect(inner, node, Service::Transfer).await?;
    let trial = inner.paths.try_relay(node, relay);
    let rule = Rule::Member { node, host: Arc::clone(&inner.host) };
    let opened = secure(&inner.identity, alpn, rule, Box::new(pipe)).await.map_err(|why| {
        TransferError::Unreachable { node, reason: format!("{}: {why}", Origin::Relay(relay)) }
    })?;
    let connection = greet(inner, opened, cut).await?;
    trial.pass();
    Ok((connection, relay))
}

async fn greet(
    inner: &Inner,
    opened: Opened,
    cut: &Cut,
) -> Result<pool::Connection, TransferError> {
    let node = opened.peer;
    let mut stream = opened.split(cut);
    let asked = clock::now();
    let version = hello::as_client(inner, &mut stream, node).await?;
    let rtt = clock::now().saturating_duration_since(asked);
    let mut connection = pool::Connection { stream, rtt, version };
    if !connection.ended_well(inner.limits.connect).await {
        let reason = "the peer disconnected after its Hello".to_owned();
        return Err(TransferError::Unreachable { node, reason });
    }
    Ok(connection)
}
