//! A stream to or from a relay as a byte pipe, and the frames at its start.

use crate::alpn::Alpn;
use crate::connections;
use crate::frame::Chunks;
use crate::sockets::Pipe;
use crate::stream::{Sender, Stream};
use crate::transfer::Inner;
use bytes::BytesMut;
use protocol::id::NodeId;
use protocol::wire::relay::Request;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::timeout;

/// A connection to a relay shows life this often, which also keeps a NAT's mapping.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_millis(1500);
/// It is dead after such a silence.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(5);
/// Bytes between a pipe and its stream, each way.
const BUFFER: usize = 64 << 10;

impl Pipe for DuplexStream {}

/// Opens a stream to a member that can be dialled, and sends its first frame.
pub(super) async fn open(
    inner: &Arc<Inner>,
    relay: NodeId,
    request: Request,
) -> Option<DuplexStream> {
    let addresses = Some(inner.host.addresses(&relay)).filter(|it| !it.is_empty())?;
    let mut open = connections::open(inner, relay, Alpn::Relay, &addresses).await.ok()?;
    let (mut pipe, end) = pair();
    write(&mut pipe, &request).await?;
    tokio::spawn(async move {
        pump(&mut open.stream, end).await;
        // Its link counts the connection as used until here.
        drop(open);
    });
    Some(pipe)
}

/// A pipe, and the end that [`pump`] takes.
pub(super) fn pair() -> (DuplexStream, DuplexStream) {
    tokio::io::duplex(BUFFER)
}

/// Copies both ways until either side closes.
pub(super) async fn pump(Stream { send, recv }: &mut Stream, end: DuplexStream) {
    let (mut from, mut to) = tokio::io::split(end);
    recv.expect_signs_of_life(SILENCE_MAX);
    let incoming = async {
        let mut recv = recv;
        while let Ok(Some(bytes)) = recv.chunk(BUFFER).await
            && to.write_all(&bytes).await.is_ok()
        {}
        // The pipe has gone, but what it wrote last is still to be sent.
        if to.write(&[]).await.is_err() {
            tokio::time::sleep(SILENCE_MAX).await;
        }
    };
    tokio::select! {
        biased;
        _ = send_all(&mut from, send) => {}
        () = incoming => {}
    }
}

async fn send_all(from: &mut (impl AsyncReadExt + Unpin), send: &mut Sender) -> Option<()> {
    let mut bytes = BytesMut::new();
    loop {
        bytes.reserve(BUFFER / 4);
        match timeout(KEEP_ALIVE, from.read_buf(&mut bytes)).await {
            Err(_) => send.alive().await.ok()?,
            Ok(Ok(1..)) => send.send(bytes.split().freeze()).await.ok()?,
            Ok(_) => break,
        }
    }
    send.finish().await;
    Some(())
}

/// Writes a frame after one byte of length.
pub(super) async fn write(
    pipe: &mut (impl AsyncWriteExt + Unpin),
    frame: &impl Serialize,
) -> Option<()> {
    let mut bytes = vec![0];
    protocol::wire::encode_onto(&mut bytes, frame).ok()?;
    let length = u8::try_from(bytes.len() - 1).ok()?;
    *bytes.first_mut()? = length;
    pipe.write_all(&bytes).await.ok()
}

/// Reads such a frame, and no byte after it.
pub(super) async fn read<T: DeserializeOwned>(pipe: &mut DuplexStream) -> Option<T> {
    let mut bytes = vec![0; pipe.read_u8().await.ok()?.into()];
    pipe.read_exact(&mut bytes).await.ok()?;
    protocol::wire::decode(&bytes).ok()
}
