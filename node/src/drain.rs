//! What the parts of a node share about its drain. [`wiring::drain`] decides, in the frontend actor.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use tokio_util::sync::CancellationToken;
use wiring::drain::Work;

/// Whether the node drains, and the work that it must finish before it stops.
#[derive(Default)]
pub(crate) struct DrainState {
    on: AtomicBool,
    /// Open requests that entered here before the drain, and during it; then bytes that peers are reading.
    open: [AtomicU64; 3],
    /// Cancelled when the HTTP listener is to close.
    pub(crate) close_listener: CancellationToken,
    /// Cancelled when idle connections are to close.
    pub(crate) close_idle: CancellationToken,
}

/// Counts as open work until it is dropped.
pub(crate) struct Open {
    drain: Arc<DrainState>,
    counter: usize,
    amount: u64,
}

impl Drop for Open {
    fn drop(&mut self) {
        self.drain.open[self.counter].fetch_sub(self.amount, Relaxed);
    }
}

impl DrainState {
    pub(crate) fn is_on(&self) -> bool {
        self.on.load(Relaxed)
    }

    /// True if this changes it.
    pub(crate) fn set(&self, on: bool) -> bool {
        self.on.swap(on, Relaxed) != on
    }

    fn count(self: &Arc<Self>, counter: usize, amount: u64) -> Open {
        self.open[counter].fetch_add(amount, Relaxed);
        Open { drain: self.clone(), counter, amount }
    }

    /// Counts a request that enters here.
    pub(crate) fn request(self: &Arc<Self>) -> Open {
        self.count(self.is_on().into(), 1)
    }

    /// Counts bytes that a peer reads.
    pub(crate) fn lend(self: &Arc<Self>, bytes: u64) -> Open {
        self.count(2, bytes)
    }

    /// The open work, beside so many `attempts` on this node's engines.
    pub(crate) fn work(&self, attempts: u64) -> Work {
        let [earlier, later, owed_bytes] = self.open.each_ref().map(|count| count.load(Relaxed));
        Work { attempts, earlier, later, owed_bytes }
    }
}
