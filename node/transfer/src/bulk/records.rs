//! AES-128-GCM records under keys from a TLS session. Unlike TLS's own, they are large and are decrypted where
//! the bytes belong, which saves three copies and most system calls.
//!
//! Each direction counts its records, and the count is the nonce. A frame is `u32:length`, little endian, and one
//! record with that as associated data. Block bytes are records of [`RECORD`] bytes, the last one shorter.

use crate::frame::FrameError;
use crate::sockets::BoxPipe;
use crate::throttle::{PIECE, Throttle};
use protocol::block::ContentDigest;
use protocol::wire;
use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use zeroize::Zeroizing;

/// Small enough to stay in the cache from the system call to the hash. A quarter of it took a sixth more CPU time.
const RECORD: usize = 1 << 20;
const TAG: usize = 16;
/// Longest frame: the heads of a full batch.
const FRAME_MAX: usize = 1 << 20;
/// Records under one key. That is at most 64 GiB, well below the limit that RFC 8446 §5.5 gives.
const RECORDS_PER_KEY: u64 = 1 << 16;

fn lost(why: impl ToString) -> FrameError {
    FrameError::Lost(why.to_string())
}

/// The keys of one direction.
struct Keys {
    secret: Zeroizing<[u8; 32]>,
    key: Option<LessSafeKey>,
    records: u64,
}

impl Keys {
    fn new(session: &[u8; 32], sender: &str) -> Self {
        let secret = Zeroizing::new(blake3::keyed_hash(session, sender.as_bytes()).into());
        Self { secret, key: None, records: 0 }
    }

    fn next(&mut self) -> Result<(&LessSafeKey, Nonce), FrameError> {
        let [a, b, c, d, e, f, g, h] = self.records.to_le_bytes();
        if self.records.is_multiple_of(RECORDS_PER_KEY) {
            let mut key = Zeroizing::new([0; 16]);
            blake3::Hasher::new_keyed(&self.secret)
                .update(&self.records.to_le_bytes())
                .finalize_xof()
                .fill(&mut *key);
            self.key = UnboundKey::new(&AES_128_GCM, &*key).ok().map(LessSafeKey::new);
        }
        self.records += 1;
        let nonce = Nonce::assume_unique_for_key([a, b, c, d, e, f, g, h, 0, 0, 0, 0]);
        Ok((self.key.as_ref().ok_or_else(|| lost("no key"))?, nonce))
    }

    /// Encrypts `record` and appends its tag.
    fn seal(&mut self, associated: &[u8], record: &mut Vec<u8>) -> Result<(), FrameError> {
        let (key, nonce) = self.next()?;
        key.seal_in_place_append_tag(nonce, Aad::from(associated), record).map_err(lost)
    }

    fn open(
        &mut self,
        associated: &[u8],
        record: &mut [u8],
        tag: [u8; TAG],
    ) -> Result<(), FrameError> {
        let (key, nonce) = self.next()?;
        let opened =
            key.open_in_place_separate_tag(nonce, Aad::from(associated), tag.into(), record, 0..);
        opened.map(drop).map_err(|_| lost("a record was changed on its way"))
    }
}

/// One end of a connection. After an error or a dropped call it is of no more use.
pub(crate) struct Records {
    pipe: BoxPipe,
    sending: Keys,
    receiving: Keys,
    /// Block bytes are not encrypted.
    pub(crate) plain: bool,
    /// The longest wait for the next bytes.
    pub(crate) patience: Duration,
    since_yield: usize,
}

impl Records {
    pub(crate) fn new(
        pipe: BoxPipe,
        secret: &[u8; 32],
        is_holder: bool,
        patience: Duration,
    ) -> Self {
        let [reader, holder] = ["reader", "holder"].map(|sender| Keys::new(secret, sender));
        let (sending, receiving) = if is_holder { (holder, reader) } else { (reader, holder) };
        Self { pipe, sending, receiving, plain: false, patience, since_yield: 0 }
    }

