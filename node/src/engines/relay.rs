//! Watches a running engine: passes its events on to the block manager, and notices when it dies or hangs.

use engine::Health;
use protocol::event::EngineLoad;
use protocol::id::EngineId;
use protocol::op::{EngineEvent, LeaseId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// Between two health checks.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// An engine is given up when it fails so many in a row. After a stall of the whole machine it fails
/// the first.
const CHECKS: u32 = 4;

/// Returns when an engine is to be given up, and says why.
pub(super) async fn sickness(health: impl Fn() -> Health) -> String {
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
pub(super) struct Relay<'a, L, S> {
    pub(super) engine: EngineId,
    /// Places in the block manager's mailbox.
    pub(super) mail: &'a Arc<Semaphore>,
    pub(super) load: L,
    pub(super) store: S,
}

impl<L: Fn(EngineLoad), S: Fn(kvstore::In, Option<OwnedSemaphorePermit>)> Relay<'_, L, S> {
    /// Runs until the engine dies, and says why. The block manager then ends all its leases.
    pub(super) async fn run(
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
