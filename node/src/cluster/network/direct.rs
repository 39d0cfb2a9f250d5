//! Direct frames on libp2p: a length-prefixed list out, one byte back.
//!
//! The byte says whether the stream takes another list. libp2p's request-response opens a stream for
//! each exchange, which cost a busy node more CPU time than its block manager.

use futures::future::BoxFuture;
use futures::stream::{BoxStream, SelectAll};
use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, FutureExt, StreamExt};
use libp2p::core::transport::PortUse;
use libp2p::core::{Endpoint, upgrade::ReadyUpgrade};
use libp2p::swarm::handler::ConnectionEvent;
use libp2p::swarm::{
    ConnectionDenied, ConnectionHandler, ConnectionHandlerEvent, ConnectionId, FromSwarm,
    NetworkBehaviour, NotifyHandler, SubstreamProtocol, ToSwarm,
};
use libp2p::{Multiaddr, PeerId, Stream, StreamProtocol};
use protocol::wire::gossip::Direct;
use std::collections::VecDeque;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::timeout;

#[cfg(test)]
mod tests;

/// Name of the protocol; the number is its major version.
const PROTOCOL: StreamProtocol = StreamProtocol::new("/dynamo-node/gossip/1");
/// The answer of a reader that takes another list. Releases up to 833b202 answer 0.
const MORE: u8 = 1;
/// Longest exchange.
const WITHIN: Duration = Duration::from_secs(10);
/// Streams that a peer may have open on one connection. It needs one, or a few if it is older.
const STREAMS_MAX: usize = 32;

/// Sends a list, and returns the stream if it takes another.
async fn send<S: AsyncRead + AsyncWrite + Unpin>(mut stream: S, frames: Vec<Direct>) -> Option<S> {
    let mut bytes = vec![0; 4];
    protocol::wire::encode_onto(&mut bytes, &frames).ok()?;
    let length = u32::try_from(bytes.len() - 4).ok()?;
    bytes[..4].copy_from_slice(&length.to_le_bytes());
    let mut answer = [0];
    let exchange = async {
        stream.write_all(&bytes).await?;
        stream.flush().await?;
        stream.read_exact(&mut answer).await
    };
    if let Err(error) = timeout(WITHIN, exchange).await.unwrap_or_else(|late| Err(late.into())) {
        tracing::debug!(%error, "frames were not delivered; gossip will recover");
    }
    (answer == [MORE]).then_some(stream)
}

/// The lists that come on a stream. Each is answered when the next is asked for, so a slow node slows
/// its peers down.
fn receive<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
) -> impl futures::Stream<Item = Vec<Direct>> {
    futures::stream::unfold((stream, false), async |(mut stream, unanswered)| {
        if unanswered {
            stream.write_all(&[MORE]).await.ok()?;
            stream.flush().await.ok()?;
        }
        let (mut length, mut bytes) = ([0; 4], Vec::new());
        stream.read_exact(&mut length).await.ok()?;
        let length = Some(u32::from_le_bytes(length))
            .filter(|it| *it as usize <= protocol::wire::FRAME_MAX)?;
        timeout(WITHIN, (&mut stream).take(length.into()).read_to_end(&mut bytes))
            .await
            .ok()?
            .ok()?;
        Some((protocol::wire::decode(&bytes).ok()?, (stream, true)))
    })
}

/// What happens on a connection.
#[derive(Debug)]
pub(super) enum Event {
    Received(Vec<Direct>),
    /// The oldest list that was given to it is delivered, or lost.
    Sent,
}

#[derive(Default)]
enum Outbound {
    #[default]
    Closed,
    Opening,
    Idle(Stream),
    Sending(BoxFuture<'static, Option<Stream>>),
    Refused,
}

/// One connection.
#[derive(Default)]
pub(super) struct Handler {
    inbound: SelectAll<BoxStream<'static, Vec<Direct>>>,
    outbound: Outbound,
    waiting: VecDeque<Vec<Direct>>,
}

impl ConnectionHandler for Handler {
    type FromBehaviour = Vec<Direct>;
    type ToBehaviour = Event;
    type InboundProtocol = ReadyUpgrade<StreamProtocol>;
    type OutboundProtocol = ReadyUpgrade<StreamProtocol>;
    type InboundOpenInfo = ();
    type OutboundOpenInfo = ();

