//! What gossip runs on: TCP, and pipes to members that cannot be dialled.
//!
//! libp2p's own TCP transport cannot set the options that a WAN needs before it connects.

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use libp2p::Multiaddr;
use libp2p::core::transport::{DialOpts, ListenerId, TransportError, TransportEvent};
use libp2p::multiaddr::Protocol;
use protocol::id::NodeId;
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpSocket};
use transfer::{BoxPipe, Transfer};

/// A connection is dead when its bytes stay unacknowledged for so long, as after a router has forgotten it. The kernel of
/// a stalled process still acknowledges.
const DEAD_AFTER: Duration = Duration::from_secs(5);
/// Pause after a failed accept, which is mostly a lack of file descriptors.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

pub(super) fn multiaddr(addr: SocketAddr) -> Multiaddr {
    Multiaddr::from(addr.ip()).with(Protocol::Tcp(addr.port()))
}

/// Stands for a pipe. The swarm appends the peer that it dials.
pub(super) fn pipe_address() -> Multiaddr {
    Protocol::P2pCircuit.into()
}

/// Accepted connections inherit the options of their listener.
fn socket(addr: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_nodelay(true)?;
    socket.set_reuseaddr(true)?;
    let options = SockRef::from(&socket);
    options.set_tcp_user_timeout(Some(DEAD_AFTER))?;
    // Otherwise a peer's dead connections would be found one after another, as each gets its turn.
    let probes = TcpKeepalive::new().with_time(DEAD_AFTER / 2).with_interval(DEAD_AFTER / 5);
    options.set_tcp_keepalive(&probes)?;
    options.set_tcp_mss(transfer::WAN_SEGMENT_BYTES)?;
    Ok(socket)
}

fn listen(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = socket(addr)?;
    socket.bind(addr)?;
    socket.listen(1024)
}

/// A transport that listens from the start.
pub(super) struct Sockets {
    transfer: Arc<Transfer>,
    listener: (ListenerId, Multiaddr),
    incoming: BoxStream<'static, (BoxPipe, Multiaddr)>,
}

impl Sockets {
    pub(super) fn bind(addr: SocketAddr, transfer: Arc<Transfer>) -> io::Result<Self> {
        let connections = stream::unfold(listen(addr)?, async |listener| {
            loop {
                match listener.accept().await {
                    Ok((stream, from)) => {
                        return Some(((Box::new(stream) as BoxPipe, multiaddr(from)), listener));
                    }
                    Err(error) => tracing::warn!(%error, "cannot accept a gossip connection"),
                }
                tokio::time::sleep(ACCEPT_AGAIN).await;
            }
        });
        let pipes = stream::unfold(transfer.clone(), async |transfer| {
            Some(((transfer.accept_pipe().await?, pipe_address()), transfer))
        });
        let incoming = stream::select(connections, pipes).boxed();
        Ok(Self { transfer, listener: (ListenerId::next(), multiaddr(addr)), incoming })
    }
}

enum Target {
    Address(SocketAddr),
    Pipe(NodeId),
}

fn target(address: &Multiaddr) -> Option<Target> {
    let mut parts = address.iter();
    Some(match (parts.next()?, parts.next()?) {
        (Protocol::Ip4(ip), Protocol::Tcp(port)) => Target::Address((ip, port).into()),
        (Protocol::Ip6(ip), Protocol::Tcp(port)) => Target::Address((ip, port).into()),
        (Protocol::P2pCircuit, Protocol::P2p(peer)) => Target::Pipe(super::node_id(&peer)?),
        _ => return None,
    })
}

impl libp2p::Transport for Sockets {
    type Output = Socket;
    type Error = io::Error;
    type ListenerUpgrade = std::future::Ready<io::Result<Socket>>;
    type Dial = BoxFuture<'static, io::Result<Socket>>;

    fn listen_on(&mut self, _: ListenerId, at: Multiaddr) -> Result<(), TransportError<io::Error>> {
        Err(TransportError::MultiaddrNotSupported(at))
    }

    fn remove_listener(&mut self, _: ListenerId) -> bool {
        false
    }

    fn dial(
        &mut self,
        to: Multiaddr,
        _: DialOpts,
    ) -> Result<Self::Dial, TransportError<io::Error>> {
        let (target, transfer) =
            (target(&to).ok_or(TransportError::MultiaddrNotSupported(to))?, self.transfer.clone());
        let dial = async move {
            Ok(Socket(match target {
                Target::Address(addr) => Box::new(socket(addr)?.connect(addr).await?),
                Target::Pipe(node) => transfer.pipe(node).await.map_err(io::Error::other)?,
            }))
        };
        Ok(dial.boxed())
    }

    fn poll(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        let Some((pipe, send_back_addr)) = ready!(self.incoming.poll_next_unpin(cx)) else {
            return Poll::Pending;
        };
        let (listener_id, local_addr) = self.listener.clone();
        let upgrade = std::future::ready(Ok(Socket(pipe)));
        Poll::Ready(TransportEvent::Incoming { listener_id, upgrade, local_addr, send_back_addr })
    }
}

/// A connection with the I/O traits that libp2p uses.
pub(super) struct Socket(pub(super) BoxPipe);

impl futures::AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let mut buffer = ReadBuf::new(bytes);
        Pin::new(&mut self.0).poll_read(cx, &mut buffer).map_ok(|()| buffer.filled().len())
    }
}

impl futures::AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
