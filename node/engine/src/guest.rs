//! An OpenAI-compatible server as an engine: text in, text out. It owns its KV cache.

mod job;
mod reply;
mod request;
mod server;
#[cfg(test)]
mod tests;

pub use server::{Endpoint, Server, ServerError};

use crate::api::{Engine, EngineError, Health, Job};
use crate::meter::Meter;
use model::{Matcher, ModelText, Processor};
use protocol::block::{CacheRule, StorageNamespace};
use protocol::event::{EngineLoad, INDEX_GRANULE};
use protocol::hash::Token;
use protocol::id::EngineId;
use protocol::op::{EngineEvent, EngineOp, EngineSpec, Kv};
use protocol::prompt::Refusal;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc::Sender;
use tokio::task::AbortHandle;

/// Between two health checks of the server.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A server that fails so many requests in a row is given up, whatever its health check says.
const FAILURES_MAX: u32 = 3;
/// Between two reports of load.
const REPORT_EVERY: Duration = Duration::from_millis(100);

/// What a guest is told beside its server and its model.
#[derive(Clone, Debug)]
pub struct GuestConfig {
    /// Its number on this node.
    pub engine: EngineId,
    /// The served name.
    pub name: String,
    /// Tokens that the server's KV cache holds.
    pub kv_tokens: u32,
    /// Requests that the server runs at once.
    pub max_batch: u32,
}

/// See the module's text.
pub struct Guest {
    shared: Arc<Shared>,
    runtime: Handle,
    watch: AbortHandle,
}

struct Shared {
    spec: EngineSpec,
    server: Server,
    processor: Arc<Processor>,
    matcher: Matcher,
    /// What the server puts before every prompt by itself.
    begins: Vec<Token>,
    state: Mutex<State>,
}

struct State {
    health: Health,
    load: EngineLoad,
    meter: Meter,
    /// Requests that failed since one last finished.
    failures: u32,
}

impl Guest {
    /// Call it within a tokio runtime.
    ///
    /// # Errors
    /// The model's tokenizer cannot turn the server's text back into tokens.
    pub fn start(
        server: Server,
        model: &ModelText,
        config: &GuestConfig,
        events: Sender<EngineEvent>,
    ) -> Result<Arc<Self>, EngineError> {
        let matcher = Matcher::new(model.tokenizer()).ok_or_else(|| EngineError::Setting {
            setting: "model",
            problem: "its tokenizer is neither byte-level nor has byte fallback".into(),
        })?;
        let spec = EngineSpec {
            engine: config.engine,
            kind: "openai".into(),
            model: config.name.clone(),
            routing: model.routing(),
            storage: StorageNamespace {
                block_tokens: INDEX_GRANULE,
                kv_dtype: String::new(),
                layout: "guest".into(),
                block_bytes: 0,
                parts: Vec::new(),
                groups: vec![CacheRule::Full],
            },
            slots: config.kv_tokens.max(server.context).div_ceil(INDEX_GRANULE),
            context: server.context,
        };
        let (seats, total_blocks) = (config.max_batch, spec.slots);
        let load = EngineLoad { seats, total_blocks, ..EngineLoad::default() };
        let state = Mutex::new(State {
            health: Health::Healthy,
            load,
            meter: Meter::default(),
            failures: 0,
        });
        let (processor, begins) = (model.processor().clone(), model.tokenizer().encode("", true));
        let shared = Arc::new(Shared { spec, server, processor, matcher, begins, state });
        let (runtime, watched) = (Handle::current(), shared.clone());
        let watch = runtime.spawn(async move {
            tokio::select! {
                () = watched.report(&events) => {}
                () = watched.keep_checking() => {}
            }
        });
        Ok(Arc::new(Self { shared, runtime, watch: watch.abort_handle() }))
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.watch.abort();
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tells of the load whenever it changes, and of the server's death.
    async fn report(&self, events: &Sender<EngineEvent>) {
        let mut last = None;
        loop {
            let event = match &*self.state() {
                State { health: Health::Died { reason }, .. } => EngineEvent::Died(reason.clone()),
                State { load, meter, .. } => EngineEvent::Load(EngineLoad {
                    prefill_rate: meter.prefill_rate(),
                    decode_ms: meter.decode_ms(),
                    ..*load
                }),
            };
            if last.as_ref() != Some(&event) && events.send(event.clone()).await.is_err() {
                return;
            }
            last = Some(event);
            tokio::time::sleep(REPORT_EVERY).await;
        }
    }

    async fn keep_checking(&self) {
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            self.check().await;
        }
    }

    /// Counts a request that the server failed. One that still runs others is not given up.
    fn failed(&self, refusal: &Refusal) {
        tracing::warn!(%refusal, "the engine's server failed a request");
        let mut state = self.state();
        state.failures += 1;
        if state.failures >= FAILURES_MAX && state.load.running <= 1 {
            let reason =
                format!("its server failed {} requests in a row: {refusal}", state.failures);
            state.health = Health::Died { reason };
        }
    }

    /// Asks the server how it is. A death is final: its cache is gone when it comes back.
    async fn check(&self) -> Health {
        let health = self.server.health().await;
        let mut state = self.state();
        if !matches!(state.health, Health::Died { .. }) {
            state.health = health;
        }
        state.health.clone()
    }
}

impl Engine for Guest {
    fn spec(&self) -> &EngineSpec {
        &self.shared.spec
    }

    fn submit(&self, job: Job) -> Result<(), Refusal> {
        let Kv::Own { salt, cached } = job.kv else {
            return Err(Refusal::Failed("the job has a lease".into()));
        };
        if let Health::Died { .. } = self.health() {
            return Err(Refusal::Gone);
        }
        let body = request::body(&self.shared.server, &job, salt)?;
        self.runtime.spawn(job::run(self.shared.clone(), job, body, cached));
        Ok(())
    }

    /// The block manager has no operations for blocks that it only knows by name.
    fn perform(&self, _: EngineOp) {}

    fn health(&self) -> Health {
        self.shared.state().health.clone()
    }
}
