//! KV blocks across the cluster: orders for all block managers, purges, and the bucket.

pub(crate) mod bucket;
pub(crate) mod memory;
pub(crate) mod orders;
pub(crate) mod pools;
pub(crate) mod purges;
pub(crate) mod removals;
