//! Sharing one piece of work among a few threads.

#[cfg(test)]
mod tests;

use rayon::prelude::*;
use rayon::{ThreadPool, ThreadPoolBuilder};
use std::ops::Range;

/// Below so many multiplications, about 15 microseconds, work is not worth handing over.
const WORTH_THREADS: usize = 128 << 10;

/// The threads that share one step of the engine; without a pool, only the caller's.
pub(crate) struct Threads(Option<ThreadPool>);

impl Threads {
    pub(crate) fn new(threads: usize) -> Self {
        let pool = || {
            ThreadPoolBuilder::new()
                .num_threads(threads)
                .thread_name(|n| format!("compute-{n}"))
                .build()
        };
        let warn = |error: &_| tracing::warn!(%error, "the engine computes on one thread only");
        Self((threads > 1).then(pool).and_then(|pool| pool.inspect_err(warn).ok()))
    }

    /// Runs `work` on one of the threads, from where its splits reach the others without a sleep.
    pub(crate) fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        match &self.0 {
            Some(pool) => pool.install(work),
            None => work(),
        }
    }

    /// How many threads [`Self::split`] would use.
    pub(crate) fn count(&self, items: usize, work: usize) -> usize {
        let threads = self.0.as_ref().map_or(1, ThreadPool::current_num_threads);
        threads.min(items).min(work / WORTH_THREADS + 1).max(1)
    }

    /// Splits `0..items` into one range per thread and runs `part` on each; results come in order
    /// of the ranges. `work` is the number of multiplications of the whole: small work stays on
    /// this thread, as one range.
    pub(crate) fn split<T: Send>(
        &self,
        items: usize,
        work: usize,
        part: impl Fn(Range<usize>) -> T + Sync,
    ) -> Vec<T> {
        let threads = self.count(items, work);
        let border = |thread: usize| items * thread / threads;
        if threads == 1 {
            return vec![part(0..items)];
        }
        let (part, each) = (&part, (0..threads).into_par_iter());
        self.enter(|| each.map(|thread| part(border(thread)..border(thread + 1))).collect())
    }
}