    async fn fill(&mut self, mut out: &mut [u8]) -> Result<(), FrameError> {
        while !out.is_empty() {
            match tokio::time::timeout(self.patience, self.pipe.read_buf(&mut out)).await {
                Ok(Ok(0)) => return Err(FrameError::Ended),
                Ok(read) => drop(read.map_err(lost)?),
                Err(_) => {
                    return Err(lost(format!("nothing came for {} ms", self.patience.as_millis())));
                }
            }
        }
        Ok(())
    }

    async fn tag(&mut self) -> Result<[u8; TAG], FrameError> {
        let mut tag = [0; TAG];
        self.fill(&mut tag).await.map(|()| tag)
    }

    pub(crate) async fn write<T: Serialize>(&mut self, value: &T) -> Result<(), FrameError> {
        let mut record = wire::encode(value)?;
        if record.len() > FRAME_MAX {
            return Err(FrameError::TooLong(record.len(), FRAME_MAX));
        }
        let length = (record.len() as u32).to_le_bytes();
        self.sending.seal(&length, &mut record)?;
        self.pipe.write_all(&[&length, record.as_slice()].concat()).await.map_err(lost)
    }

    pub(crate) async fn read<T: DeserializeOwned>(&mut self) -> Result<T, FrameError> {
        let mut head = [0; 4];
        self.fill(&mut head).await?;
        let length = u32::from_le_bytes(head) as usize;
        if length > FRAME_MAX {
            return Err(lost("it does not speak the protocol, or has refused this node"));
        }
        let mut body = vec![0; length + TAG];
        self.fill(&mut body).await?;
        let (record, tag) = body.split_last_chunk_mut().ok_or(FrameError::Ended)?;
        self.receiving.open(&head, record, *tag)?;
        Ok(wire::decode(record)?)
    }

    /// Sends a block's bytes. `buffer` is for their encrypted copy.
    pub(crate) async fn write_block(
        &mut self,
        block: &[u8],
        buffer: &mut Vec<u8>,
        throttle: Option<&Throttle>,
    ) -> Result<(), FrameError> {
        for record in block.chunks(if self.plain { usize::MAX } else { RECORD }) {
            if !self.plain {
                buffer.clear();
                buffer.reserve_exact(record.len() + TAG);
                buffer.extend_from_slice(record);
                self.sending.seal(&[], buffer)?;
            }
            let bytes = if self.plain { record } else { buffer.as_slice() };
            for piece in bytes.chunks(throttle.map_or(usize::MAX, |_| PIECE)) {
                if let Some(throttle) = throttle {
                    throttle.wait(piece.len()).await;
                }
                self.pipe.write_all(piece).await.map_err(lost)?;
            }
        }
        Ok(())
    }

    /// Fills `rest` with a block's bytes, and hashes them while they are in the cache.
    pub(crate) async fn read_block(
        &mut self,
        mut rest: &mut [u8],
    ) -> Result<ContentDigest, FrameError> {
        let mut hasher = blake3::Hasher::new();
        while !rest.is_empty() {
            let length = rest.len().min(RECORD);
            // A tag comes in the same call where the next record has room for it.
            let with_tag = !self.plain && rest.len() >= length + TAG;
            let wanted = if with_tag { length + TAG } else { length };
            self.fill(rest.get_mut(..wanted).unwrap_or_default()).await?;
            let (record, after) = rest.split_at_mut(length);
            if !self.plain {
                let tag = match after.first_chunk() {
                    Some(tag) => *tag,
                    None => self.tag().await?,
                };
                self.receiving.open(&[], record, tag)?;
            }
            hasher.update(record);
            self.worked(length).await;
            rest = after;
        }
        Ok(ContentDigest(hasher.finalize().into()))
    }

    /// Hashes a block that has come in another way.
    pub(crate) async fn hash(&mut self, block: &[u8]) -> ContentDigest {
        let mut hasher = blake3::Hasher::new();
        for part in block.chunks(RECORD) {
            hasher.update(part);
            self.worked(part.len()).await;
        }
        ContentDigest(hasher.finalize().into())
    }

    /// Lets other tasks run now and then. A cancellation waits for that.
    async fn worked(&mut self, bytes: usize) {
        self.since_yield += bytes;
        if self.since_yield >= RECORD {
            self.since_yield = 0;
            tokio::task::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests;
