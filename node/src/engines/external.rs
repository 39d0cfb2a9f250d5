//! Puts vLLM, SGLang or another server behind this node.

use crate::catalog::Own;
use crate::clock::Clock;
use crate::config::EngineConfig;
use crate::engines::loaded::{Context, EVENTS_MAX, Loaded, Started, Starter};
use crate::engines::{models, server_model};
use common::CliError;
use common::files;
use engine::{
    Endpoint, Guest, GuestConfig, GuestKind, Launch, Launcher, Opened, Place, ServerError, Settings,
};
use kernels::Pool;
use model::ModelText;
use protocol::op::EngineSpec;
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
/// For a server that renders messages and tells no context.
const HOSTED_CONTEXT: u32 = 131_072;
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
        None => child(config)?,
    };
    let is_child = matches!(place, Place::Child(_));
    let (given, stall) = (&config.server, Duration::from_secs(config.server.stall_s.into()));
    let launcher = Arc::new(Launcher::new(Settings {
        engine: id,
        kind,
        place,
        context: given.context,
        connector: given.connector,
        nixl: given.nixl,
        stall,
    }));
    let _ = kept.set(launcher.clone());
    let mut opened = wait_for(launcher.open_first(), &stop)?;
    // A child is the same in every life, although its context may vary with the free memory.
    let facts = (!is_child).then(|| opened.server.facts());
    let name =
        if config.served_name.is_empty() { &opened.server.model } else { &config.served_name };
    let name = name.clone();
    let mut notes = Vec::new();
    let (model, obstacle) = match server_model::read(config, &opened.server, &name, text)? {
        Ok(model) => {
            (Arc::new(server_model::with_images(model, &opened.server, stall, &mut notes)?), None)
        }
        Err(why) => (Arc::new(ModelText::stand_in(&name).map_err(CliError::bug)?), Some(why)),
    };
    obstacle.iter().for_each(|why| opened.pass_messages(why));
    let (told, default) =
        (opened.server.context, model.context().or(obstacle.as_ref().map(|_| HOSTED_CONTEXT)));
    let mut context = choose([given.context, told]).or(default).ok_or_else(|| {
        CliError::usage(
            format!("the server of {} does not tell its context length", opened.server.model),
            "set engine.server.context to the most tokens of prompt plus answer that it takes",
        )
    })?;
    notes.extend(match (given.context, told) {
        (0, 0) => Some(format!(
            "the server does not tell its context, so {context} tokens are assumed; set engine.server.context"
        )),
        (_, 1..) if context > told => {
            context = told;
            Some(format!("engine.server.context is above the server's {told} tokens; lower it"))
        }
        _ => None,
    });
    notes.iter().for_each(|note| opened.server.lacks(note));
    let server = &opened.server;
    let kv_tokens =
        choose([given.kv_tokens, server.kv_tokens]).unwrap_or(context.saturating_mul(CONTEXTS));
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
    let (config, adapters) = (config.clone(), server.adapters.clone());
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
        let started = guest(opened, &model, &settings);
        let models = offers(&config, &model, started.engine.spec(), &adapters);
        let starter: Starter = Arc::new(move || {
            let mut opened = wait_for(launcher.open(), &stop)?;
            let has_moved = opened.shared_storage().is_some_and(|now| now != settings.storage);
            let has_moved = has_moved && obstacle.is_none();
            if facts.as_ref().is_some_and(|facts| has_moved || *facts != opened.server.facts()) {
                return Ok(None);
            }
            obstacle.iter().for_each(|why| opened.pass_messages(why));
            notes.iter().for_each(|note| opened.server.lacks(note));
            let context = choose([opened.server.context]).map_or(context, |now| now.min(context));
            Ok(Some(guest(opened, &model, &GuestConfig { context, ..settings.clone() })))
        });
        Ok((models, started, starter))
    };
    Ok(Loaded { storage, routing, weights: 0, kv_pool: 0, start: Box::new(start) })
}

/// The model, and each of its LoRA adapters as a model of its own.
fn offers(
    config: &EngineConfig,
    model: &ModelText,
    &EngineSpec { engine: id, model: ref name, context, .. }: &EngineSpec,
    adapters: &[(String, String)],
) -> Vec<Own> {
    let (card, tokenizer) = model.card(name, &config.aliases, models::format(config, model).name());
    let adapters = adapters.iter().map(|(name, path)| {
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

fn child(config: &EngineConfig) -> Result<(Place, Option<ModelText>), CliError> {
    let models::ForChild { model, revision, name, text } = models::for_child(config)?;
    let given = config.server.clone();
    let (command, args, env, port) = (given.command, given.args, given.env, given.port);
    let is_pooling = text.is_none();
    let launch =
        Launch { http: client()?, command, model, revision, name, is_pooling, args, env, port };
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

fn guest(opened: Opened, model: &ModelText, settings: &GuestConfig) -> Started {
    let (sender, events) = mpsc::channel(EVENTS_MAX);
    let (window, prefill_tokens) =
        (settings.max_batch, PREFILL_TOKENS.saturating_mul(opened.server.ranks()));
    let engine = Handle::current().block_on(Guest::start(opened, model, settings, sender));
    let admission = admission::Config { window, prefill_tokens, ..admission::Config::default() };
    Started { engine, events, admission }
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

pub(crate) fn client() -> Result<Client, CliError> {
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
