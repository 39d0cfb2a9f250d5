//! The supervisor of an engine: passes its events on to the block manager, and starts it again when
//! it dies or hangs.

use crate::engines::queue::Queue;
use crate::engines::table::EngineInstance;
use crate::node::Node;
use common::CliError;
use engine::{Engine, Health};
use protocol::event::EngineLoad;
use protocol::id::EngineId;
use protocol::op::{EngineEvent, LeaseId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use wiring::{Backoff, Input};

/// Events that an engine may be ahead of the block manager; then it waits.
pub(crate) const EVENTS_MAX: usize = 1024;
/// Between two health checks.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// An engine is given up when it fails so many in a row. After a stall of the whole machine it fails
/// the first.
const CHECKS: u32 = 4;

/// Starts an engine. Slow, and blocking.
pub(crate) type Starter = Arc<dyn Fn() -> Result<Started, CliError> + Send + Sync>;

/// An engine that has just started.
pub(crate) struct Started {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) events: mpsc::Receiver<EngineEvent>,
    /// How much it is given at once.
    pub(crate) admission: router::admission::Config,
}

/// Puts an engine into service at once. The future keeps it there, and never ends.
pub(crate) fn supervise(
    node: Arc<Node>,
    started: Started,
    starter: Starter,
) -> impl Future<Output = ()> {
    let id = started.engine.spec().engine;
    let mut death = Box::pin(serve(node.clone(), started));
    async move {
        let mut backoff = Backoff::default();
        loop {
            let began = node.clock.now();
            let why = death.await;
            tracing::error!(engine = id.0, reason = why, "the engine died; restarting it");
            node.engines.down(id, why.clone());
            node.board.send(Input::Store(kvstore::In::Engine(id, EngineEvent::Died(why))));
            // Waits for the block manager, so no operation for the old engine reaches the new one.
            node.report().await;
            let (mut wait, mut last) =
                (backoff.after(node.clock.now().since(began)), String::new());
            let started = loop {
                tokio::time::sleep(Duration::from_nanos(wait.0)).await;
                let (starter, tried) = (starter.clone(), node.clock.now());
                let why = match tokio::task::spawn_blocking(move || starter()).await {
                    Ok(Ok(started)) => break started,
                    Ok(Err(fault)) => format!("{}; {}", fault.message(), fault.help()),
                    Err(panic) => panic.to_string(),
                };
                wait = Backoff::after_failed_start(node.clock.now().since(tried));
                if why != last {
                    tracing::warn!(engine = id.0, reason = why, "the engine is still down");
                    last.clone_from(&why);
                }
                node.engines.down(id, why);
            };
            node.board.send(Input::Store(kvstore::In::EngineUp(id)));
            death = Box::pin(serve(node.clone(), started));
            node.report().await;
            tracing::info!(engine = id.0, "the engine is up again");
        }
    }
}

/// Begins a life at once. The future says why it ended.
fn serve(node: Arc<Node>, started: Started) -> impl Future<Output = String> {
    let Started { engine, events, admission } = started;
    let (release, releases) = mpsc::unbounded_channel();
    let life = Arc::new(EngineInstance::new(
        engine,
        Queue::new(admission, node.clock),
        release,
        &node.stop,
    ));
    node.engines.up(life.clone());
    async move {
        let relay = Relay {
            engine: life.engine.spec().engine,
            mail: &node.engine_mail,
            load: |load| life.note_load(load),
            store: |input, permit| node.board.tell_store(input, permit),
        };
        tokio::select! {
            why = relay.run(events, releases) => why,
            why = sickness(|| life.engine.health()) => why,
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
