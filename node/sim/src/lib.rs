//! The simulated world: whole clusters in one deterministic process.
//!
//! Every node is the real pure machines (gossip, router, block manager, replicated records, tables,
//! admission, mock engine) and the real NVMe tier on a simulated disk, joined by the real wiring; every frame between nodes is
//! encoded and decoded; DRAM and disks hold real bytes. Time is virtual, and everything that is
//! random (delays, faults, load) follows from a seed: equal seeds and scenarios give equal digests.
//!
//! * [`Scenario`]: nodes, load, network and faults, from TOML, or [`Scenario::drawn`] from a seed.
//! * [`run`]: one run, with its [`Report`]; [`shrink`]: a smaller scenario that still goes wrong.
//! * [`Trace`]: a recorded load.
//! * [`Plant`]: bugs on purpose, for the tests of the checkers.
//!
//! A run has a safety phase, with faults, and a liveness phase, in which everything must come to rest.

mod access;
mod ask;
mod blocks;
mod bucket;
mod central;
mod check;
mod clerks;
mod clients;
mod dice;
mod digest;
mod disk;
mod drain;
mod dram;
mod engine;
mod host;
mod mail;
mod net;
mod plant;
mod queue;
mod records;
mod relays;
mod report;
mod rim;
mod run;
mod samples;
mod scenario;
mod settle;
mod shrink;
mod standby;
mod tables;
mod topic;
mod trace;
mod upgrades;
mod weather;
mod world;

pub use check::{CHECKERS, Violation};
pub use plant::Plant;
pub use report::Report;
pub use samples::{Ceiling, Sample};
pub use scenario::{Cluster, Faults, Network, Scenario, ScenarioError, Workload};
pub use settle::{External, Options, run};
pub use shrink::{Shrunk, shrink};
pub use trace::{Player, Reuse, STARTS_AFTER_S, Trace, TraceError, TraceFit, Turn};
