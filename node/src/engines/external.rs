//! Puts vLLM, SGLang or another server behind this node.

use crate::catalog::Own;
use crate::clock::Clock;
use crate::config::EngineConfig;
use crate::engines::loaded::{Context, EVENTS_MAX, Loaded, Started, Starter};
use crate::engines::models;
use common::CliError;
use common::files;
use engine::{
    Endpoint, Guest, GuestConfig, GuestKind, Launch, Launcher, Opened, Place, Server, ServerError,
    Settings,
};
use kernels::Pool;
use model::ModelText;
use protocol::id::EngineId;
use reqwest::{Client, Url};
use router::admission;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// Prompt tokens that a server gets beyond what it decodes: two of vLLM's largest steps.
const PREFILL_TOKENS: u32 = 32_768;
/// For a server that tells neither: vLLM's batch, and a cache of so many full contexts.
const MAX_BATCH: u32 = 256;
const CONTEXTS: u32 = 8;
/// More than any engine holds; the node takes some hundred bytes for each 64.
const KV_TOKENS_MAX: u32 = 1 << 28;
/// Servers close idle connections, uvicorn after 5 s; one that closes under a request would fail it.
const IDLE_MAX: Duration = Duration::from_secs(2);

fn wait_for(
    open: impl Future<Output = Result<Opened, ServerError>>,
    stop: &CancellationToken,
) -> Result<Opened, CliError> {
    let opened = Handle::current().block_on(stop.run_until_cancelled(open));
    let opened = opened.ok_or_else(|| CliError::new("the engine was removed", "add it again"))?;
    opened.map_err(|error| CliError::new(error.message, error.help))
}

/// Starts the server or asks it what it serves, and reads that model's tokenizer. Slow, and blocking.
pub(crate) fn load(kind: GuestKind, context: Context) -> Result<Loaded, CliError> {
    let Context { id, settings: ref config, ref data_dir, stop, launcher: kept, clock } = context;
    let (place, text) = match config.server_url()? {
        Some(url) => (attached(config, url, data_dir)?, None),
        None => child(config).map(|(place, text)| (place, Some(text)))?,
    };
    let (given, stall) = (&config.server, Duration::from_secs(config.server.stall_s.into()));
    let launcher = Arc::new(Launcher::new(Settings {
        engine: id,
        kind,
        place,
        connector: given.connector,
        nixl: given.nixl,
        stall,
    }));
    let _ = kept.set(launcher.clone());
    let opened = wait_for(launcher.open_first(), &stop)?;
    let server = &opened.server;
    let name =
        if config.served_name.is_empty() { &server.model } else { &config.served_name }.clone();
    let model = Arc::new(match text {
        Some(text) => text,
        None => models::open_text(source(config, server)?, &name)?,
    });
    let context = choose([given.context, server.context]).ok_or_else(|| {
        CliError::usage(
            format!("the server of {} does not tell its context length", server.model),
            "set engine.server.context to the most tokens of prompt plus answer that it takes",
        )
    })?;
    if server.context > 0 && context > server.context {
        tracing::warn!(
            "engine.server.context is above the server's {} tokens; lower it",
            server.context
        );
    }
    let kv_tokens = choose([given.kv_tokens, server.kv_tokens])
        .unwrap_or(context.saturating_mul(CONTEXTS))
        .min(KV_TOKENS_MAX);
    let max_batch = choose([given.max_batch, server.max_batch])
        .unwrap_or(MAX_BATCH.saturating_mul(server.ranks()));
    tracing::info!(
        engine = id.0,
        model = server.model,
        context,
        kv_tokens,
        max_batch,
        "the server answers"
    );
    let models = offers(id, config, (&name, &model), server, context);
    let (storage, routing) = (opened.shared_storage(), model.routing().id());
    let start = move |dram: Result<Arc<Pool>, CliError>| {
        let (storage, dram) = match (opened.shared_storage(), dram) {
            (Some(storage), Ok(dram)) => (storage, Some(dram)),
            (shared, dram) => {
                dram.err()
                    .filter(|_| shared.is_some())
                    .inspect(|fault| tracing::warn!("{}", fault.message()));
                (opened.private_storage(), None)
            }
        };
        let epoch = clock.epoch();
        let settings = GuestConfig {
            engine: id,
            name,
            storage,
            dram,
            context,
            kv_tokens,
            max_batch,
            stall,
            epoch,
        };
        let id = opened.server.model.clone();
        let started = guest(opened, &model, &settings)?;
        let starter: Starter = Arc::new(move || {
            let opened = wait_for(launcher.open(), &stop)?;
            if opened.server.model != id {
                let message = format!("the server now has {} instead of {id}", opened.server.model);
                return Err(CliError::new(message, "restart the node"));
            }
            let context = choose([opened.server.context]).map_or(context, |now| now.min(context));
            guest(opened, &model, &GuestConfig { context, ..settings.clone() })
        });
        Ok((models, started, starter))
    };
    Ok(Loaded { storage, routing, weights: 0, kv_pool: 0, start: Box::new(start) })
}

