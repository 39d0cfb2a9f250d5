//! RDMA through libibverbs, which is loaded at run time: reliable SENDs from slots into posted slots.
//!
//! Memory is registered for local access only, so no peer has a key to it. A [`Queue`] owns each slot for as
//! long as the card may touch it.

mod card;
mod queue;
mod registration;
mod verbs;

pub use card::{Address, Card, Port, ports};
pub use queue::{Peer, Queue};
pub use registration::Registration;
