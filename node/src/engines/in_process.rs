//! The engines that run inside the node: the embedded one and the mock.

use crate::catalog::Own;
use crate::clock::Clock;
use crate::config::EngineConfig;
use crate::engines::loaded::{Context, EVENTS_MAX, Loaded, Started, Starter};
use crate::engines::models;
use crate::limits::fit_threads;
use common::CliError;
use common::files;
use engine::{EmbeddedConfig, MockConfig, Resident, Scripts};
use kernels::Pool;
use model::Model;
use protocol::block::StorageNamespace;
use protocol::id::EngineId;
use router::admission;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::mpsc;

/// Reads the model. Slow, and blocking.
pub(crate) fn load(Context { id, settings, clock, .. }: Context) -> Result<Loaded, CliError> {
    tracing::info!(engine = id.0, model = models::wanted(&settings), "loading the model");
    let models::Opened { model, name, aliases } = models::open(&settings)?;
    let storage = storage(&settings, &model);
    let ([weights, kv_pool], routing) = (memory(&settings, &model, &storage), model.routing().id());
    let start = move |dram: Result<Arc<Pool>, CliError>| {
        let starter = starter(id, &settings, &name, model.clone(), dram?, clock.epoch())?;
        let started = starter()?;
        let context = started.engine.spec().context;
        tracing::info!(
            "the context is {context} tokens; for longer prompts, both the model's limit ({}) and {} must allow them",
            model.config().max_position,
            if settings.is_mock() { "engine.mock.kv_tokens" } else { "engine.kv_tokens" },
        );
        let card = model.card(&name, &aliases, models::format(&settings, &model).name());
        let own = Own::new(id, card, model.processor().clone(), context, Clock::unix().0);
        Ok((vec![own], started, Arc::new(move || starter().map(Some)) as Starter))
    };
    Ok(Loaded { storage: Some(storage), routing, weights, kv_pool, start: Box::new(start) })
}

fn batch_of(window: u32) -> admission::Config {
    admission::Config { window, ..admission::Config::default() }
}

/// The form of the blocks of the engine that is configured.
fn storage(config: &EngineConfig, model: &Model) -> StorageNamespace {
    match config.is_mock() {
        true => mock_config(EngineId(0), config, "", Instant::now()).storage(),
        false => engine::storage_namespace(model.config()),
    }
}

/// Bytes of the engine's weights and of its full KV pool.
fn memory(config: &EngineConfig, model: &Model, storage: &StorageNamespace) -> [u64; 2] {
    if config.is_mock() {
        return [0, 0];
    }
    // Packed, the common types take up to a third more than in their files.
    let weights = model.weights().file_bytes() / 3 * 4;
    let blocks = u64::from(config.kv_tokens.div_ceil(storage.block_tokens.max(1)));
    [weights, blocks.saturating_mul(storage.block_bytes)]
}

fn starter(
    id: EngineId,
    config: &EngineConfig,
    name: &str,
    model: Arc<Model>,
    dram: Arc<Pool>,
    epoch: Instant,
) -> Result<Arc<dyn Fn() -> Result<Started, CliError> + Send + Sync>, CliError> {
    if config.is_mock() {
        let mut settings = mock_config(id, config, name, epoch);
        if !config.mock.script.as_os_str().is_empty() {
            settings.scripts = Some(Arc::new(read_script(&config.mock.script, &model)?));
        }
        return Ok(Arc::new(move || {
            let (sender, events) = mpsc::channel(EVENTS_MAX);
            let engine =
                Resident::mock(&model, dram.clone(), &settings, sender).map_err(|error| {
                    CliError::new(error, "check the [engine.mock] section and --model")
                })?;
            Ok(Started { engine, events, admission: batch_of(settings.max_batch) })
        }));
    }
    let settings = EmbeddedConfig {
        kv_tokens: config.kv_tokens,
        threads: fit_threads(config.threads),
        max_batch: config.max_batch,
        prefill_chunk: config.prefill_chunk,
        ..EmbeddedConfig::new(id, name, epoch)
    };
    Ok(Arc::new(move || {
        let (sender, events) = mpsc::channel(EVENTS_MAX);
        let engine = Resident::embedded(&model, dram.clone(), &settings, sender)
            .map_err(|error| CliError::new(error, "check the [engine] section and --model"))?;
        Ok(Started {
            engine,
            events,
            admission: batch_of(settings.max_batch.try_into().unwrap_or(u32::MAX)),
        })
    }))
}

fn mock_config(id: EngineId, config: &EngineConfig, name: &str, epoch: Instant) -> MockConfig {
    let settings = &config.mock;
    MockConfig {
        kv_tokens: settings.kv_tokens,
        block_tokens: settings.block_tokens,
        block_bytes: u64::from(settings.block_kib) << 10,
        hybrid: settings.hybrid,
        max_batch: settings.max_batch,
        max_batched_tokens: settings.max_batched_tokens,
        answer_tokens: settings.answer_tokens,
        timing: settings.timing(),
        ..MockConfig::new(id, name, epoch)
    }
}

/// Longest file of scripted answers.
const SCRIPT_MAX: u64 = 256 << 20;

fn script_error(file: &Path, error: impl std::fmt::Display) -> CliError {
    let help = "engine.mock.script names a TOML file with [[answer]] entries, or JSON lines; \
                a relative path starts at the working folder";
    CliError::new(format!("the script {}: {error}", file.display()), help)
}

pub(super) fn script_bytes(file: &Path) -> Result<Vec<u8>, CliError> {
    files::read(file, SCRIPT_MAX).map_err(|error| script_error(file, error))
}

fn read_script(file: &Path, model: &Model) -> Result<Scripts, CliError> {
    let text = script_bytes(file)?;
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
    scripts.map_err(|error| script_error(file, error))
}
