//! Runs in virtual time, as many at once as there are cores.

use sim::{External, Options, Sample, Scenario, Trace};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Starts a fresh external policy for one run.
pub type Start<'a> = &'a (dyn Fn() -> Result<Arc<dyn External>, String> + Sync);

/// One simulation.
pub struct Run<'a> {
    /// Its cluster, policy and load.
    pub scenario: Scenario,
    /// Its seed.
    pub seed: u64,
    /// Its external policy.
    pub external: Option<Start<'a>>,
}

impl Run<'_> {
    fn samples(&self, trace: Option<&Trace>) -> Result<Vec<Sample>, String> {
        let external = self.external.map(|start| start()).transpose()?;
        let options =
            Options { trace, samples: true, external: external.as_ref(), ..Options::default() };
        let report =
            sim::run(&self.scenario, self.seed, &options).map_err(|error| error.to_string())?;
        // An overloaded cluster does not come to rest in time; its open requests count as failed.
        match report.violations.iter().find(|violation| violation.checker != "liveness") {
            Some(found) => Err(format!("seed {} violates an invariant: {}", self.seed, found.text)),
            None => Ok(report.samples),
        }
    }
}

/// The requests of each run, in order.
pub fn run_all(runs: &[Run<'_>], trace: Option<&Trace>) -> Result<Vec<Vec<Sample>>, String> {
    let (next, bar) = (AtomicUsize::new(0), super::progress(runs.len() as u64, "runs"));
    let work = || {
        let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        let done = numbers.map_while(|at| Some((at, runs.get(at)?.samples(trace))));
        done.inspect(|_| bar.inc(1)).collect::<Vec<_>>()
    };
    let mut done: Vec<_> = std::thread::scope(|scope| {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        threads
            .into_iter()
            .flat_map(|it| it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    });
    done.sort_by_key(|(at, _)| *at);
    done.into_iter().map(|(_, samples)| samples).collect()
}
