//! What a node measures of its requests and fetches: metrics, the last hour, the log and traces.
//!
//! A request is counted on its own task, because a reader of a queue may lose some.

pub(crate) mod fetches;
pub(crate) mod history;
pub(crate) mod series;
mod spans;
pub(crate) mod traces;

use crate::clock::Clock;
use frontend::{Ended, Record, SharedRecord};
use parking_lot::Mutex;
use protocol::time::Time;
use std::time::Duration;

pub(crate) struct Monitor {
    pub(crate) series: Mutex<series::Table>,
    pub(crate) history: Mutex<history::History>,
    pub(crate) fetches: fetches::Fetches,
    pub(crate) traces: traces::Exporter,
    clock: Clock,
}

impl Monitor {
    pub(crate) fn new(traces: traces::Exporter, clock: Clock) -> Self {
        let (series, history, fetches) = Default::default();
        Self { series, history, fetches, traces, clock }
    }

    pub(crate) fn now(&self) -> Time {
        self.clock.now()
    }

    /// Takes a request that has ended.
    pub(crate) fn count(&self, shared: &SharedRecord) {
        shared.with(|record| {
            self.series.lock().add(record);
            self.history.lock().add(self.now(), record);
            self.traces.offer(record, shared);
            log(record);
        });
    }
}

fn log(record: &Record) {
    let ms = |time: Duration| time.as_millis() as u64;
    tracing::info!(
        target: "request",
        id = record.id.map(tracing::field::display),
        client_id = record.client_id.as_deref(),
        traceparent = record.parent.map(tracing::field::display),
        route = record.route,
        model = Some(&*record.model).filter(|it| !it.is_empty()),
        tenant = record.tenant.as_ref().map(|it| &*it.0),
        session = record.session.as_ref().map(|it| it.as_str()),
        status = record.status,
        outcome = record.ended.map(Ended::name),
        cause = record.cause,
        node = record.serving().map(|it| tracing::field::display(it.node.short())),
        prompt = record.prompt.total(),
        cached = record.prompt.cached(),
        output = record.output,
        ttft_ms = record.ttft.map(ms),
        duration_ms = record.duration.map(ms),
    );
}
