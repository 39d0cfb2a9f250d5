//! Guests: engines in other processes, which own their KV cache. One shell does HTTP, the child
//! process, KV events and the connector; a [`dialect`] says what differs between engines.

mod cache;
mod connector;
mod dialect;
mod endpoint;
mod events;
mod health;
mod images;
mod job;
mod launch;
mod nixl;
mod process;
mod reply;
mod server;
#[cfg(test)]
mod tests;
mod trouble;

pub use endpoint::{Endpoint, ServerError};
pub use launch::{GuestKind, Launch, Launcher, Opened, Place, Settings};
pub use server::Server;

use crate::api::{Engine, Health, Job};
use crate::meter::Meter;
use cache::Cache;
use connector::Connector;
use dialect::Takes;
use kernels::Pool;
use model::{Conversation, Matcher, ModelText, Processor};
use protocol::block::StorageNamespace;
use protocol::event::EngineLoad;
use protocol::hash::Token;
use protocol::id::EngineId;
use protocol::op::{EngineEvent, EngineOp, EngineSpec, Kv};
use protocol::prompt::Refusal;
use serde_json::{Value, json};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::mpsc::{self, Sender};
use tokio::task::AbortHandle;

/// How long after its sockets a process that dies is seen to have ended.
const EXIT_WITHIN: Duration = Duration::from_millis(200);

/// More than any engine holds; the node takes some hundred bytes for each 64.
const KV_TOKENS_MAX: u32 = 1 << 28;

/// Above the estimated tokens of all inputs of any request for embeddings.
const INPUTS_TOKENS_MAX: u32 = 1 << 21;

/// What a guest is told beside its server and its model.
#[derive(Clone, Debug)]
pub struct GuestConfig {
    /// Its number on this node.
    pub engine: EngineId,
    /// The served name.
    pub name: String,
    /// The form of its blocks; without bytes if they stay in the engine.
    pub storage: StorageNamespace,
    /// The DRAM tier for blocks of that form.
    pub dram: Option<Arc<Pool>>,
    /// Longest prompt plus answer, in tokens.
    pub context: u32,
    /// Tokens that the server's KV cache holds.
    pub kv_tokens: u32,
    /// Requests that the server runs at once.
    pub max_batch: u32,
    /// It hangs when it has work and sends nothing for so long, plus the time for its prefills.
    pub stall: Duration,
    /// The zero of the node's clock.
    pub epoch: Instant,
}

/// See the module's text.
pub struct Guest {
    shared: Arc<Shared>,
    runtime: Handle,
    tasks: AbortHandle,
}

struct Shared {
    spec: EngineSpec,
    server: Server,
    processor: Arc<Processor>,
    /// Turns text back into tokens.
    matcher: Option<Arc<Matcher>>,
    /// What the server puts before every text prompt by itself.
    begins: Vec<Token>,
    state: Mutex<State>,
    /// Set by every piece of an answer.
    progress: AtomicBool,
    /// Set when its last job has ended.
    was_idle: AtomicBool,
    cache: Mutex<Cache>,
    connector: Option<Connector>,
    outbox: Outbox,
}

struct State {
    health: Health,
    load: EngineLoad,
    meter: Meter,
    /// Requests that failed since one last finished.
    failures: u32,
    /// Jobs that have their first token.
    answering: u32,
    /// See [`Engine::tokens_max`].
    tokens_max: Option<u64>,
    handoffs: nixl::Handoffs,
}

/// For the block manager, in order. Its length is bounded by the leases, the staging area and one
/// batch of KV events.
#[derive(Clone)]
struct Outbox(mpsc::UnboundedSender<Outgoing>);

enum Outgoing {
    Event(EngineEvent),
    /// Dropped when all before it is sent.
    Guard(Box<dyn Send>),
}

impl Outbox {
    fn tell(&self, event: EngineEvent) {
        let _ = self.0.send(Outgoing::Event(event));
    }

