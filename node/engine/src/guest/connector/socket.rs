//! The connector's Unix socket. Only the node's user and root may speak on it.

use super::messages::{Hello, Layout, Role, VERSIONS};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use protocol::block::{CacheRule, StorageNamespace};
use protocol::hash::GRANULE;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

/// Longest message: the answers of a whole batch.
const LINE_MAX: u64 = 64 << 20;
/// Longest wait for a connection's first line.
const HELLO_WITHIN: Duration = Duration::from_secs(10);
/// More than any engine has.
const WORKERS_MAX: u32 = 256;
const BLOCK_TOKENS_MAX: u32 = 1 << 20;
const PIECES_MAX: u32 = 1 << 16;

impl Layout {
    pub(super) fn parts(&self) -> u32 {
        self.workers / self.replicas.max(1)
    }

    fn is_sound(&self) -> bool {
        (1..=BLOCK_TOKENS_MAX).contains(&self.block_tokens)
            && self.block_tokens.is_multiple_of(GRANULE as u32)
            && (1..=WORKERS_MAX).contains(&self.workers)
            && self.workers.is_multiple_of(self.replicas.max(1))
            && self.part_bytes > 0
            && self.pieces <= PIECES_MAX
    }
}

/// One process of the engine.
pub(in crate::guest) struct Peer(BufReader<UnixStream>);

impl Peer {
    pub(super) async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut line = Vec::new();
        if (&mut self.0).take(LINE_MAX).read_until(b'\n', &mut line).await? == 0 {
            return Err(io::Error::other("a process of the engine has ended"));
        }
        Ok(serde_json::from_slice(&line)?)
    }

    pub(super) async fn send(&mut self, message: &Value) -> io::Result<()> {
        self.0.write_all(format!("{message}\n").as_bytes()).await
    }

    /// Sends a short message with file descriptors.
    pub(super) async fn send_with(&mut self, message: &Value, fds: [OwnedFd; 2]) -> io::Result<()> {
        let (line, stream) = (format!("{message}\n"), self.0.get_ref());
        let send = || {
            let fds = fds.each_ref().map(AsFd::as_fd);
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
            let mut control = SendAncillaryBuffer::new(&mut space);
            control.push(SendAncillaryMessage::ScmRights(&fds));
            Ok(sendmsg(
                stream,
                &[IoSlice::new(line.as_bytes())],
                &mut control,
                SendFlags::NOSIGNAL,
            )?)
        };
        stream.async_io(Interest::WRITABLE, send).await.map(drop)
    }
}

/// `Err` says why a connection is turned away.
type Greeted = Result<(Peer, Hello), String>;

async fn greet(stream: UnixStream) -> Greeted {
    let user = stream.peer_cred().map_err(|error| error.to_string())?.uid();
    if user != 0 && user != rustix::process::geteuid().as_raw() {
        return Err(format!("it runs as user {user}; run it as the node's user"));
    }
    let mut peer = Peer(BufReader::new(stream));
    let hello = timeout(HELLO_WITHIN, peer.receive::<Value>()).await;
    let hello = hello.ok().and_then(Result::ok).unwrap_or_default();
    let other = "its connector is of another release; install the one of this node's release";
    match serde_json::from_value::<Hello>(hello.clone())
        .ok()
        .filter(|_| hello["version"].as_u64().is_some_and(|it| VERSIONS.contains(&it)))
        .ok_or(other)?
    {
        Hello { role: Role::Unsupported { why }, .. } => Err(why),
        Hello { role: Role::Worker { layout, .. }, .. } if !layout.is_sound() => Err(other.into()),
        hello => Ok((peer, hello)),
    }
}

/// Removes a socket, and nothing else that has its name.
pub(in crate::guest) fn remove_socket(path: &Path) {
    if path.symlink_metadata().is_ok_and(|file| file.file_type().is_socket()) {
        let _ = std::fs::remove_file(path);
    }
}

fn bind(path: &Path) -> io::Result<UnixListener> {
    let folder = path.parent().unwrap_or(path);
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    remove_socket(path);
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

struct Incoming {
    socket: UnixListener,
    greetings: FuturesUnordered<BoxFuture<'static, Greeted>>,
}

impl Incoming {
    async fn next(&mut self) -> Greeted {
        loop {
            tokio::select! {
                Some(greeted) = self.greetings.next() => return greeted,
                accepted = self.socket.accept() => match accepted {
                    Ok((stream, _)) => self.greetings.push(Box::pin(greet(stream))),
                    // Out of file descriptors, for now.
                    Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
                },
            }
        }
    }
}

/// The socket, once a worker has told the layout of its blocks.
pub(in crate::guest) struct Listener {
    incoming: Incoming,
    layout: Layout,
    early: Vec<(Peer, Hello)>,
}

impl Listener {
    /// Listens until the first worker has connected. `Err` says why none has, with the remedy: the `flags`.
    pub(in crate::guest) async fn wait(
        path: &Path,
        within: Duration,
        flags: &str,
    ) -> Result<Self, String> {
        let socket = bind(path).map_err(|error| {
            format!("cannot listen on {}: {error}; set engine.server.socket to a short path that this user can write to", path.display())
        })?;
        let (mut incoming, mut early) =
            (Incoming { socket, greetings: FuturesUnordered::new() }, Vec::new());
        let first = async {
            loop {
                early.push(incoming.next().await?);
                if let Some((_, Hello { role: Role::Worker { layout, .. }, .. })) = early.last() {
                    return Ok::<_, String>(layout.clone());
                }
            }
        };
        let layout = timeout(within, first).await.map_err(|_| {
            format!(
                "no connector is loaded, or another node has it; pip install the python folder of dynamo-node's source beside \
                 the engine, start that with {flags}, and restart the node"
            )
        })??;
        Ok(Self { incoming, layout, early })
    }

    pub(super) fn layout(&self) -> &Layout {
        &self.layout
    }

    pub(in crate::guest) fn storage(&self) -> StorageNamespace {
        let Layout { block_tokens, part_bytes, pieces, dtype, name, .. } = &self.layout;
        let parts = self.layout.parts();
        StorageNamespace {
            block_tokens: *block_tokens,
            kv_dtype: dtype.clone(),
            layout: format!("{name} tp{parts}"),
            block_bytes: u64::from(parts) * u64::from(*part_bytes),
            parts: Vec::new(),
            groups: vec![CacheRule::Full],
        }
        .with_checkpoints(*pieces)
    }

    /// The next process of the engine. May be dropped and called again.
    pub(super) async fn next(&mut self) -> (Peer, Hello) {
        loop {
            if let Some(early) = self.early.pop() {
                return early;
            }
            match self.incoming.next().await {
                Ok(greeted) => return greeted,
                Err(why) => tracing::debug!(why, "a connector was turned away"),
            }
        }
    }
}
