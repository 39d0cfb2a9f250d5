//! A node's background jobs and request tasks, and the signal that stops them.

use common::CliError;
use futures::FutureExt;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

#[cfg(test)]
mod tests;

/// Pause before a job that panicked is restarted.
const RESTART_AFTER: Duration = Duration::from_secs(1);

#[derive(Clone, Default)]
pub(crate) struct Jobs(Arc<Shared>);

#[derive(Default)]
struct Shared {
    stop: CancellationToken,
    /// The first failure, which stops the node.
    failure: Mutex<Option<CliError>>,
    /// The restarts of each running job.
    running: Mutex<BTreeMap<String, u32>>,
    jobs: TaskTracker,
    requests: TaskTracker,
}

impl Jobs {
    /// Cancelled when the node stops.
    pub(crate) fn stop(&self) -> &CancellationToken {
        &self.0.stop
    }

    /// Stops the node with an error.
    pub(crate) fn fail(&self, error: CliError) {
        self.0.failure.lock().get_or_insert(error);
        self.0.stop.cancel();
    }

    /// Stops the node because one of its parts has panicked.
    pub(crate) fn panicked(&self, part: &str) {
        let help = "this is a bug; please report it with the log, and restart the node";
        self.fail(CliError::new(format!("the {part} of this node panicked"), help));
    }

    /// Why the node stops, if it failed.
    pub(crate) fn outcome(&self) -> Result<(), CliError> {
        self.0.failure.lock().take().map_or(Ok(()), Err)
    }

    /// Runs a job that ends by itself after [`Self::stop`]. If it panics, the node stops.
    pub(crate) fn run_to_end(&self, name: &str, work: impl Future<Output = ()> + Send + 'static) {
        let (jobs, name) = (self.clone(), name.to_owned());
        self.0.running.lock().insert(name.clone(), 0);
        self.0.jobs.spawn(async move {
            if AssertUnwindSafe(work).catch_unwind().await.is_err() {
                jobs.panicked(&format!("job {name}"));
            }
            jobs.0.running.lock().remove(&name);
        });
    }

    /// Runs a job that is dropped when the node stops. If it panics, the node stops.
    pub(crate) fn run(&self, name: &str, work: impl Future<Output = ()> + Send + 'static) {
        self.run_to_end(name, self.0.stop.clone().run_until_cancelled_owned(work).map(drop));
    }

    /// Runs a job of `part` that is dropped when the node stops, and restarted if it panics.
    pub(crate) fn keep_running<
        T: Send + Sync + 'static,
        F: Future<Output = ()> + Send + 'static,
    >(
        &self,
        name: &'static str,
        part: &Arc<T>,
        work: fn(Arc<T>) -> F,
    ) {
        let (jobs, part) = (self.clone(), part.clone());
        self.run(name, async move {
            while AssertUnwindSafe(work(part.clone())).catch_unwind().await.is_err() {
                tracing::error!(job = name, "a job panicked and is restarted; please report this");
                *jobs.0.running.lock().entry(name.into()).or_default() += 1;
                tokio::time::sleep(RESTART_AFTER).await;
            }
        });
    }

    /// Runs a part of a request, or a fetch. A node that stops waits for it.
    pub(crate) fn request(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.0.requests.spawn(work);
    }

    /// The running jobs, with their restarts.
    pub(crate) fn list(&self) -> BTreeMap<String, u32> {
        self.0.running.lock().clone()
    }

    /// Waits for all jobs and requests; names those that still run after `within`.
    pub(crate) async fn finish(&self, within: Duration) -> Vec<String> {
        let Shared { jobs, requests, .. } = &*self.0;
        jobs.close();
        requests.close();
        let _ =
            tokio::time::timeout(within, futures::future::join(jobs.wait(), requests.wait())).await;
        let requests = (!requests.is_empty()).then(|| format!("{} requests", requests.len()));
        self.list().into_keys().chain(requests).collect()
    }
}
