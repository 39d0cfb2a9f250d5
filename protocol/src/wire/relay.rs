//! Frames of `dn-relay/1`, by which members reach one that they cannot dial.
//!
//! Such a member keeps an uplink to a relay. When another asks the relay for a pipe, the relay tells it so on the
//! uplink, it opens a new stream, and the relay joins the two streams.

use crate::id::NodeId;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// What a pipe carries. Both prove and encrypt end to end.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Service {
    /// TLS, as on the TCP port above the cluster port.
    Transfer,
    /// libp2p, as on the cluster port.
    Gossip,
}

/// The first frame of a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Request {
    /// This stream is the sender's uplink, and replaces its last one. [`Call`]s come back.
    Uplink,
    /// A pipe to a member that has an uplink here. An [`Answer`] comes back.
    Connect(NodeId, Service),
    /// This stream is the pipe of the call with this number.
    Accept(u64),
    /// This stream is a pipe, from a relay to a member that has no uplink because it can be dialled.
    Deliver(Service),
    /// Asks the relay to tell the sender and this member each other's public address. An [`Answer`] comes back.
    Meet(NodeId),
}

/// What a relay sends on an uplink.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Call {
    /// Open a stream for this service, and [accept](Request::Accept) this number on it.
    Pipe(u64, Service),
    /// This member is about to dial from this address. Dialling it too opens both routers.
    Meet(NodeId, SocketAddr),
}

/// What became of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Answer {
    /// The pipe's bytes follow.
    Joined,
    /// That member has no uplink here.
    NoUplink,
    /// It did not take the call in time.
    Silent,
    /// The relay carries as many pipes as it may.
    Busy,
    /// That member is about to dial from this address.
    At(SocketAddr),
}
