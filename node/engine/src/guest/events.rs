//! Follows an engine's KV events, in order and without gaps.

mod batch;
mod mirror;
mod polled;
#[cfg(test)]
mod tests;
mod zmtp;

pub(super) use batch::{Batch, Origin, Stored};
pub(super) use mirror::{Mirror, Owner};

use super::endpoint::Endpoint;
use super::{Shared, lock};
use futures::future::join_all;
use protocol::op::EngineEvent;
use std::convert::Infallible;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::mpsc::Sender;
use tokio::time::{sleep, timeout};
use zmtp::Socket;

/// Between two tries to connect.
const RETRY: Duration = Duration::from_millis(200);
/// Longest wait for a connection, and for each batch of a replay.
const WITHIN: Duration = Duration::from_secs(3);
/// A publisher does not confirm a subscription; it drops what it sends before it has read it.
const SUBSCRIBING: Duration = Duration::from_millis(100);

#[derive(Clone, PartialEq, Debug)]
enum Address {
    Tcp(String),
    /// On loopback the engine may connect instead of listening, as vLLM does.
    Loopback(String),
    Unix(PathBuf),
}

impl Address {
    /// A ZeroMQ address as the engine at `server` was given it.
    fn parse(server: &Endpoint, text: &str) -> Option<Self> {
        if let Some(path) = text.strip_prefix("ipc://") {
            return server.is_local().then(|| Self::Unix(path.into()));
        }
        let (host, port) = text.strip_prefix("tcp://")?.rsplit_once(':')?;
        let port: u16 = port.parse().ok()?;
        match host {
            "*" | "0.0.0.0" | "::" | "[::]" => {
                Some(Self::Tcp(format!("{}:{port}", server.url.host_str()?)))
            }
            "127.0.0.1" | "localhost" | "[::1]" => {
                server.is_local().then(|| Self::Loopback(format!("{host}:{port}")))
            }
            _ => Some(Self::Tcp(format!("{host}:{port}"))),
        }
    }

    async fn connect(&self, kind: &str) -> io::Result<Socket> {
        match self {
            Self::Tcp(to) | Self::Loopback(to) => {
                Socket::open(TcpStream::connect(to).await?, kind).await
            }
            Self::Unix(path) => Socket::open(UnixStream::connect(path).await?, kind).await,
        }
    }

    async fn subscribe(&self) -> io::Result<Socket> {
        let mut socket = match (self.connect("SUB").await, self) {
            (Err(_), Self::Loopback(at)) => {
                let (stream, _) = TcpListener::bind(at).await?.accept().await?;
                Socket::open(stream, "SUB").await?
            }
            (socket, _) => socket?,
        };
        socket.send(&[&[1]]).await?;
        sleep(SUBSCRIBING).await;
        Ok(socket)
    }
}

/// Where one data-parallel rank publishes.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Feed {
    pub(super) rank: u32,
    /// A ZeroMQ publisher; without one, the server is polled for all its ranks.
    events: Option<Address>,
    replay: Option<Address>,
}

impl Feed {
    /// `None` if the events cannot be reached from this machine.
    pub(super) fn new(
        server: &Endpoint,
        rank: u32,
        events: &str,
        replay: Option<&str>,
    ) -> Option<Self> {
        let replay = replay.and_then(|replay| Address::parse(server, replay));
        Some(Self { rank, events: Some(Address::parse(server, events)?), replay })
    }

    pub(super) fn polled() -> Self {
        Self { rank: 0, events: None, replay: None }
    }

    pub(super) fn is_polled(&self) -> bool {
        self.events.is_none()
    }

    pub(super) fn lacks_replay(&self) -> bool {
        self.replay.is_none() && !self.is_polled()
    }
}

/// Sequence number and payload: the last two frames of a message.
fn numbered(frames: &[Vec<u8>]) -> Option<(u64, &[u8])> {
    let [.., seq, payload] = frames else { return None };
    Some((u64::from_be_bytes(seq.as_slice().try_into().ok()?), payload))
}