/// The model, and each of its LoRA adapters as a model of its own.
fn offers(
    id: EngineId,
    config: &EngineConfig,
    (name, model): (&str, &ModelText),
    server: &Server,
    context: u32,
) -> Vec<Own> {
    let (card, tokenizer) = model.card(name, &config.aliases, models::format(config, model).name());
    let adapters = server.adapters.iter().map(|(name, path)| {
        let mut card = card.clone();
        let digest = blake3::derive_key(
            "dynamo-node 2026-12 adapter by name",
            format!("{name}\0{path}").as_bytes(),
        );
        (card.name, card.aliases, card.routing.lora) = (name.clone(), Vec::new(), Some(digest));
        card
    });
    let own = |card| {
        Own::new(id, (card, tokenizer.clone()), model.processor().clone(), context, Clock::unix().0)
    };
    [card.clone()].into_iter().chain(adapters).map(own).collect()
}

fn child(config: &EngineConfig) -> Result<(Place, ModelText), CliError> {
    let models::ForChild { model, revision, name, text } = models::for_child(config)?;
    let given = config.server.clone();
    let (command, args, env, port) = (given.command, given.args, given.env, given.port);
    let launch = Launch { http: client()?, command, model, revision, name, args, env, port };
    Ok((Place::Child(launch), text))
}

fn attached(config: &EngineConfig, url: Url, data_dir: &Path) -> Result<Place, CliError> {
    let (given, set) =
        (&config.server, |text: &String| Some(text.clone()).filter(|it| !it.is_empty()));
    let socket = match given.socket.as_os_str().is_empty() {
        true => data_dir.join(format!("connector/{}", url.port_or_known_default().unwrap_or(0))),
        false => given.socket.clone(),
    };
    Ok(Place::Attached {
        endpoint: endpoint(config, url)?,
        model: set(&given.model).unwrap_or_else(|| config.model.clone()),
        or_only: given.model.is_empty(),
        events: set(&given.events).map(|events| (events, set(&given.replay))),
        socket: std::path::absolute(&socket).unwrap_or(socket),
    })
}

/// The first number that is set.
fn choose<const N: usize>(numbers: [u32; N]) -> Option<u32> {
    numbers.into_iter().find(|number| *number > 0)
}

fn guest(opened: Opened, model: &ModelText, settings: &GuestConfig) -> Result<Started, CliError> {
    let (sender, events) = mpsc::channel(EVENTS_MAX);
    let (window, prefill_tokens) =
        (settings.max_batch, PREFILL_TOKENS.saturating_mul(opened.server.ranks()));
    let engine = Handle::current().block_on(Guest::start(opened, model, settings, sender));
    let engine = engine.map_err(|error| CliError::new(error, "check --model"))?;
    let admission = admission::Config { window, prefill_tokens, ..admission::Config::default() };
    Ok(Started { engine, events, admission })
}

/// Where the model's tokenizer and chat template are: at `--model`, unless that only picks one of the
/// server's models.
fn source<'a>(config: &'a EngineConfig, server: &'a Server) -> Result<&'a str, CliError> {
    let picks =
        server.model.strip_prefix(&config.model).is_some_and(|tag| ["", ":latest"].contains(&tag));
    if !config.model.is_empty() && !picks {
        return Ok(&config.model);
    }
    server.sources.iter().map(String::as_str).find(|source| models::is_findable(source)).ok_or_else(|| {
        CliError::usage(
            format!("the node needs the tokenizer and chat template of {}, and cannot find its files", server.model),
            "give --model the model's folder, GGUF file or name on the Hugging Face hub; no \
             safetensors files are needed",
        )
    })
}

pub(super) fn endpoint(config: &EngineConfig, url: Url) -> Result<Endpoint, CliError> {
    let file = Some(&config.server.key_file).filter(|file| !file.as_os_str().is_empty());
    let key = file.map(|file| files::read_secret(file)).transpose().map_err(|error| {
        let help = "engine.server.key_file names a file that holds the key, not the key itself";
        CliError::usage(format!("cannot read the engine's API key: {error}"), help)
    })?;
    if key.as_ref().is_some_and(|key| key.is_empty() || key.contains(char::is_control)) {
        let message = "engine.server.key_file does not hold one key on one line";
        return Err(CliError::usage(message, "put only the server's API key into that file"));
    }
    Ok(Endpoint { http: client()?, url, key: key.map(Arc::new) })
}

fn client() -> Result<Client, CliError> {
    let fault =
        |error: &dyn std::fmt::Display| CliError::new(error, "check the system's certificates");
    // Prompts go to this address only: through no proxy of the environment, after no redirect.
    let http = reqwest::Client::builder()
        .tls_backend_preconfigured(model::hub::tls().map_err(|error| fault(&error))?)
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .pool_idle_timeout(IDLE_MAX)
        .build();
    http.map_err(|error| fault(&error))
}
