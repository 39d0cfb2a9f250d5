//! A planned stop: take no new work, let streams move or finish, say goodbye.
//!
//! Entry nodes move their streams by themselves when gossip says that this node drains, and only if
//! they have another place. What stays runs on here.

use crate::node::Node;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use wiring::Input;

/// Between two looks at what is left.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// A node stops when it has had nothing to do for so long. In that time moved streams ask for its
/// blocks, and requests arrive that were on their way.
const QUIET: Duration = Duration::from_millis(500);
/// Longest wait for other owners to take the replicated records.
const HAND_OVER_WITHIN: Duration = Duration::from_secs(3);
/// In this time the goodbye leaves.
const GOODBYE: Duration = Duration::from_millis(300);

/// Whether a node drains, and the requests that it has to see to their end.
#[derive(Clone, Default)]
pub(crate) struct Drain(Arc<State>);

#[derive(Default)]
struct State {
    on: AtomicBool,
    leaving: AtomicBool,
    for_good: AtomicBool,
    /// Open requests that entered here before the drain, and during it.
    open: [AtomicU64; 2],
    /// No more HTTP connections are taken.
    closed: CancellationToken,
    /// Half of the wait for requests is over.
    half_time: CancellationToken,
    /// The wait for requests is cut short.
    hurry: CancellationToken,
}

/// Counts a request as open until it is dropped.
pub(crate) struct Open(Drain, usize);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.0.open[self.1].fetch_sub(1, Ordering::Relaxed);
    }
}

impl Drain {
    pub(crate) fn is_on(&self) -> bool {
        self.0.on.load(Ordering::Relaxed)
    }

    /// Counts a request that enters here.
    pub(crate) fn request(&self) -> Open {
        let during = usize::from(self.is_on());
        self.0.open[during].fetch_add(1, Ordering::Relaxed);
        Open(self.clone(), during)
    }

    /// Open requests that entered here before the drain.
    pub(crate) fn earlier(&self) -> u64 {
        self.0.open[0].load(Ordering::Relaxed)
    }

    /// Returns when the HTTP listener is to close.
    pub(crate) async fn closed(&self) {
        self.0.closed.cancelled().await;
    }

    /// Returns when idle connections are to close: a request that came later might not end in time.
    pub(crate) async fn half_time(&self) {
        self.0.half_time.cancelled().await;
    }

    /// A node that leaves waits for no more requests.
    pub(crate) fn hurry(&self) {
        self.0.hurry.cancel();
    }
}

impl Node {
    /// Attempts that run on this node's engines or wait for them.
    pub(crate) fn attempts(&self) -> u64 {
        self.engines.lives().map(|life| life.queue.stats()).map(|s| s.running + s.waiting).sum()
    }

    /// Begins or cancels a drain. False if the node is leaving, which cannot be cancelled.
    pub(crate) async fn set_draining(&self, on: bool) -> bool {
        let state = &self.drain.0;
        if !on && state.leaving.load(Ordering::Relaxed) {
            return false;
        }
        if state.on.swap(on, Ordering::Relaxed) != on {
            tracing::info!("{}", if on { "draining" } else { "the drain is cancelled" });
            self.report().await;
        }
        true
    }

    /// Drains, hands over its replicated records, says goodbye and stops. The others keep looking for
    /// it unless it leaves `for_good`.
    pub(crate) fn begin_leave(self: &Arc<Self>, for_good: bool) {
        self.drain.0.for_good.fetch_or(for_good, Ordering::Relaxed);
        if self.drain.0.leaving.swap(true, Ordering::Relaxed) {
            return;
        }
        let node = self.clone();
        self.tasks.spawn(async move {
            node.stop.run_until_cancelled(node.leave()).await;
            node.stop.cancel();
        });
    }

    async fn leave(&self) {
        let state = &self.drain.0;
        self.set_draining(true).await;
        let within = Duration::from_secs(self.config.node.drain_s.into());
        state.hurry.run_until_cancelled(timeout(within, self.finish_work(within))).await;
        state.closed.cancel();
        if let left @ 1.. = self.attempts().max(self.drain.earlier()) {
            tracing::warn!(
                "stopping with {left} unfinished requests; next time run `dynamo-node drain` \
                 first, or raise node.drain_s"
            );
        }
        self.board.send(Input::State(state::In::Leave));
        if timeout(HAND_OVER_WITHIN, self.board.handed_over()).await.is_err() {
            tracing::warn!("not all replicated records were handed over in time");
        }
        if state.for_good.load(Ordering::Relaxed) {
            self.board.send(Input::Gossip(gossip::In::Withdraw));
        }
        self.board.send(Input::Gossip(gossip::In::Leave));
        sleep(GOODBYE).await;
    }

    async fn finish_work(&self, within: Duration) {
        // Load balancers get some time to see `/health` fail. Meanwhile new requests are forwarded,
        // and they too must end in time.
        let began = Instant::now();
        while self.attempts() > 0 || self.drain.earlier() > 0 && began.elapsed() < within / 4 {
            sleep(LOOK_EVERY).await;
        }
        // A proxy tries another node when its connection is refused, but not after an error response.
        self.drain.0.closed.cancel();
        let mut busy = Instant::now();
        while busy.elapsed() < QUIET {
            sleep(LOOK_EVERY).await;
            if began.elapsed() >= within / 2 {
                self.drain.0.half_time.cancel();
            }
            let [earlier, later] = &self.drain.0.open;
            let counts = [earlier, later, &*self.owed].map(|count| count.load(Ordering::Relaxed));
            if self.attempts() > 0 || counts != [0; 3] {
                busy = Instant::now();
            }
        }
    }
}
