//! The command line: arguments, and the commands that ask a running node.

pub(crate) mod args;
pub(crate) mod audit;
pub(crate) mod blocks;
pub(crate) mod client;
pub(crate) mod doctor;
pub(crate) mod keys;
pub(crate) mod manual;
pub(crate) mod members;
#[cfg(test)]
mod reference;
pub(crate) mod reload;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod usage;
pub(crate) mod verbs;
