//! The actors of a node, under one [`supervisor`]: the [`frontend`], the [`router_shard`], the [`block_manager`]
//! and the [`transfer_agent`], and beside them [`gossip`], the replicated [`records`] and the [`tables`].

pub(crate) mod block_manager;
pub(crate) mod dispatch;
pub(crate) mod frontend;
pub(crate) mod gossip;
pub(crate) mod machine;
pub(crate) mod messages;
pub(crate) mod records;
pub(crate) mod router_shard;
pub(crate) mod supervisor;
pub(crate) mod tables;
pub(crate) mod transfer_agent;

#[cfg(test)]
mod recorder;
