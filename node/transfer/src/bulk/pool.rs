//! A reader's bulk connections to one holder, and what is known about making more.

use super::read::Connection;
use super::{BulkStats, KEPT};
use crate::clock;
use protocol::id::NodeId;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, watch};

/// After a failure an RDMA port is not used for so long.
pub(super) const RDMA_PAUSE: Duration = Duration::from_secs(60);

/// What fetches wait on.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct State {
    /// Idle or in use.
    pub(crate) open: usize,
    pub(crate) dialling: bool,
    /// The holder is gone, or this node stops.
    pub(crate) closed: bool,
}

#[derive(Default)]
pub(super) struct Known {
    /// With the time since when.
    idle: Vec<(Instant, Connection)>,
    pub(super) stats: Option<BulkStats>,
    /// Until when the choice of the address holds.
    pub(super) chosen_until: Option<Instant>,
    /// Failed dials in a row, and the end of the pause after them.
    pub(super) failures: u32,
    pub(super) paused_until: Option<Instant>,
    /// Our RDMA ports that have failed, with the end of their pause and the reason.
    pub(super) failed_ports: BTreeMap<usize, (Instant, String)>,
    /// Connections take the ports in turn.
    pub(super) dialled: usize,
}

pub(crate) struct Pool {
    pub(crate) node: NodeId,
    pub(crate) state: watch::Sender<State>,
    known: Mutex<Known>,
    /// A permit for each idle connection, so that fetches take turns.
    turns: Semaphore,
}

/// Counts a connection as open.
pub(super) struct Counted(watch::Sender<State>);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.send_modify(|state| state.open -= 1);
    }
}

impl Pool {
    pub(super) fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn note(&self, change: impl FnOnce(&mut BulkStats)) {
        change(self.known().stats.get_or_insert_default());
    }

    pub(crate) fn stats(&self) -> Option<BulkStats> {
        let connections = self.state.borrow().open;
        Some(BulkStats { connections, ..self.known().stats.clone()? })
    }

    pub(super) fn rdma_failed(&self, port: usize, why: String) {
        self.note(|stats| stats.why = Some(why.clone()));
        if self
            .known()
            .failed_ports
            .insert(port, (clock::now() + RDMA_PAUSE, why.clone()))
            .is_none()
        {
            tracing::warn!(peer = %self.node.short(), "blocks go without RDMA: {why}");
        }
    }

    /// Ends the pauses after failures, and the connections that were made during them.
    pub(crate) fn resume(&self) {
        let mut known = self.known();
        (known.paused_until, known.chosen_until) = (None, None);
        known.failed_ports.clear();
        known.idle.clear();
    }

    /// Waits for an idle connection.
    pub(crate) async fn take(&self) -> Connection {
        loop {
            self.turns.acquire().await.into_iter().for_each(|turn| turn.forget());
            self.prune();
            // The one used last: the others grow old and go.
            if let Some((_, connection)) = self.known().idle.pop() {
                return connection;
            }
        }
    }

    /// Adds a new connection, or takes one back whose batch has ended well.
    pub(crate) fn put(&self, mut connection: Connection) {
        if self.state.borrow().closed {
            return;
        }
        connection.counted.get_or_insert_with(|| {
            self.state.send_modify(|state| state.open += 1);
            Counted(self.state.clone())
        });
        self.known().idle.push((clock::now(), connection));
        self.turns.add_permits(1);
    }

    fn prune(&self) {
        let now = clock::now();
        self.known()
            .idle
            .retain(|(since, connection)| now < *since + KEPT && now < connection.until);
    }

    /// Closes the idle connections, because one like them has failed.
    pub(crate) fn clear(&self) {
        self.known().idle.clear();
    }

    fn close(&self) {
        self.state.send_modify(|state| state.closed = true);
        self.clear();
    }
}

/// The pools of all holders.
#[derive(Default)]
pub(crate) struct Pools(Mutex<BTreeMap<NodeId, Arc<Pool>>>);

impl Pools {
    fn all(&self) -> MutexGuard<'_, BTreeMap<NodeId, Arc<Pool>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn of(&self, node: NodeId) -> Arc<Pool> {
        let new = || Pool {
            node,
            state: Default::default(),
            known: Mutex::default(),
            turns: Semaphore::new(0),
        };
        Arc::clone(self.all().entry(node).or_insert_with(|| Arc::new(new())))
    }

    pub(crate) fn stats(&self, node: &NodeId) -> Option<BulkStats> {
        self.all().get(node)?.stats()
    }

    /// Ends the batches from `node`, and forgets what was known of it.
    pub(crate) fn disconnect(&self, node: &NodeId) {
        let pool = self.all().remove(node);
        pool.inspect(|pool| pool.close());
    }

    pub(crate) fn close(&self) {
        std::mem::take(&mut *self.all()).values().for_each(|pool| pool.close());
    }

    /// Closes the connections that nobody has used for long. Never returns.
    pub(crate) async fn sweep(&self) {
        loop {
            tokio::time::sleep(KEPT).await;
            self.all().values().for_each(|pool| pool.prune());
        }
    }
}
