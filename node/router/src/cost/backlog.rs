//! What an engine has to do now: its last report, and what was placed there since.

use super::Speed;
use crate::loads::Node;
use crate::runs::Underway;
use protocol::event::{EngineReport, INDEX_GRANULE};
use protocol::time::Time;

#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Backlog {
    /// Milliseconds until the prefills are done.
    pub(crate) prefill_ms: f64,
    /// Requests that run or wait.
    pub(crate) requests: f64,
    /// Requests that the report does not contain, and their new tokens.
    pub(crate) unreported: f64,
    pub(crate) unreported_tokens: f64,
}

impl Backlog {
    pub(crate) fn new<'a>(
        (node, report): (&Node, &EngineReport),
        speed: &Speed,
        flights: impl Iterator<Item = &'a Underway>,
        now: Time,
    ) -> Self {
        let (load, ago) = (report.load, |then: Time| -now.since(then).as_ms());
        let mut backlog = Self::default();
        // When the engine is free, counted from now.
        let mut free = ago(node.heard) + f64::from(load.prefill_tokens) / speed.prefill * 1e3;
        for flight in flights.filter(|flight| flight.unreported) {
            backlog.unreported += 1.0;
            backlog.unreported_tokens += f64::from(flight.computed);
            if !flight.started {
                // The last few tokens of a cached prompt need no step of their own.
                let step = if flight.computed > INDEX_GRANULE { speed.decode_ms } else { 0.0 };
                let work = speed.prefill_ms(flight.computed, flight.cached) + step;
                free = free.max(ago(flight.placed)) + work;
            }
        }
        backlog.prefill_ms = free.max(0.0);
        backlog.requests = f64::from(load.running) + f64::from(load.waiting) + backlog.unreported;
        backlog
    }
}