    fn release(&self, guard: Box<dyn Send>) {
        let _ = self.0.send(Outgoing::Guard(guard));
    }
}

async fn forward(mut outgoing: mpsc::UnboundedReceiver<Outgoing>, events: Sender<EngineEvent>) {
    while let Some(next) = outgoing.recv().await {
        match next {
            Outgoing::Event(event) => drop(events.send(event).await),
            Outgoing::Guard(guard) => drop(guard),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Unguessable, and never the same twice.
fn random() -> u128 {
    let mut bytes = [0; 16];
    // The node has drawn its keys from the same source, or it would not have started.
    let _ = getrandom::fill(&mut bytes);
    u128::from_le_bytes(bytes)
}

impl Shared {
    /// Tokens of the node's for one of the server's.
    fn scale(&self) -> u32 {
        if self.server.takes == Takes::Messages { Conversation::BYTES_PER_TOKEN } else { 1 }
    }

    /// The server's slots have turned out to share one context, and a job that was admitted under this
    /// limit found it full. If that limit allowed for it already, the estimates of tokens are too low.
    fn share_slots(&self, limit: Option<u64>) {
        let (context, state) = (u64::from(self.server.context), &mut *lock(&self.state));
        let most = context * u64::from(self.scale());
        let tokens = limit.filter(|it| *it <= most).map_or(most, |it| (it / 2).max(context));
        if state.tokens_max.is_none_or(|known| known > tokens) {
            tracing::info!(
                "the server's slots share {context} tokens, so requests now wait for room; set \
                 engine.server.kv_tokens to that to spare the first ones a second attempt"
            );
            state.tokens_max = Some(tokens);
            self.outbox.tell(EngineEvent::Load(state.load));
        }
    }
}

impl Guest {
    /// Takes a moment, until its KV events and its connector are in use.
    pub async fn start(
        opened: Opened,
        model: &ModelText,
        config: &GuestConfig,
        events: Sender<EngineEvent>,
    ) -> Arc<Self> {
        let Opened { mut server, process, listener } = opened;
        server.context = config.context;
        let (context, scale) = match server.takes {
            Takes::Messages => (
                config.context.saturating_mul(Conversation::CONTEXT_FACTOR),
                Conversation::BYTES_PER_TOKEN,
            ),
            Takes::Inputs => (INPUTS_TOKENS_MAX, 1),
            _ => (config.context, 1),
        };
        let kv_tokens = config.kv_tokens.saturating_mul(scale);
        let blocks = |tokens: u32| tokens.max(context).div_ceil(config.storage.block_tokens);
        let spec = EngineSpec {
            engine: config.engine,
            kind: server.kind.name().into(),
            model: config.name.clone(),
            routing: model.routing(),
            storage: config.storage.clone(),
            slots: blocks(kv_tokens.saturating_add(server.host_tokens).min(KV_TOKENS_MAX)),
            context,
            owns_kv: true,
        };
        let (sender, outgoing) = mpsc::unbounded_channel();
        let outbox = Outbox(sender);
        let connected = listener.and_then(|listener| {
            let connector = Connector::new(&listener, config, outbox.clone());
            Some((connector.map_err(|why| server.lacks(why)).ok()?, listener))
        });
        let (connector, listener) = connected.unzip();
        for lack in &server.lacking {
            tracing::warn!(engine = config.engine.0, "{lack}");
        }
        let (seats, total_blocks) = (config.max_batch, blocks(kv_tokens).min(spec.slots));
        let load = EngineLoad { seats, total_blocks, ..EngineLoad::default() };
        let state = State {
            health: Health::Healthy,
            load,
            meter: Meter::default(),
            failures: 0,
            answering: 0,
            tokens_max: server.quirks.may_share_slots.then_some(kv_tokens.into()),
            handoffs: Default::default(),
        };
        let shared = Arc::new(Shared {
            spec,
            processor: model.processor().clone(),
            matcher: Matcher::new(model.tokenizer()).map(Arc::new),
            begins: model.tokenizer().encode("", true),
            state: Mutex::new(state),
            progress: AtomicBool::new(false),
            was_idle: AtomicBool::new(false),
            cache: Mutex::new(Cache::new(&server, connector.is_some(), outbox.clone())),
            server,
            connector,
            outbox,
        });
        let (runtime, stall, guest) = (Handle::current(), config.stall, shared.clone());
        let tasks = runtime.spawn(async move {
            let life = async {
                let reason = tokio::select! {
                    why = guest.watch(process.as_deref(), stall) => why,
                    why = connector::serve(guest.connector.as_ref(), listener) => why,
                    never = events::follow_all(&guest, &events) => match never {},
                };
                // Its sockets close before its exit is known, which says more.
                let exit = async { Some(process.as_ref()?.exited().await.message) };
                let exit = tokio::time::timeout(EXIT_WITHIN, exit).await;
                let reason = exit.ok().flatten().unwrap_or(reason);
                // A part of the engine may have noticed its death first.
                let cause = process.as_ref().and_then(|process| process.cause());
                guest.die(match cause.filter(|cause| !reason.contains(cause)) {
                    Some(cause) => format!("{reason}; its log says: {cause}"),
                    None => reason,
                });
            };
            tokio::join!(life, forward(outgoing, events.clone()));
        });
        let guest = Arc::new(Self { shared, runtime, tasks: tasks.abort_handle() });
        events::until_connected(&guest.shared).await;
        guest
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.tasks.abort();
    }
}

impl Engine for Guest {
    fn spec(&self) -> &EngineSpec {
        &self.shared.spec
    }

    fn submit(&self, job: Job) -> Result<(), Refusal> {
        let Kv::Own(kv) = job.kv.clone() else {
            return Err(Refusal::Failed("the job has slots".into()));
        };
        if let Health::Died { .. } = self.health() {
            return Err(Refusal::Gone);
        }
        self.runtime.spawn(job::Running::new(self.shared.clone(), job, kv).run());
        Ok(())
    }

    fn perform(&self, op: EngineOp) {
        match &self.shared.connector {
            Some(connector) => connector.perform(op, &self.runtime),
            None => connector::decline(&op, &self.shared.outbox),
        }
    }

    fn health(&self) -> Health {
        lock(&self.shared.state).health.clone()
    }

    /// The connector keeps late reads from starting. With checkpoints it would have to know what NIXL loads.
    fn has_nixl(&self) -> bool {
        let Shared { server, connector, spec, state, .. } = &*self.shared;
        let possible = server.nixl && connector.is_some() && !spec.storage.id().has_checkpoints();
        possible && lock(state).handoffs.warning().is_none()
    }

    fn takes(&self, option: &str) -> bool {
        self.shared.server.dialect.options().contains(&option)
    }

    fn tokens_max(&self) -> Option<u64> {
        lock(&self.shared.state).tokens_max
    }

    fn details(&self) -> Value {
        let Shared { server, cache, connector, state, .. } = &*self.shared;
        let (nixl, paused) = {
            let it = &lock(state).handoffs;
            (json!({"held": it.held, "read": it.read, "computed": it.computed}), it.warning())
        };
        let cache = lock(cache);
        let now = [cache.warning(), connector.as_ref().and_then(Connector::warning), paused];
        let warnings = server.lacking.iter().cloned().chain(now.into_iter().flatten());
        json!({
            "url": server.endpoint.url.as_str(),
            "pid": server.pid,
            "version": server.version,
            "prompts": server.takes,
            "kv_events": cache.is_exact(),
            "connector": connector.as_ref().map(Connector::figures),
            "nixl": server.nixl.then_some(nixl),
            "warnings": warnings.collect::<Value>(),
        })
    }
}
