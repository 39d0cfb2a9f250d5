//! libp2p at the network: encrypted, authenticated direct streams between members, and the
//! site's lossy topic. It decides nothing: the gossip machine says what to send and whom to admit.
//!
//! Transport: TCP or a pipe under the swarm key (pnet), Noise, Yamux; behind it a list of allowed PeerIds.
//! Direct frames go as exchanges, one in flight per peer, so that a slow peer holds back its own queue only.
//! They arrive in order, except that the receiver may read a second connection first.

use common::CliError;
use futures::StreamExt;
use libp2p::gossipsub::{self, IdentTopic, MessageAuthenticity};
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::swarm::{ConnectionId, NetworkBehaviour, SwarmEvent};
use libp2p::{Multiaddr, PeerId, Swarm, Transport, allow_block_list, connection_limits, identity};
use protocol::event::Contact;
use protocol::id::NodeId;
use protocol::sign::Keypair;
use protocol::wire::gossip::{Direct, Published};
use sockets::{Sockets, multiaddr, pipe_address};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use wiring::{Connection, Connections};

mod direct;
mod sockets;

/// Orders to the network that may wait; more are dropped and repaired by gossip.
pub(crate) const COMMANDS_MAX: usize = 4096;
/// Frames waiting for one peer; more are dropped and repaired by gossip.
const PEER_QUEUE_MAX: usize = 1024;
/// … and their bytes.
const PEER_QUEUE_BYTES: usize = 64 << 20;
/// Frames sent in one exchange…
const FRAMES_PER_EXCHANGE: usize = 64;
/// … and their bytes, unless one frame alone is larger. The reader refuses more than `FRAME_MAX`.
const BYTES_PER_EXCHANGE: usize = 4 << 20;
/// Between tries to reach a member that is not connected.
const REDIAL_EVERY: Duration = Duration::from_millis(400);
/// Between tries of the addresses that the user named.
const HINT_EVERY: Duration = Duration::from_secs(1);
/// Longest pause between tries.
const REDIAL_MAX: Duration = Duration::from_secs(5);

/// What the node tells the network.
#[derive(Debug)]
pub(crate) enum Command {
    /// Send a frame.
    Direct(NodeId, Box<Direct>),
    /// Publish on the site's topic.
    Publish(Published),
    /// Let a member in.
    Allow(NodeId),
    /// Where a member may be reached; dialled until connected.
    Contact(NodeId, Contact),
    /// Dial a remote member once.
    Link(NodeId, Contact),
    /// The addresses of the peer that the user named.
    Dial(Vec<SocketAddr>),
    /// Close the connections to a member; it may come back.
    Hangup(NodeId),
    /// Let a node in no longer, and stop dialling it.
    Close(NodeId),
}

/// What the network tells the node.
#[derive(Debug)]
pub(crate) enum Event {
    /// The first connection to a member is up, or the last is gone.
    Connection(NodeId, Connection),
    /// A frame from a member.
    Direct(NodeId, Direct),
    /// A message on the topic, as a member passed it on.
    Published(NodeId, Published),
}

#[derive(NetworkBehaviour)]
struct Behaviour {
    allowed: allow_block_list::Behaviour<allow_block_list::AllowedPeers>,
    limits: connection_limits::Behaviour,
    topic: gossipsub::Behaviour,
    direct: direct::Behaviour,
}

/// A member as the network sees it.
#[derive(Default)]
struct Peer {
    addresses: Vec<Multiaddr>,
    connections: Connections<ConnectionId>,
    /// Frames that wait, with their encoded lengths.
    queue: VecDeque<(Direct, usize)>,
    queued_bytes: usize,
    /// The connection of each exchange that is not over, and that of the last one.
    in_flight: Vec<ConnectionId>,
    last: Option<ConnectionId>,
    next_dial: Option<Instant>,
    pause: Duration,
}

impl Peer {
    fn clear_queue(&mut self) {
        self.queue.clear();
        self.queued_bytes = 0;
    }
}

/// The task's state.
struct Network {
    swarm: Swarm<Behaviour>,
    topic: IdentTopic,
    peers: BTreeMap<NodeId, Peer>,
    /// Addresses the user named; dialled again and again while no member is connected.
    hints: Vec<SocketAddr>,
    next_hint: Instant,
    events: mpsc::Sender<Event>,
    me: NodeId,
}

/// What precedes an Ed25519 key in a PeerId. The library's conversions check the key each time, which
/// costs more than the rest of an exchange.
const PEER_ID: [u8; 6] = [0, 36, 8, 1, 18, 32];

