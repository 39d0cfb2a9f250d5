//! ZeroMQ's wire protocol (ZMTP 3.0 without security), as far as a SUB and a DEALER need it.
//!
//! The `zeromq` crate reserves whatever length a frame claims, and it reconnects without telling,
//! which would hide an engine's restart.

use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

/// Most bytes and frames of one message. A step's events take about five bytes for each token.
const BYTES_MAX: u64 = 64 << 20;
const FRAMES_MAX: usize = 8;

const MORE: u8 = 1;
const LONG: u8 = 2;
const COMMAND: u8 = 4;

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

pub(super) struct Socket(BufReader<Box<dyn Stream>>);

impl Socket {
    /// Greets as a socket of this type.
    pub(super) async fn open(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        kind: &str,
    ) -> io::Result<Self> {
        let mut stream = BufReader::new(Box::new(stream) as Box<dyn Stream>);
        let mut greeting = b"\xff\0\0\0\0\0\0\0\0\x7f\x03\0NULL".to_vec();
        greeting.resize(64, 0);
        stream.write_all(&greeting).await?;
        let mut theirs = [0; 64];
        stream.read_exact(&mut theirs).await?;
        if theirs[0] != 0xff || theirs[10] < 3 || theirs[12..32] != greeting[12..32] {
            return Err(io::Error::other("not ZeroMQ 3 without security"));
        }
        let length = (kind.len() as u32).to_be_bytes();
        let ready = [b"\x05READY\x0bSocket-Type", &length[..], kind.as_bytes()].concat();
        stream.write_all(&[&[COMMAND, ready.len() as u8], &ready[..]].concat()).await?;
        let mut socket = Self(stream);
        match socket.frame(BYTES_MAX).await? {
            (flags, body) if flags & COMMAND != 0 && body.starts_with(b"\x05READY") => Ok(socket),
            _ => Err(io::Error::other("the peer refused the socket")),
        }
    }

    /// Sends a message of frames below 256 bytes.
    pub(super) async fn send(&mut self, frames: &[&[u8]]) -> io::Result<()> {
        let mut bytes = Vec::new();
        for (at, frame) in frames.iter().enumerate() {
            bytes.extend([if at + 1 < frames.len() { MORE } else { 0 }, frame.len() as u8]);
            bytes.extend_from_slice(frame);
        }
        self.0.write_all(&bytes).await
    }

    async fn frame(&mut self, room: u64) -> io::Result<(u8, Vec<u8>)> {
        let flags = self.0.read_u8().await?;
        let length = match flags & LONG {
            0 => self.0.read_u8().await?.into(),
            _ => self.0.read_u64().await?,
        };
        let mut body = Vec::new();
        if length > room
            || (&mut self.0).take(length).read_to_end(&mut body).await? as u64 != length
        {
            return Err(io::Error::other("a frame is too long or cut off"));
        }
        Ok((flags, body))
    }

    /// The frames of the next message.
    pub(super) async fn receive(&mut self) -> io::Result<Vec<Vec<u8>>> {
        let (mut frames, mut room) = (Vec::new(), BYTES_MAX);
        while frames.len() < FRAMES_MAX {
            let (flags, body) = self.frame(room).await?;
            if flags & COMMAND != 0 {
                continue;
            }
            room -= body.len() as u64;
            frames.push(body);
            if flags & MORE == 0 {
                return Ok(frames);
            }
        }
        Err(io::Error::other("a message has too many frames"))
    }
}
