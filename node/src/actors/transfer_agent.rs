//! The transfer agent.

pub(crate) mod fetches;
pub(crate) mod host;
