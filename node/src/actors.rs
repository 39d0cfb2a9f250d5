//! The actors of a node: one shell serves every pure machine; engines have supervisors; the
//! transfer agent and the NVMe tier have shells that pass their answers on to the block manager; a
//! thread writes replicated records.

pub(crate) mod disk;
pub(crate) mod engine;
pub(crate) mod fetch;
pub(crate) mod records;
pub(crate) mod shell;
