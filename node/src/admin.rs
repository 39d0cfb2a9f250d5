//! The routes for operators: `/admin/v1` and `/metrics`.

pub(crate) mod blocks;
mod console;
mod doctor;
pub(crate) mod explain;
pub(crate) mod feed;
pub(crate) mod guard;
mod keys;
mod members;
pub(crate) mod metrics;
#[cfg(test)]
mod reference;
pub(crate) mod report;
pub(crate) mod routes;
mod snapshot;
pub(crate) mod sources;
pub(crate) mod status;
pub(crate) mod types;
pub(crate) mod usage;
