//! The embedded engine: the decoder on the CPU.

mod answer;
mod cpu;

use crate::api::{EngineError, Job};
use crate::decoder;
use crate::guided::Helpers;
use crate::inbox::Inbox;
use crate::math::parallel::Threads;
use crate::pool::{BLOCK, BlockShape, KvPool, storage_namespace};
use crate::resident::Resident;
use crate::worker::Backend;
use answer::Answer;
use batch::Scheduler;
use cpu::Cpu;
use kernels::Pool;
use model::Model;
use protocol::id::EngineId;
use protocol::op::{EngineEvent, EngineSpec, Grant};
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::mpsc::Sender;

/// Settings of an embedded engine.
#[derive(Clone, Debug)]
pub struct EmbeddedConfig {
    /// Its number.
    pub engine: EngineId,
    /// The model's served name.
    pub served_name: String,
    /// Size of the pool in tokens; rounded up to whole blocks of 16.
    pub kv_tokens: u32,
    /// Threads that share a step; 1 leaves the other cores alone.
    pub threads: usize,
    /// Most sequences that run together.
    pub max_batch: usize,
    /// Most prompt tokens per step; later in a long prompt, as many as take the same time.
    pub prefill_chunk: usize,
    /// The instant of [`protocol::time::Time::ZERO`] on this node, to which the deadlines of
    /// leases refer.
    pub epoch: Instant,
}

impl EmbeddedConfig {
    /// Pool of 16,384 tokens, one thread, 16 sequences, chunks of 32.
    pub fn new(engine: EngineId, served_name: impl Into<String>, epoch: Instant) -> Self {
        Self {
            engine,
            served_name: served_name.into(),
            kv_tokens: 16_384,
            threads: 1,
            max_batch: 16,
            prefill_chunk: 32,
            epoch,
        }
    }

    fn check(&self) -> Result<(), EngineError> {
        let settings = [
            ("kv_tokens", self.kv_tokens as usize, 2 * BLOCK),
            ("threads", self.threads, 1),
            ("max_batch", self.max_batch, 1),
            ("prefill_chunk", self.prefill_chunk, 1),
        ];
        match settings.into_iter().find(|(_, value, least)| value < least) {
            None => Ok(()),
            Some((setting, value, least)) => Err(EngineError::Setting {
                setting,
                problem: format!("is {value}, must be at least {least}"),
            }),
        }
    }
}

impl Resident {
    /// Loads the weights, measures their speed and starts the engine's thread; this takes seconds.
    /// `dram` holds the node's DRAM slots, from which blocks are imported and to which they are
    /// exported; `events` goes to the block manager, who must keep reading.
    pub fn embedded(
        model: &Model,
        dram: Arc<Pool>,
        config: &EmbeddedConfig,
        events: Sender<EngineEvent>,
    ) -> Result<Arc<Self>, EngineError> {
        config.check()?;
        let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        let slots = (config.kv_tokens as usize).div_ceil(BLOCK);
        let context = model.config().max_position.min(slots * BLOCK);
        let decoder = decoder::load(model, context, Threads::new(config.threads))?;
        let spec = EngineSpec {
            engine: config.engine,
            kind: "embedded".into(),
            model: config.served_name.clone(),
            routing: model.routing(),
            storage: storage_namespace(model.config()),
            slots: count(slots),
            context: count(context),
            owns_kv: false,
        };
        let batch = batch::Config {
            spec,
            vocabulary: count(decoder.vocab()),
            max_batch: count(config.max_batch),
            prefill_chunk: count(config.prefill_chunk),
            max_batched_tokens: u32::MAX,
        };
        let inbox = Arc::<Inbox>::default();
        let helpers = Helpers::start(model.grammars(), config.threads.min(4), Arc::clone(&inbox))?;
        let pool = KvPool::new(BlockShape::of(model.config()), slots);
        let scheduler = Scheduler::new(batch, Cpu::new(decoder, pool, helpers, context));
        Self::start((scheduler, Embedded), inbox, dram, events, config.epoch)
    }
}

struct Embedded;

impl Backend for Embedded {
    type Compute = Cpu;

    fn state(&self, job: &mut Job<Grant>) -> Answer {
        Answer::new(job)
    }
}
