//! The path of a request. The machines of [`wiring::request`] decide; this performs their effects.

pub(crate) mod attempt;
pub(crate) mod entry;
pub(crate) mod images;
pub(crate) mod tally;
mod timeline;
pub(crate) mod view;
