//! Keeps engines in service: passes their events on to the block manager, and starts one again when it dies or
//! hangs.

use crate::actors::block_manager::BlockManagerRef;
use crate::clock::Clock;
use crate::cluster::heartbeat::Reporter;
use crate::engines::loaded::{Started, Starter};
use crate::engines::queue::Queue;
use crate::engines::table::{EngineInstance, Engines};
use crate::events::{Event, Events};
use crate::jobs::Jobs;
use engine::Health;
use protocol::event::EngineLoad;
use protocol::id::EngineId;
use protocol::op::{EngineEvent, LeaseId};
use protocol::time::Span;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use wiring::Backoff;

/// Between two health checks.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// An engine is given up when it fails so many in a row. After a stall of the whole machine it fails
/// the first.
const CHECKS: u32 = 4;

#[derive(Clone)]
pub(crate) struct Manager {
    pub(crate) engines: Arc<Engines>,
    pub(crate) block_manager: BlockManagerRef,
    /// Places for the engines' events in the block manager's mailbox.
    pub(crate) mail: Arc<Semaphore>,
    pub(crate) reporter: Arc<Reporter>,
    pub(crate) events: Events,
    pub(crate) jobs: Jobs,
    pub(crate) clock: Clock,
}

impl Manager {
    /// Puts an engine into service at once, and keeps it there.
    pub(crate) fn add(&self, started: Started, starter: Starter) {
        let (id, manager) = (started.engine.spec().engine, self.clone());
        let mut death = Box::pin(self.serve(started));
        self.jobs.run(&format!("engine-{}", id.0), async move {
            let Self { engines, block_manager, reporter, events, clock, .. } = &manager;
            let mut backoff = Backoff::default();
            loop {
                let began = clock.now();
                let why = death.await;
                events.publish(Event::EngineDied { engine: id.0, reason: why.clone() });
                engines.down(id, why.clone());
                block_manager.send(kvstore::In::Engine(id, EngineEvent::Died(why)));
                // Waits for the block manager, so no operation for the old engine reaches the new one.
                reporter.report().await;
                let started = manager
                    .start_again(id, &starter, backoff.after(clock.now().since(began)))
                    .await;
                block_manager.send(kvstore::In::EngineUp(id));
                death = Box::pin(manager.serve(started));
                reporter.report().await;
                tracing::info!(engine = id.0, "the engine is up again");
            }
        });
    }

    /// Tries until it starts, the first time after `wait`.
    async fn start_again(&self, id: EngineId, starter: &Starter, mut wait: Span) -> Started {
        let mut last = String::new();
        loop {
            tokio::time::sleep(Duration::from_nanos(wait.0)).await;
            let (starter, tried) = (starter.clone(), self.clock.now());
            let why = match tokio::task::spawn_blocking(move || starter()).await {
                Ok(Ok(started)) => return started,
                Ok(Err(error)) => format!("{}; {}", error.message(), error.help()),
                Err(panic) => panic.to_string(),
            };
            wait = Backoff::after_failed_start(self.clock.now().since(tried));
            if why != last {
                tracing::warn!(engine = id.0, reason = why, "the engine is still down");
                last.clone_from(&why);
            }
            self.engines.down(id, why);
        }
    }

    /// Registers an instance at once. The future says why it ended.
    fn serve(&self, started: Started) -> impl Future<Output = String> + use<> {
        let Started { engine, events, admission } = started;
        let ((release, releases), queue) =
            (mpsc::unbounded_channel(), Queue::new(admission, self.clock));
        let instance = Arc::new(EngineInstance::new(engine, queue, release, self.jobs.stop()));
        self.engines.up(instance.clone());
        let (mail, block_manager) = (self.mail.clone(), self.block_manager.clone());
        async move {
            let relay = Relay {
                engine: instance.engine.spec().engine,
                mail: &mail,
                load: |load| instance.note_load(load),
                store: |input, permit| block_manager.send_with(input, permit),
            };
            tokio::select! {
                why = relay.run(events, releases) => why,
                why = sickness(|| instance.engine.health()) => why,
            }
        }
    }
}

/// Returns when an engine is to be given up, and says why.
async fn sickness(health: impl Fn() -> Health) -> String {
    let mut failed = 0;
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        match health() {
            Health::Healthy => failed = 0,
            Health::Sick { .. } if failed + 1 < CHECKS => failed += 1,
            Health::Sick { reason } | Health::Died { reason } => return reason,
        }
    }
}

/// Where an engine's events go.
struct Relay<'a, L, S> {
    engine: EngineId,
    /// Places in the block manager's mailbox.
    mail: &'a Arc<Semaphore>,
    load: L,
    store: S,
}

impl<L: Fn(EngineLoad), S: Fn(kvstore::In, Option<OwnedSemaphorePermit>)> Relay<'_, L, S> {
    /// Runs until the engine dies, and says why. The block manager then ends all its leases.
    async fn run(
        &self,
        mut events: mpsc::Receiver<EngineEvent>,
        mut releases: mpsc::UnboundedReceiver<LeaseId>,
    ) -> String {
        loop {
            let (lease, mut next) = tokio::select! {
                event = events.recv() => {
                    (None, event.or_else(|| Some(EngineEvent::Died("it stopped".into()))))
                }
                // What the engine told before it gave the lease up is in the channel already.
                Some(lease) = releases.recv() => (Some(lease), events.try_recv().ok()),
            };
            while let Some(event) = next {
                match event {
                    EngineEvent::Died(why) => return why,
                    EngineEvent::Load(load) => (self.load)(load),
                    _ => {}
                }
                // Each event holds a place until it is handled, so that the mailbox stays bounded.
                let permit = self.mail.clone().acquire_owned().await.ok();
                (self.store)(kvstore::In::Engine(self.engine, event), permit);
                next = lease.and_then(|_| events.try_recv().ok());
            }
            if let Some(lease) = lease {
                (self.store)(kvstore::In::Released(lease), None);
            }
        }
    }
}

#[cfg(test)]
mod tests;
