//! Watches a guest: its process, its health route, and whether its answers move.

use super::process::Process;
use super::server::cause;
use super::{Shared, lock};
use crate::api::Health;
use protocol::event::EngineLoad;
use protocol::op::EngineEvent;
use protocol::prompt::Refusal;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Between two health checks of the server.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A server that fails so many requests in a row is given up, whatever its health check says.
const FAILURES_MAX: u32 = 3;
/// Between two reports of load.
const REPORT_EVERY: Duration = Duration::from_millis(100);
/// Prefills may take so many times their estimate, or run at this rate if none is measured.
const PREFILL_MARGIN: f32 = 10.0;
const TOKENS_S_MIN: f32 = 10.0;
/// Longest wait for prefills.
const PREFILL_MAX_S: f32 = 1800.0;

impl Shared {
    /// Returns when the engine is to be given up, and says why.
    pub(super) async fn watch(&self, process: Option<&Process>, stall: Duration) -> String {
        let exit = async {
            match process {
                Some(process) => process.exited().await.message,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            why = exit => why,
            why = self.report(stall) => why,
            why = self.keep_checking(stall) => why,
        }
    }

    /// A death is final: the engine's cache is gone when it comes back.
    pub(super) fn die(&self, reason: String) {
        lock(&self.state).health = Health::Died { reason: reason.clone() };
        self.outbox.tell(EngineEvent::Died(reason));
    }

    /// Tells of the load whenever it changes, until the engine dies or hangs.
    async fn report(&self, stall: Duration) -> String {
        let (mut last, mut silent) = (None, Duration::ZERO);
        loop {
            let load = {
                let state = lock(&self.state);
                if let Health::Died { reason } = &state.health {
                    return reason.clone();
                }
                let (prefill_rate, decode_ms) =
                    (state.meter.prefill_rate(), state.meter.decode_ms());
                EngineLoad { prefill_rate, decode_ms, ..state.load }
            };
            if last.replace(load) != Some(load) {
                self.outbox.tell(EngineEvent::Load(load));
            }
            // Counted in steps, so that a pause of the whole machine is no hang.
            if self.progress.swap(false, Ordering::Relaxed) {
                silent = Duration::ZERO;
            } else if load.running > 0 {
                silent += REPORT_EVERY;
            }
            let rate = Some(load.prefill_rate / PREFILL_MARGIN).filter(|rate| *rate > 0.0);
            let prefills = load.prefill_tokens as f32 / rate.unwrap_or(TOKENS_S_MIN);
            if load.running > 0
                && silent > stall + Duration::from_secs_f32(prefills.min(PREFILL_MAX_S))
            {
                return format!(
                    "it has requests but sent no token for {} s; if it is only slow, raise \
                     engine.server.stall_s",
                    silent.as_secs()
                );
            }
            lock(&self.cache).look(Instant::now());
            sleep(REPORT_EVERY).await;
        }
    }

    async fn keep_checking(&self, stall: Duration) -> String {
        loop {
            sleep(CHECK_EVERY).await;
            self.check().await;
            if lock(&self.state).failures >= FAILURES_MAX && self.is_probed() {
                // The requests may have been at fault, and a restart takes minutes.
                match self.server.probe(stall).await {
                    Ok(()) => lock(&self.state).failures = 0,
                    Err(error) => {
                        return format!("it failed several requests in a row: {}", error.message);
                    }
                }
            }
        }
    }

    fn is_probed(&self) -> bool {
        self.server.dialect.probe(&self.server.model).is_some()
    }

    /// Counts a request that the server failed. One that still runs others is not given up.
    pub(super) fn failed(&self, refusal: &Refusal) {
        tracing::warn!(%refusal, "the engine's server failed a request");
        let mut state = lock(&self.state);
        state.failures += 1;
        let probed = self.is_probed();
        if state.failures >= FAILURES_MAX && state.load.running <= 1 && !probed {
            let reason =
                format!("its server failed {} requests in a row: {refusal}", state.failures);
            state.health = Health::Died { reason };
        }
    }

    /// Asks the server how it is.
    pub(super) async fn check(&self) -> Health {
        let health = match self.server.endpoint.get(self.server.dialect.health()).send().await {
            Ok(response) if !response.status().is_server_error() => Health::Healthy,
            Ok(response) => {
                Health::Sick { reason: format!("its server answers {}", response.status()) }
            }
            Err(error) if error.is_connect() && !error.is_timeout() => {
                Health::Died { reason: format!("its server cannot be reached: {}", cause(&error)) }
            }
            // A child that is slow to answer is still there. If it hangs, its requests show that.
            Err(_) if self.server.pid.is_some() => Health::Healthy,
            Err(error) => {
                Health::Sick { reason: format!("its server does not answer: {}", cause(&error)) }
            }
        };
        let mut state = lock(&self.state);
        if !matches!(state.health, Health::Died { .. }) {
            state.health = health;
        }
        state.health.clone()
    }
}
