//! The engines of this node: starting and stopping them, their queues, and the tiers below them.

pub(crate) mod check;
pub(crate) mod external;
pub(crate) mod in_process;
pub(crate) mod loaded;
pub(crate) mod manager;
pub(crate) mod models;
pub(crate) mod nvme;
pub(crate) mod queue;
mod relay;
mod server_model;
pub(crate) mod standby;
pub(crate) mod table;
pub(crate) mod tiers;
