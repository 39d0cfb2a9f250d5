//! Small, durable tables that every node holds. They have purges, members, join tokens, API keys and
//! tenants.
//!
//! A change is an entry that its author signs and numbers. Peers tell each other how many entries of each author
//! they have, and send what the other lacks. A node counts an entry only when it is durable and applied, so those
//! numbers are also receipts. No clock decides anything, and nodes that agree send nothing.

mod access;
mod commands;
mod keyring;
mod machine;
mod messages;
mod peer;
mod pulls;
mod purge_log;
mod replica;
#[cfg(test)]
mod tests;
mod view;

pub use access::Access;
pub use commands::{Command, Refusal, check_leave};
pub use keyring::Keyring;
pub use machine::{Config, Tables};
pub use messages::{Batch, In, Member, Out};
pub use purge_log::PurgeLog;
pub use view::AccessView;
