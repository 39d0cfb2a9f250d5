//! Starts the engine that the configuration names.

use crate::config::{Config, EngineConfig};
use crate::fault::Fault;
use crate::files;
use crate::limits::{Wanted, fit_threads};
use engine::{Embedded, EmbeddedConfig, Engine, MockConfig, MockEngine, Scripts};
use kernels::Pool;
use model::Model;
use protocol::block::StorageNamespace;
use protocol::id::EngineId;
use protocol::op::EngineEvent;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::mpsc::Sender;

/// The form of the blocks of the engine that is configured.
pub(super) fn storage(config: &EngineConfig, model: &Model) -> StorageNamespace {
    match config.is_mock() {
        true => mock_config(config, EngineId(0), "", Instant::now()).storage(),
        false => engine::storage_namespace(model.config()),
    }
}

/// The memory that the engine and the DRAM tier take when they are full.
pub(super) fn memory(config: &Config, model: &Model, storage: &StorageNamespace) -> Wanted {
    let (dram, block) = (config.dram.mib.saturating_mul(1 << 20), storage.block_bytes);
    if config.engine.is_mock() {
        return Wanted { weights: 0, kv_pool: 0, dram, block };
    }
    // Every matrix has one side of the hidden size, and is held as f32.
    let shape = model.config();
    let layer = 2 * (shape.heads + shape.kv_heads) * shape.head_dim + 3 * shape.intermediate;
    let embeddings = shape.vocab * if shape.tie_word_embeddings { 1 } else { 2 };
    let weights = ((shape.layers * layer + embeddings) * shape.hidden * size_of::<f32>()) as u64;
    let blocks = u64::from(config.engine.kv_tokens.div_ceil(storage.block_tokens.max(1)));
    Wanted { weights, kv_pool: blocks.saturating_mul(block), dram, block }
}

/// What every engine is started with.
pub(super) struct Start {
    pub(super) id: EngineId,
    pub(super) name: String,
    pub(super) model: Arc<Model>,
    pub(super) dram: Arc<Pool>,
    pub(super) epoch: Instant,
    pub(super) events: Sender<EngineEvent>,
}

/// Loads what it needs and starts it. Slow, and blocking.
pub(super) fn start(config: &EngineConfig, start: Start) -> Result<Arc<dyn Engine>, Fault> {
    let Start { id, name, model, dram, epoch, events } = start;
    if config.is_mock() {
        let mut settings = mock_config(config, id, &name, epoch);
        if !config.mock.script.as_os_str().is_empty() {
            settings.scripts = Some(Arc::new(read_script(&config.mock.script, &model)?));
        }
        let started = MockEngine::start(&model, dram, &settings, events);
        return match started {
            Ok(engine) => Ok(engine),
            Err(error) => Err(Fault::new(error, "check the [engine.mock] section and --model")),
        };
    }
    let settings = EmbeddedConfig {
        kv_tokens: config.kv_tokens,
        threads: fit_threads(config.threads),
        max_batch: config.max_batch,
        prefill_chunk: config.prefill_chunk,
        ..EmbeddedConfig::new(id, name, epoch)
    };
    match Embedded::start(model, dram, settings, events) {
        Ok(engine) => Ok(engine),
        Err(error) => Err(Fault::new(error, "check the [engine] section and --model")),
    }
}

fn mock_config(config: &EngineConfig, id: EngineId, name: &str, epoch: Instant) -> MockConfig {
    let settings = &config.mock;
    MockConfig {
        kv_tokens: settings.kv_tokens,
        block_tokens: settings.block_tokens,
        block_bytes: u64::from(settings.block_kib) << 10,
        max_batch: settings.max_batch,
        max_batched_tokens: settings.max_batched_tokens,
        answer_tokens: settings.answer_tokens,
        timing: settings.timing(),
        ..MockConfig::new(id, name, epoch)
    }
}

/// Longest file of scripted answers.
const SCRIPT_MAX: u64 = 256 << 20;

fn read_script(file: &Path, model: &Model) -> Result<Scripts, Fault> {
    let help = "engine.mock.script names a TOML file with [[answer]] entries, or JSON lines; \
                a relative path starts at the working folder";
    let fault = |error: &dyn std::fmt::Display| {
        Fault::new(format!("the script {}: {error}", file.display()), help)
    };
    let text = files::read(file, SCRIPT_MAX).map_err(|error| fault(&error))?;
    let text = String::from_utf8_lossy(&text);
    if matches!(text, std::borrow::Cow::Owned(_)) {
        tracing::warn!("{} is not UTF-8, so some characters were replaced", file.display());
    }
    // JSON lines begin with an object or a `//` comment; TOML can begin with neither.
    let lines = text.trim_start().starts_with(['{', '/']);
    let scripts = match lines {
        true => Scripts::from_json_lines(&text, model),
        false => Scripts::from_toml(&text, model),
    };
    scripts.map_err(|error| fault(&error))
}
