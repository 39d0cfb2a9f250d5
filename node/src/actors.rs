//! The actors of a node.

pub(crate) mod block_manager;
pub(crate) mod dispatch;
pub(crate) mod machine;
pub(crate) mod records;
pub(crate) mod transfer_agent;
