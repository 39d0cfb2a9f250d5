//! Drives the [`Scheduler`] of the engines that run on demand. Each engine's job follows its orders.

use crate::clock::Clock;
use parking_lot::Mutex;
use protocol::id::EngineId;
use protocol::plan::StandbyState;
use protocol::time::Span;
use std::collections::BTreeMap;
use tokio::sync::watch;
use wiring::standby::{In, Out, Scheduler};

pub(crate) struct OnDemand {
    scheduler: Mutex<Scheduler>,
    /// The last order for each engine; none while it is stopped.
    orders: watch::Sender<BTreeMap<EngineId, Out>>,
    clock: Clock,
}

impl OnDemand {
    pub(crate) fn new(clock: Clock) -> Self {
        Self { scheduler: Mutex::default(), orders: watch::Sender::default(), clock }
    }

    /// Has no effect for an engine that always runs.
    pub(crate) fn tell(&self, engine: EngineId, input: In) {
        let (mut scheduler, mut out) = (self.scheduler.lock(), Vec::new());
        let has_stopped = matches!(input, In::Stopped | In::Remove);
        scheduler.handle(self.clock.now(), engine, input, &mut out);
        self.orders.send_if_modified(|orders| {
            orders.retain(|id, _| !has_stopped || *id != engine);
            orders.extend(out.iter().copied());
            !out.is_empty()
        });
    }

    /// Waits for this order.
    pub(crate) async fn told(&self, engine: EngineId, order: Out) {
        let _ =
            self.orders.subscribe().wait_for(|orders| orders.get(&engine) == Some(&order)).await;
    }

    pub(crate) fn state(&self, engine: EngineId) -> Option<(StandbyState, Span)> {
        self.scheduler.lock().state(engine, self.clock.now())
    }
}