/// PeerId of a node.
pub(crate) fn peer_id(node: &NodeId) -> Option<PeerId> {
    PeerId::from_bytes(&[&PEER_ID[..], &node.0].concat()).ok()
}

/// Node behind a PeerId; `None` for other key types.
fn node_id(peer: &PeerId) -> Option<NodeId> {
    peer.to_bytes().strip_prefix(&PEER_ID)?.try_into().ok().map(NodeId)
}

fn addresses(contact: &Contact) -> Vec<Multiaddr> {
    contact.cluster.iter().filter_map(|it| it.parse().ok()).map(multiaddr).collect()
}

/// Messages carry no author of libp2p's: what they say is signed by whom it concerns, and a topic
/// that knows authors never passes a message on to its author's id, so that two processes with one
/// identity would not hear of each other. Equal messages are one message.
fn behaviour() -> Result<Behaviour, CliError> {
    let content = |message: &gossipsub::Message| {
        gossipsub::MessageId::new(blake3::hash(&message.data).as_bytes())
    };
    let config = gossipsub::ConfigBuilder::default()
        .heartbeat_interval(Duration::from_millis(700))
        .max_transmit_size(256 << 10)
        .validation_mode(gossipsub::ValidationMode::Anonymous)
        .message_id_fn(content)
        .build()
        .map_err(CliError::bug)?;
    let authenticity = MessageAuthenticity::Anonymous;
    Ok(Behaviour {
        allowed: allow_block_list::Behaviour::default(),
        limits: connection_limits::Behaviour::new(
            connection_limits::ConnectionLimits::default()
                .with_max_pending_incoming(Some(64))
                .with_max_established_per_peer(Some(4)),
        ),
        topic: gossipsub::Behaviour::new(authenticity, config).map_err(CliError::bug)?,
        direct: direct::Behaviour::default(),
    })
}

/// Gives the swarm key for each new connection. Those that are open outlast a rotation.
pub(crate) type SwarmKey = Arc<dyn Fn() -> [u8; 32] + Send + Sync>;

fn build(
    seed: &Keypair,
    swarm_key: SwarmKey,
    sockets: Sockets,
) -> Result<Swarm<Behaviour>, CliError> {
    use libp2p::core::upgrade::Version;
    let key = identity::Keypair::ed25519_from_bytes(seed.seed()).map_err(CliError::bug)?;
    let psk = move || libp2p::pnet::PreSharedKey::new(swarm_key());
    let noise = libp2p::noise::Config::new(&key).map_err(CliError::bug)?;
    let transport = sockets
        .and_then(move |socket, _| libp2p::pnet::PnetConfig::new(psk()).handshake(socket))
        .upgrade(Version::V1)
        .authenticate(noise)
        .multiplex(libp2p::yamux::Config::default())
        .timeout(Duration::from_secs(5))
        .boxed();
    let config = libp2p::swarm::Config::with_tokio_executor()
        .with_idle_connection_timeout(Duration::from_secs(24 * 3600));
    Ok(Swarm::new(transport, behaviour()?, key.public().to_peer_id(), config))
}

/// Binds the TCP side of the cluster listener and returns its task, which ends when
/// `commands` is closed.
pub(crate) fn start(
    keypair: &Keypair,
    swarm_key: SwarmKey,
    listen: SocketAddr,
    transfer: Arc<transfer::Transfer>,
    site: &str,
    commands: mpsc::Receiver<Command>,
    events: mpsc::Sender<Event>,
) -> Result<impl Future<Output = ()> + use<>, CliError> {
    let sockets = Sockets::bind(listen, transfer)
        .map_err(|cause| crate::bind::fault(crate::bind::Listener::ClusterTcp, listen, &cause))?;
    let mut swarm = build(keypair, swarm_key, sockets)?;
    let topic = IdentTopic::new(format!("dynamo-node/1/{site}"));
    swarm.behaviour_mut().topic.subscribe(&topic).map_err(CliError::bug)?;
    let network = Network {
        swarm,
        topic,
        peers: BTreeMap::new(),
        hints: Vec::new(),
        next_hint: Instant::now(),
        events,
        me: keypair.node(),
    };
    Ok(network.run(commands))
}

