//! Membership: joining, the libp2p network, and finding members again.

pub(crate) mod duplicate;
pub(crate) mod join;
pub(crate) mod membership;
pub(crate) mod network;
pub(crate) mod reconnect;
