//! Frames of `dn-relay/1`, by which members reach one that they cannot dial.
//!
//! Such a member keeps an uplink to a relay. When another asks the relay for a pipe, the relay tells it so on the
//! uplink, it opens a new stream, and the relay joins the two streams.

use crate::id::NodeId;
use serde::{Deserialize, Serialize};

/// What a pipe carries. Both prove and encrypt end to end.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Service {
    /// TLS, as on the TCP port above the cluster port.
    Transfer,
    /// libp2p, as on the cluster port.
    Gossip,
}

/// The first frame of a stream to a relay.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Request {
    /// This stream is the sender's uplink, and replaces its last one. [`Call`]s come back.
    Uplink,
    /// A pipe to a member that has an uplink here. An [`Answer`] comes back.
    Connect(NodeId, Service),
    /// This stream is the pipe of the call with this number.
    Accept(u64),
}

/// The relay asks for a new stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Call {
    /// For [`Request::Accept`].
    pub number: u64,
    /// What it will carry.
    pub service: Service,
}

/// What became of a [`Request::Connect`].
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
}
