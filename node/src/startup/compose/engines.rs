//! Starts the engine that the configuration names.

use super::{Served, disk};
use crate::actors::engine::{EVENTS_MAX, Started, Starter};
use crate::catalog::Own;
use crate::clock::Clock;
use crate::config::{Config, EngineConfig};
use crate::fault::Fault;
use crate::limits::{Memory, Wanted, fit_threads};
use crate::{files, models};
use engine::{Embedded, EmbeddedConfig, MockConfig, MockEngine, Scripts};
use kernels::Pool;
use model::Model;
use protocol::block::StorageNamespace;
use protocol::id::EngineId;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::mpsc;

/// Reads the model and starts the engine. Slow, and blocking.
pub(super) fn start(config: &Config, clock: Clock) -> Result<Served, Fault> {
    if let Some(url) = config.engine.server()? {
        return super::guest::start(&config.engine, url);
    }
    if config.engine.kind != "none" {
        return resident(config, clock);
    }
    if !config.engine.model.is_empty() {
        tracing::warn!(
            "the model setting is ignored: a node without an engine serves the models of other nodes"
        );
    }
    Ok(Served::default())
}

/// An engine whose KV cache this node manages, and the tiers below it.
fn resident(config: &Config, clock: Clock) -> Result<Served, Fault> {
    let settings = &config.engine;
    tracing::info!(model = models::wanted(settings), "loading the model");
    let models::Opened { model, name, aliases } = models::open(settings)?;
    let storage = storage(settings, &model);
    let dram_bytes = Memory::read().fit_dram(&memory(config, &model, &storage))?;
    let dram = tiers::dram_pool(dram_bytes, &storage)
        .map_err(|error| Fault::new(error, "change dram.mib"))?;
    let disk = disk::start(config, &storage, &model.routing().id(), &dram, clock)?;
    let starter = starter(settings, &name, model.clone(), dram.clone(), clock.epoch())?;
    let started = starter()?;
    let context = started.engine.spec().context;
    tracing::info!(
        "the context is {context} tokens; for longer prompts, both the model's limit ({}) and {} must allow them",
        model.config().max_position,
        if settings.is_mock() { "engine.mock.kv_tokens" } else { "engine.kv_tokens" },
    );
    let format = models::format(settings, &model);
    let own = Own::new(&model, (&name, &aliases), format, context, Clock::unix().0);
    Ok(Served { model: Some(own), dram: Some(dram), engines: vec![(started, starter)], disk })
}

/// The form of the blocks of the engine that is configured.
fn storage(config: &EngineConfig, model: &Model) -> StorageNamespace {
    match config.is_mock() {
        true => mock_config(config, "", Instant::now()).storage(),
        false => engine::storage_namespace(model.config()),
    }
}

/// The memory that the engine and the DRAM tier take when they are full.
fn memory(config: &Config, model: &Model, storage: &StorageNamespace) -> Wanted {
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

fn starter(
    config: &EngineConfig,
    name: &str,
    model: Arc<Model>,
    dram: Arc<Pool>,
    epoch: Instant,
) -> Result<Starter, Fault> {
    if config.is_mock() {
        let mut settings = mock_config(config, name, epoch);
        if !config.mock.script.as_os_str().is_empty() {
            settings.scripts = Some(Arc::new(read_script(&config.mock.script, &model)?));
        }
        return Ok(Arc::new(move || {
            let (sender, events) = mpsc::channel(EVENTS_MAX);
            let engine =
                MockEngine::start(&model, dram.clone(), &settings, sender).map_err(|error| {
                    Fault::new(error, "check the [engine.mock] section and --model")
                })?;
            Ok(Started { engine, events, window: settings.max_batch })
        }));
    }
    let settings = EmbeddedConfig {
        kv_tokens: config.kv_tokens,
        threads: fit_threads(config.threads),
        max_batch: config.max_batch,
        prefill_chunk: config.prefill_chunk,
        ..EmbeddedConfig::new(EngineId(0), name, epoch)
    };
    Ok(Arc::new(move || {
        let (sender, events) = mpsc::channel(EVENTS_MAX);
        let engine = Embedded::start(model.clone(), dram.clone(), settings.clone(), sender)
            .map_err(|error| Fault::new(error, "check the [engine] section and --model"))?;
        Ok(Started { engine, events, window: settings.max_batch.try_into().unwrap_or(u32::MAX) })
    }))
}

fn mock_config(config: &EngineConfig, name: &str, epoch: Instant) -> MockConfig {
    let settings = &config.mock;
    MockConfig {
        kv_tokens: settings.kv_tokens,
        block_tokens: settings.block_tokens,
        block_bytes: u64::from(settings.block_kib) << 10,
        max_batch: settings.max_batch,
        max_batched_tokens: settings.max_batched_tokens,
        answer_tokens: settings.answer_tokens,
        timing: settings.timing(),
        ..MockConfig::new(EngineId(0), name, epoch)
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
