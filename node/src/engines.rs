//! The engines of this node: starting them, their queues, and restarts.

pub(crate) mod external;
pub(crate) mod in_process;
pub(crate) mod loaded;
pub(crate) mod manager;
pub(crate) mod models;
pub(crate) mod nvme;
pub(crate) mod queue;
pub(crate) mod start;
pub(crate) mod table;
