//! The threads that move and verify block bytes, so that requests and heartbeats do not wait behind them.

use futures::future::BoxFuture;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::Poll;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::AbortHandle;

/// Enough to hash what two cards of 400 Gb/s bring.
const THREADS_MAX: usize = 32;

/// This process's threads for blocks, one for each core.
pub fn workers() -> io::Result<Handle> {
    static RUNTIME: OnceLock<io::Result<Runtime>> = OnceLock::new();
    let runtime = RUNTIME.get_or_init(|| {
        let threads = std::thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
        Builder::new_multi_thread()
            .worker_threads(threads)
            .thread_name("blocks")
            .enable_all()
            .build()
    });
    runtime
        .as_ref()
        .map(|it| it.handle().clone())
        .map_err(|error| io::Error::other(error.to_string()))
}

struct Shared<T> {
    /// Keeps the task from taking the lock again, which is not fair.
    cancelled: AtomicBool,
    work: Mutex<Option<BoxFuture<'static, T>>>,
}

struct Cancel<T>(Arc<Shared<T>>, AbortHandle);

impl<T> Drop for Cancel<T> {
    fn drop(&mut self) {
        self.0.cancelled.store(true, Ordering::Relaxed);
        self.0.work.lock().unwrap_or_else(PoisonError::into_inner).take();
        self.1.abort();
    }
}

/// Runs `work` on the workers; `None` if it panics. Unlike a spawned task, `work` has been dropped by the time
/// that this future has, so it can write to no slot afterwards. Dropping waits for a poll that is under way.
pub(crate) async fn run<T: Send + 'static>(
    workers: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let shared = Arc::new(Shared {
        cancelled: AtomicBool::new(false),
        work: Mutex::new(Some(Box::pin(work))),
    });
    let polled = Arc::clone(&shared);
    let task = workers.spawn(std::future::poll_fn(move |context| {
        if polled.cancelled.load(Ordering::Relaxed) {
            return Poll::Ready(None);
        }
        let mut work = polled.work.lock().unwrap_or_else(PoisonError::into_inner);
        work.as_mut().map_or(Poll::Ready(None), |work| work.as_mut().poll(context).map(Some))
    }));
    let _cancel = Cancel(shared, task.abort_handle());
    task.await.ok().flatten()
}
