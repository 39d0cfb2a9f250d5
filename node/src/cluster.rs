//! Membership: joining and admitting, the libp2p network, heartbeats, and calls to other members.

pub(crate) mod admission;
pub(crate) mod duplicate;
pub(crate) mod enforcer;
pub(crate) mod heartbeat;
pub(crate) mod join;
pub(crate) mod members;
pub(crate) mod membership;
pub(crate) mod network;
pub(crate) mod peers;
pub(crate) mod pull;
pub(crate) mod reconnect;
pub(crate) mod tokens;
pub(crate) mod watch;
