//! Frames of `dn-bulk/1`: TCP connections that carry only blocks, one batch after another. Since version 7.
//!
//! After the TLS handshake the holder sends its Hello with [`Terms`], and the reader its Hello with a
//! [`Choice`]. If that offers RDMA, the holder answers with an [`RdmaAnswer`]. Then each [`BatchRequest`]
//! gets a [`BatchAnswer`] and the bytes of the blocks that are present.

use super::blocks::{BlockHead, BlocksRequest};
use crate::block::{BlockKey, StorageId};
use crate::hash::PrefixHash;
use serde::{Deserialize, Serialize};

/// Most blocks of one batch.
pub const BATCH_MAX: usize = 256;
/// A block of zeros that every node has, for testing and measuring a path.
pub const PROBE: BlockKey = BlockKey { prefix: PrefixHash(0), storage: StorageId(0) };
/// Its length.
pub const PROBE_BYTES: usize = 1 << 20;

/// What the holder allows.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Terms {
    /// Unencrypted block bytes, within its site.
    pub plain: bool,
    /// Its RDMA ports, or why it has none.
    pub ports: Result<Vec<RdmaPort>, String>,
    /// Its wall clock, in milliseconds since 1970.
    pub clock_ms: u64,
}

/// What the reader takes of the [`Terms`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Choice {
    /// Block bytes on this connection are not encrypted.
    pub plain: bool,
    /// The reader's queue pair, and the number of the holder's port that it is meant for.
    pub rdma: Option<(QueuePair, u16)>,
}

/// The holder's queue pair, or why it has none.
pub type RdmaAnswer = Result<QueuePair, String>;

/// The address of a port of an RDMA card.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct RdmaPort {
    /// With RoCE, its IP address.
    pub gid: [u8; 16],
    /// With InfiniBand, its local identifier.
    pub lid: Option<u16>,
    /// In bytes.
    pub mtu: u16,
}

/// One end of an RDMA connection.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct QueuePair {
    /// Where it is.
    pub port: RdmaPort,
    /// Its number on that card.
    pub number: u32,
    /// The sequence number of its first packet.
    pub first_packet: u32,
}

/// Asks for at most [`BATCH_MAX`] blocks.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct BatchRequest {
    /// Which, and until when.
    pub blocks: BlocksRequest,
    /// The reader can take them by RDMA.
    pub rdma: bool,
}

/// Announces the blocks of a batch.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct BatchAnswer {
    /// One for each key.
    pub heads: Vec<BlockHead>,
    /// The bytes go by RDMA, once the reader has posted its slots and said so with an empty frame.
    pub rdma: bool,
}
