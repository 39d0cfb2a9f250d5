//! The routes for operators: `/admin/v1` and `/metrics`.

pub(crate) mod blocks;
mod doctor;
pub(crate) mod explain;
pub(crate) mod guard;
mod keys;
mod members;
pub(crate) mod metrics;
pub(crate) mod routes;
pub(crate) mod status;
pub(crate) mod types;
pub(crate) mod usage;
