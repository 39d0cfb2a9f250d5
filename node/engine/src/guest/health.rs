//! Watches a guest: its process, its health route, and whether its answers move.

use super::dialect::Takes;
use super::endpoint::{cause, text};
use super::process::Process;
use super::{Server, Shared, lock};
use crate::api::Health;
use protocol::event::EngineLoad;
use protocol::op::EngineEvent;
use protocol::prompt::Refusal;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Between two health checks of the server.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The same for a healthy one on another machine that gets messages, which may be a hosted service.
const CHECK_HOSTED_EVERY: Duration = Duration::from_secs(15);
/// Before a check whose connection was cut is repeated.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(100);
/// A server that fails so many requests in a row gets a test request, whatever its health check says.
const FAILURES_MAX: u32 = 3;
/// Between two reports of load.
const REPORT_EVERY: Duration = Duration::from_millis(100);
/// Prefills may take so many times their estimate, or run at this rate if none is measured.
const PREFILL_MARGIN: f32 = 10.0;
const TOKENS_S_MIN: f32 = 10.0;
/// Longest wait for prefills.
const PREFILL_MAX_S: f32 = 1800.0;

/// Why an engine is given up whose server now has other facts.
pub(super) const CHANGED: &str = "its server has another model or other settings now";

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
        // How long it has had work and sent nothing: since it was last idle, and in all.
        let (mut last, mut silent, mut unanswered) = (None, Duration::ZERO, Duration::ZERO);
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
                (silent, unanswered) = (Duration::ZERO, Duration::ZERO);
            } else if load.running > 0 {
                (silent, unanswered) = (silent + REPORT_EVERY, unanswered + REPORT_EVERY);
            }
            if self.was_idle.swap(false, Ordering::Relaxed) {
                silent = Duration::ZERO;
                // Clients that give up early would hide a hang for ever.
                if unanswered > stall {
                    (lock(&self.state).failures, unanswered) = (FAILURES_MAX, Duration::ZERO);
                }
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
        let is_hosted = self.server.takes == Takes::Messages && !self.server.endpoint.is_local();
        let mut checked = Instant::now();
        loop {
            sleep(CHECK_EVERY).await;
            if !is_hosted || !self.is_healthy() || checked.elapsed() >= CHECK_HOSTED_EVERY {
                self.check().await;
                checked = Instant::now();
            }
            if lock(&self.state).failures < FAILURES_MAX {
                continue;
            }
            // The requests may have been at fault, and a restart takes minutes.
            let tested = self.server.probe(stall).await.err().filter(|error| match error.status {
                400 | 422 => self.server.quirks.blames_clients || self.server.pid.is_some(),
                status => status != 429,
            });
            let mut state = lock(&self.state);
            match tested {
                None => state.failures = 0,
                Some(error) if state.answering == 0 => {
                    return format!("it failed several requests in a row: {}", error.message);
                }
                Some(_) => {}
            }
        }
    }

    pub(super) fn is_healthy(&self) -> bool {
        lock(&self.state).health == Health::Healthy
    }

    /// Counts a request that the server failed.
    pub(super) fn failed(&self, refusal: &Refusal) {
        tracing::warn!(%refusal, "the engine's server failed a request");
        lock(&self.state).failures += 1;
    }

    /// Asks the server how it is.
    pub(super) async fn check(&self) -> Health {
        let Server { endpoint, watch, model, .. } = &self.server;
        let mut answer = endpoint.get(&watch.path).send().await;
        // A server that is being killed cuts the connection, but so does one that closes an idle one.
        if answer.as_ref().is_err_and(|error| !error.is_connect() && !error.is_timeout()) {
            sleep(ASK_AGAIN_AFTER).await;
            answer = endpoint.get(&watch.path).send().await;
        }
        let health = match answer {
            Ok(response) if !response.status().is_server_error() => {
                if response.status().is_success()
                    && text(response).await.is_ok_and(|answer| watch.has_changed(&answer, model))
                {
                    Health::Died { reason: CHANGED.into() }
                } else {
                    Health::Healthy
                }
            }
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