impl Network {
    async fn run(mut self, mut commands: mpsc::Receiver<Command>) {
        let mut redial = tokio::time::interval(REDIAL_EVERY);
        redial.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                command = commands.recv() => match command {
                    Some(command) => self.obey(command),
                    None => return,
                },
                event = self.swarm.select_next_some() => {
                    for event in self.observe(event) {
                        if self.events.send(event).await.is_err() {
                            return;
                        }
                    }
                }
                _ = redial.tick() => self.redial(),
            }
        }
    }

    fn obey(&mut self, command: Command) {
        match command {
            Command::Direct(to, frame) if matches!(*frame, Direct::Echo(_)) => {
                self.send_on_all(&to, &frame);
            }
            Command::Direct(to, frame) => self.enqueue(to, *frame),
            Command::Publish(message) => {
                let Ok(bytes) = protocol::wire::encode(&message) else { return };
                // Without peers on the topic there is nobody to tell.
                if let Err(error) =
                    self.swarm.behaviour_mut().topic.publish(self.topic.hash(), bytes)
                {
                    tracing::trace!(%error, "a gossip message could not be published");
                }
            }
            Command::Allow(node) => {
                let Some(peer) = peer_id(&node) else { return };
                self.swarm.behaviour_mut().allowed.allow_peer(peer);
                self.peers.entry(node).or_default();
            }
            Command::Contact(node, contact) if node != self.me => {
                self.peers.entry(node).or_default().addresses = addresses(&contact);
                self.redial();
            }
            Command::Contact(..) => {}
            Command::Link(node, contact) => {
                let Some(peer) = peer_id(&node) else { return };
                let options = DialOpts::peer_id(peer).addresses(addresses(&contact));
                if let Err(error) = self.swarm.dial(options.build()) {
                    tracing::trace!(%error, "could not dial a peer");
                }
            }
            Command::Dial(addresses) => self.hints = addresses,
            Command::Hangup(node) => {
                if let Some(peer) = peer_id(&node) {
                    let _ = self.swarm.disconnect_peer_id(peer);
                }
            }
            Command::Close(node) => {
                let Some(peer) = peer_id(&node) else { return };
                if let Some(known) = self.peers.get_mut(&node) {
                    known.addresses.clear();
                    known.clear_queue();
                }
                self.swarm.behaviour_mut().allowed.disallow_peer(peer);
            }
        }
    }

    /// Reaches every process with this identity.
    fn send_on_all(&mut self, to: &NodeId, frame: &Direct) {
        let (Some(peer), Some(id)) = (self.peers.get_mut(to), peer_id(to)) else { return };
        for connection in
            peer.connections.all().take(PEER_QUEUE_MAX.saturating_sub(peer.in_flight.len()))
        {
            peer.in_flight.push(*connection);
            self.swarm.behaviour_mut().direct.send(id, *connection, vec![frame.clone()]);
        }
    }

    fn enqueue(&mut self, to: NodeId, frame: Direct) {
        let Some(peer) = self.peers.get_mut(&to) else { return };
        if peer.connections.count() == 0 {
            return;
        }
        let bytes = protocol::wire::encode(&frame).map_or(usize::MAX, |bytes| bytes.len());
        if bytes > protocol::wire::FRAME_MAX - 64 {
            tracing::error!(peer = %to.short(), bytes, "a frame exceeds the size limit and was not sent");
            return;
        }
        let waiting = peer.queued_bytes.saturating_add(bytes);
        if peer.queue.len() >= PEER_QUEUE_MAX || waiting > PEER_QUEUE_BYTES {
            tracing::debug!(peer = %to.short(), "the send queue is full and a frame was dropped; gossip will recover");
            return;
        }
        peer.queued_bytes = waiting;
        peer.queue.push_back((frame, bytes));
        self.pump(to);
    }

    /// Sends what waits for a peer, if nothing is in flight to it.
    fn pump(&mut self, to: NodeId) {
        let waits = |peer: &&mut Peer| peer.in_flight.is_empty() && !peer.queue.is_empty();
        let Some(peer) = self.peers.get_mut(&to).filter(waits) else { return };
        // Connections take turns: one of them may be dead, or lead to another process.
        let next = peer.connections.all().find(|it| Some(**it) > peer.last);
        let next = next.or(peer.connections.all().next()).copied();
        let Some((connection, id)) = next.zip(peer_id(&to)) else { return };
        let mut room = BYTES_PER_EXCHANGE;
        let fits = |(_, bytes): &&(Direct, usize)| {
            let fits = *bytes <= room;
            room = room.saturating_sub(*bytes);
            fits
        };
        let waiting = peer.queue.iter().take(FRAMES_PER_EXCHANGE);
        let count = waiting.take_while(fits).count().max(1);
        let mut frames = Vec::with_capacity(count);
        for (frame, bytes) in peer.queue.drain(..count) {
            peer.queued_bytes = peer.queued_bytes.saturating_sub(bytes);
            // An older process would refuse the whole exchange.
            if peer.connections.can_carry(&frame) {
                frames.push(frame);
            }
        }
        (peer.in_flight, peer.last) = (vec![connection], Some(connection));
        self.swarm.behaviour_mut().direct.send(id, connection, frames);
    }

    fn follow_hints(&mut self, now: Instant) {
        let alone = self.peers.values().all(|peer| peer.connections.count() == 0);
        if !alone || now < self.next_hint {
            return;
        }
        self.next_hint = now + HINT_EVERY;
        for address in &self.hints {
            if let Err(error) = self.swarm.dial(multiaddr(*address)) {
                tracing::debug!(%address, %error, "could not dial a peer");
            }
        }
    }

    fn redial(&mut self) {
        let now = Instant::now();
        self.follow_hints(now);
        let mut due = Vec::new();
        for (node, peer) in &mut self.peers {
            let waits = peer.next_dial.is_some_and(|at| at > now);
            if peer.connections.count() > 0 || peer.addresses.is_empty() || waits {
                continue;
            }
            let is_first = peer.pause.is_zero();
            peer.pause = (peer.pause * 2).clamp(REDIAL_EVERY, REDIAL_MAX);
            peer.next_dial = Some(now + peer.pause);
            let Some(id) = peer_id(node) else { continue };
            due.push(DialOpts::peer_id(id).addresses(peer.addresses.clone()).build());
            // A dial of its own, because a private address may lead to another node, which ends the whole dial.
            if !is_first {
                let options = DialOpts::peer_id(id).condition(PeerCondition::Disconnected);
                due.push(options.addresses(vec![pipe_address()]).build());
            }
        }
        for options in due {
            if let Err(error) = self.swarm.dial(options) {
                tracing::trace!(%error, "could not dial a peer");
            }
        }
    }

    fn observe(&mut self, event: SwarmEvent<BehaviourEvent>) -> Vec<Event> {
        match event {
            SwarmEvent::ConnectionEstablished {
                peer_id,
                connection_id,
                num_established,
                endpoint,
                ..
            } => {
                let Some(node) = node_id(&peer_id) else { return Vec::new() };
                let peer = self.peers.entry(node).or_default();
                peer.connections.opened(connection_id);
                peer.pause = Duration::ZERO;
                peer.next_dial = None;
                let is_direct = !endpoint.get_remote_address().starts_with(&pipe_address());
                let how = if endpoint.is_dialer() && is_direct {
                    Connection::Dialled
                } else {
                    Connection::Made
                };
                Vec::from_iter((num_established.get() == 1).then_some(Event::Connection(node, how)))
            }
            SwarmEvent::ConnectionClosed { peer_id, connection_id, num_established, .. } => {
                let Some(node) = node_id(&peer_id) else { return Vec::new() };
                let Some(peer) = self.peers.get_mut(&node) else { return Vec::new() };
                peer.connections.closed(&connection_id);
                peer.in_flight.retain(|it| *it != connection_id);
                if num_established > 0 {
                    self.pump(node);
                    return Vec::new();
                }
                peer.clear_queue();
                vec![Event::Connection(node, Connection::Closed)]
            }
            SwarmEvent::Behaviour(BehaviourEvent::Topic(gossipsub::Event::Message {
                propagation_source,
                message,
                ..
            })) => node_id(&propagation_source)
                .zip(protocol::wire::decode(&message.data).ok())
                .map(|(from, message)| Event::Published(from, message))
                .into_iter()
                .collect(),
            SwarmEvent::Behaviour(BehaviourEvent::Direct(event)) => self.exchange(event),
            _ => Vec::new(),
        }
    }

    fn exchange(
        &mut self,
        (peer, connection, event): (PeerId, ConnectionId, direct::Event),
    ) -> Vec<Event> {
        let known = node_id(&peer).and_then(|node| Some((node, self.peers.get_mut(&node)?)));
        let Some((node, peer)) = known else { return Vec::new() };
        match event {
            direct::Event::Received(frames) => {
                frames.iter().for_each(|frame| peer.connections.heard(&connection, frame));
                frames.into_iter().map(|frame| Event::Direct(node, frame)).collect()
            }
            direct::Event::Sent => {
                let sent = peer.in_flight.iter().position(|it| *it == connection);
                sent.map(|at| peer.in_flight.remove(at));
                self.pump(node);
                Vec::new()
            }
        }
    }
}
