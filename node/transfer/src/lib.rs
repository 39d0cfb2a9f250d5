//! Bytes between nodes: streams of placed requests, blocks between regions, and the join, over QUIC
//! on one UDP port; where UDP is blocked, over TLS on the TCP port of the next number. Large
//! fetches have TCP connections of their own at that port, and RDMA beside them.
//!
//! * [`Transfer`] is the node's endpoint. It answers several protocols, told apart by ALPN:
//!   `dn-serve/1` (a placed prompt out, its stream back), `dn-blocks/1` and `dn-bulk/1` (blocks out of DRAM slots),
//!   `dn-blobs/1` (model cards), `dn-relay/1` (pipes to members behind NAT), `dn-join/1` (a stranger with a token) and `dn-rejoin/1` (one with a
//!   certificate).
//! * [`Host`] is what the node supplies: who is a member, and the answers.
//!
//! Invariants. Members authenticate both ways by their ed25519 identity in the TLS handshake; a
//! stranger gets no further than one join frame. Every fetched block is checked against its
//! producer's signature before it is reported. After [`Transfer::fetch`] returns, nothing more is
//! written into the slots it was given. Why a block moves, and whether it should, is not known
//! here.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // does I/O: clocks, tasks, entropy

mod accept;
mod alpn;
mod asked;
mod blobs;
mod blocks;
mod bulk;
mod calls;
mod clock;
mod config;
mod connections;
mod credits;
mod dial;
mod error;
mod fetch;
mod frame;
mod hello;
mod host;
mod join;
mod paths;
mod probe;
mod quic;
mod rdma;
mod relay;
mod repoll;
mod serve;
mod sockets;
mod strangers;
mod stream;
mod tcp;
mod throttle;
mod tls;
mod transfer;
mod workers;

pub use alpn::Alpn;
pub use bulk::{BulkStats, Carrier};
pub use config::{BulkConfig, Limits, RdmaConfig, TransferConfig};
pub use error::{JoinError, TransferError};
pub use host::{Host, ReadBlock};
pub use join::{join, join_over, join_within, rejoin};
pub use paths::{PathStats, Via};
pub use rdma::rdma_ports;
pub use sockets::{BoxPipe, Pipe, Sockets, Tcp, WAN_SEGMENT_BYTES, tls_addr};
pub use transfer::Transfer;
pub use workers::workers;
