//! The block manager: which block lives in which slot of which tier.
//!
//! Pure: [`Store`] takes what happens ([`In`]) and says what is to be done ([`Out`]); it never
//! sees a byte of a block, a socket or a clock. It leases slots of the engines' pools to requests,
//! brings known blocks up from DRAM, NVMe or peers, writes sealed blocks through to DRAM and on to
//! NVMe, lends blocks to peers, and evicts leaf first.
//!
//! What always holds: a slot is free, leased, cached or draining, and the four add up to the pool;
//! a block is announced only while it is usable, and its removal before its slot is used again;
//! a block's parent is in every tier that holds the block; a slot that an operation reads or
//! writes is not handed out until that operation has ended; each lease of a slot has a generation
//! of its own. `Store::handle` is the one door; `docs/architecture.md` draws the three paths.

mod admission;
mod buggify;
mod by_key;
mod checkpoints;
mod config;
mod disk;
mod durable;
mod fallback;
mod flight;
mod gaps;
mod guest;
mod inbound;
mod lease;
mod messages;
mod offload;
mod onboard;
mod ops;
mod orders;
mod pool;
mod prefetch;
mod reads;
mod reconfigure;
pub mod replay;
mod retain;
mod search;
mod stats;
mod store;
mod stores;
mod sweeps;
mod tier;
mod turns;
mod upload;

pub use buggify::Buggify;
pub use checkpoints::dram_warning;
pub use config::{Config, ConfigError, Eviction, Limits, Retention, TenantRules};
pub use messages::{In, Out, Prepare, Upload};
pub use pool::SlotCounts;
pub use search::Search;
pub use stats::{Counters, Removal, Stats, TierStats};
pub use store::Store;
pub use stores::Stores;
pub use sweeps::{Sweep, Sweeps};