    fn listen_protocol(&self) -> SubstreamProtocol<Self::InboundProtocol> {
        SubstreamProtocol::new(ReadyUpgrade::new(PROTOCOL), ())
    }

    fn on_behaviour_event(&mut self, frames: Vec<Direct>) {
        self.waiting.push_back(frames);
    }

    fn on_connection_event(
        &mut self,
        event: ConnectionEvent<'_, Self::InboundProtocol, Self::OutboundProtocol>,
    ) {
        match event {
            ConnectionEvent::FullyNegotiatedInbound(new) if self.inbound.len() < STREAMS_MAX => {
                self.inbound.push(receive(new.protocol).boxed());
            }
            ConnectionEvent::FullyNegotiatedOutbound(new) => {
                self.outbound = Outbound::Idle(new.protocol);
            }
            ConnectionEvent::DialUpgradeError(_) => self.outbound = Outbound::Refused,
            _ => {}
        }
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ConnectionHandlerEvent<Self::OutboundProtocol, (), Event>> {
        let tell = |event| Poll::Ready(ConnectionHandlerEvent::NotifyBehaviour(event));
        self.outbound = match std::mem::take(&mut self.outbound) {
            Outbound::Closed if !self.waiting.is_empty() => {
                self.outbound = Outbound::Opening;
                let protocol = self.listen_protocol();
                return Poll::Ready(ConnectionHandlerEvent::OutboundSubstreamRequest { protocol });
            }
            Outbound::Refused => {
                self.waiting.pop_front();
                return tell(Event::Sent);
            }
            Outbound::Idle(stream) => match self.waiting.pop_front() {
                Some(frames) => Outbound::Sending(send(stream, frames).boxed()),
                None => Outbound::Idle(stream),
            },
            other => other,
        };
        if let Outbound::Sending(sending) = &mut self.outbound
            && let Poll::Ready(stream) = sending.poll_unpin(cx)
        {
            self.outbound = stream.map_or(Outbound::Closed, Outbound::Idle);
            return tell(Event::Sent);
        }
        match self.inbound.poll_next_unpin(cx) {
            Poll::Ready(Some(frames)) => tell(Event::Received(frames)),
            _ => Poll::Pending,
        }
    }
}

/// All connections. It only passes lists and events on.
#[derive(Default)]
pub(super) struct Behaviour(VecDeque<ToSwarm<(PeerId, ConnectionId, Event), Vec<Direct>>>);

impl Behaviour {
    pub(super) fn send(&mut self, peer_id: PeerId, connection: ConnectionId, frames: Vec<Direct>) {
        let handler = NotifyHandler::One(connection);
        self.0.push_back(ToSwarm::NotifyHandler { peer_id, handler, event: frames });
    }
}

impl NetworkBehaviour for Behaviour {
    type ConnectionHandler = Handler;
    type ToSwarm = (PeerId, ConnectionId, Event);

    fn handle_established_inbound_connection(
        &mut self,
        _: ConnectionId,
        _: PeerId,
        _: &Multiaddr,
        _: &Multiaddr,
    ) -> Result<Handler, ConnectionDenied> {
        Ok(Handler::default())
    }

    fn handle_established_outbound_connection(
        &mut self,
        _: ConnectionId,
        _: PeerId,
        _: &Multiaddr,
        _: Endpoint,
        _: PortUse,
    ) -> Result<Handler, ConnectionDenied> {
        Ok(Handler::default())
    }

    fn on_swarm_event(&mut self, _: FromSwarm<'_>) {}

    fn on_connection_handler_event(
        &mut self,
        peer: PeerId,
        connection: ConnectionId,
        event: Event,
    ) {
        self.0.push_back(ToSwarm::GenerateEvent((peer, connection, event)));
    }

    fn poll(&mut self, _: &mut Context<'_>) -> Poll<ToSwarm<Self::ToSwarm, Vec<Direct>>> {
        self.0.pop_front().map_or(Poll::Pending, Poll::Ready)
    }
}