/// What a batch is to those before it.
#[derive(PartialEq, Debug)]
enum Turn {
    Next,
    Duplicate,
    /// The batches from this number on are missing before it.
    Gap(u64),
    Restart,
}

/// `last` is the number and time of the last batch that was taken.
fn turn(last: Option<(u64, f64)>, seq: u64, time: f64) -> Turn {
    match last {
        Some((last, then)) if seq <= last && time > then => Turn::Restart,
        Some((last, _)) if seq <= last => Turn::Duplicate,
        Some((last, _)) if seq - last > 1 => Turn::Gap(last + 1),
        _ => Turn::Next,
    }
}

/// One connection to a rank's publisher.
struct Follower<'a> {
    guest: &'a Shared,
    at: usize,
    last: Option<(u64, f64)>,
}

impl Follower<'_> {
    /// Returns when the connection ends.
    async fn follow(&mut self, mut socket: Socket, events: &Sender<EngineEvent>) {
        while let Ok(frames) = socket.receive().await {
            let read = numbered(&frames).ok_or_else(|| "it has no sequence number".to_owned());
            let (seq, batch) =
                match read.and_then(|(seq, payload)| Ok((seq, Batch::parse(payload)?))) {
                    Ok(read) => read,
                    Err(why) => {
                        lock(&self.guest.cache).unreadable(&why);
                        continue;
                    }
                };
            // The engine drops what it replays beyond its buffer, so one replay may not be enough.
            while let Turn::Gap(from) = turn(self.last, seq, batch.time) {
                let _ = self.replay(from, seq).await;
                if turn(self.last, seq, batch.time) == Turn::Gap(from) {
                    break;
                }
            }
            match turn(self.last, seq, batch.time) {
                Turn::Duplicate => continue,
                Turn::Gap(_) => {
                    lock(&self.guest.cache).lose("KV events were lost and not replayed");
                }
                Turn::Restart => lock(&self.guest.cache).lose("the KV events begin anew"),
                Turn::Next => {}
            }
            self.take(seq, &batch);
            // Waits for a block manager that is behind.
            let _ = events.reserve().await;
        }
    }

    fn take(&mut self, seq: u64, batch: &Batch) {
        self.last = Some((seq, batch.time));
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        lock(&self.guest.cache).apply(self.at, batch, now.as_secs_f64() - batch.time);
    }

    /// Takes the batches `from..to`, as far as the engine still has them.
    async fn replay(&mut self, from: u64, to: u64) -> Option<()> {
        let address = self.guest.server.feeds[self.at].replay.as_ref()?;
        let mut socket = timeout(WITHIN, address.connect("DEALER")).await.ok()?.ok()?;
        socket.send(&[&[], &from.to_be_bytes()]).await.ok()?;
        for wanted in from..to {
            let frames = timeout(WITHIN, socket.receive()).await.ok()?.ok()?;
            let (seq, payload) = numbered(&frames).filter(|(seq, _)| *seq == wanted)?;
            self.take(seq, &Batch::parse(payload).ok()?);
        }
        Some(())
    }
}

/// Follows every rank for as long as the guest lives.
pub(super) async fn follow_all(guest: &Shared, events: &Sender<EngineEvent>) -> Infallible {
    let ranks = guest.server.feeds.iter().enumerate().map(async |(at, feed)| {
        let Some(address) = &feed.events else { return polled::follow(guest, events).await };
        loop {
            if let Ok(Ok(socket)) = timeout(WITHIN, address.subscribe()).await {
                lock(&guest.cache).connect(at, true);
                Follower { guest, at, last: None }.follow(socket, events).await;
                lock(&guest.cache).connect(at, false);
            }
            sleep(RETRY).await;
        }
    });
    let _: Vec<()> = join_all(ranks.collect::<Vec<_>>()).await;
    std::future::pending().await
}

/// Waits a moment for the events, because prompts that are sent before them are computed twice.
pub(super) async fn until_connected(guest: &Shared) {
    let began = Instant::now();
    while !guest.server.feeds.is_empty()
        && !lock(&guest.cache).is_exact()
        && began.elapsed() < WITHIN
    {
        sleep(Duration::from_millis(10)).await;
    }
}
