//! Where a request should run, and when.
//!
//! * [`index`]: who holds which prefix. Request tasks read it without locks; the [`Router`]
//!   machine is its only writer.
//! * [`Router`]: learns batches, snapshots, members and paths; cuts snapshots for newcomers.
//! * [`Loads`]: members, engines, paths and the placements in flight.
//! * [`price`]: what a prompt costs on each engine, in milliseconds; a pure function over index and
//!   loads. A [`Policy`] then chooses among the [`Prices`].
//! * [`admission`]: the queue of a target's own node.
//!
//! The crate never sees tokens, text, slots, addresses or dialects; it never reads a clock and
//! draws nothing at random: time and seeds are handed in. The index is a hint: a wrong entry costs
//! time, never a wrong token.

pub mod admission;
mod answers;
mod bounce;
mod bucket;
mod buckets;
mod buggify;
mod conversations;
mod cost;
mod curve;
mod explain;
pub mod external;
mod fallbacks;
mod flights;
pub mod index;
pub mod listing;
mod loads;
mod machine;
mod members;
mod mix;
mod origin;
mod own;
mod params;
mod policy;
mod price;
mod runs;
mod sketches;
mod snapshot;

#[cfg(test)]
mod testing;

pub use answers::Answering;
pub use bounce::{lacks_a_slot, should_bounce};
pub use bucket::BucketPrice;
pub use cost::Terms;
pub use explain::{Candidate, Explanation};
pub use fallbacks::place_with_fallbacks;
pub use flights::InFlight;
pub use index::{IndexReader, IndexStats, Lane, Run};
pub use loads::{Loads, Node, Path};
pub use machine::{Config, In, Out, Router, Stats};
pub use params::Params;
pub use policy::{Policy, UnknownPolicy};
pub use price::{Placement, Prices, Query, price};
