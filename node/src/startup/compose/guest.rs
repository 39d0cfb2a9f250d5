//! Puts an OpenAI-compatible server behind this node.

use super::Served;
use crate::actors::engine::{EVENTS_MAX, Started, Starter};
use crate::catalog::Own;
use crate::clock::Clock;
use crate::config::EngineConfig;
use crate::fault::Fault;
use crate::{files, models};
use engine::{Endpoint, Guest, GuestConfig, Server, ServerError};
use model::ModelText;
use protocol::id::EngineId;
use reqwest::Url;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

/// For a server that tells neither: vLLM's batch, and a cache of so many full contexts.
const MAX_BATCH: u32 = 256;
const CONTEXTS: u32 = 8;
/// Servers close idle connections, uvicorn after 5 s; one that closes under a request would fail it.
const IDLE_MAX: Duration = Duration::from_secs(2);

impl From<ServerError> for Fault {
    fn from(error: ServerError) -> Self {
        Self::new(error.message, error.help)
    }
}

/// Asks the server what it serves, and reads that model's tokenizer. Slow, and blocking.
pub(super) fn start(config: &EngineConfig, url: Url) -> Result<Served, Fault> {
    let endpoint = endpoint(config, url)?;
    let named = !config.openai.model.is_empty();
    let wanted = if named { &config.openai.model } else { &config.model };
    let server = Handle::current().block_on(endpoint.examine(wanted, !named))?;
    let name = if config.served_name.is_empty() { &server.model } else { &config.served_name };
    let model = Arc::new(models::open_text(source(config, &server)?, name)?);
    let context = choose([config.openai.context, server.context]).ok_or_else(|| {
        Fault::usage(
            format!("the engine at {} does not tell its context length", endpoint.url),
            "set engine.openai.context to the most tokens of prompt plus answer that it takes",
        )
    })?;
    let kv_tokens = choose([config.openai.kv_tokens, server.kv_tokens]);
    let settings = GuestConfig {
        engine: EngineId(0),
        name: name.clone(),
        kv_tokens: kv_tokens.unwrap_or(context.saturating_mul(CONTEXTS)),
        max_batch: choose([config.openai.max_batch, server.max_batch]).unwrap_or(MAX_BATCH),
    };
    let GuestConfig { kv_tokens, max_batch, .. } = settings;
    tracing::info!(
        model = server.model,
        context,
        kv_tokens,
        max_batch,
        "serving through {}",
        endpoint.url
    );
    let format = models::format(config, &model);
    let own = Own::new(&model, (name, &config.aliases), format, context, Clock::unix().0);
    let id = server.model.clone();
    let started = guest(server, context, &model, &settings)?;
    let starter: Starter = Arc::new(move || {
        let server = Handle::current().block_on(endpoint.examine(&id, false))?;
        let context = choose([server.context]).map_or(context, |now| now.min(context));
        guest(server, context, &model, &settings)
    });
    Ok(Served { model: Some(own), engines: vec![(started, starter)], ..Served::default() })
}

/// The first number that is set.
fn choose<const N: usize>(numbers: [u32; N]) -> Option<u32> {
    numbers.into_iter().find(|number| *number > 0)
}

fn guest(
    mut server: Server,
    context: u32,
    model: &ModelText,
    settings: &GuestConfig,
) -> Result<Started, Fault> {
    let (sender, events) = mpsc::channel(EVENTS_MAX);
    server.context = context;
    let engine = Guest::start(server, model, settings, sender);
    let engine = engine.map_err(|error| Fault::new(error, "check --model"))?;
    Ok(Started { engine, events, window: settings.max_batch })
}

/// Where the model's tokenizer and chat template are: at `--model`, unless that only picks one of the
/// server's models.
fn source<'a>(config: &'a EngineConfig, server: &'a Server) -> Result<&'a str, Fault> {
    let picks =
        server.model.strip_prefix(&config.model).is_some_and(|tag| ["", ":latest"].contains(&tag));
    if !config.model.is_empty() && !picks {
        return Ok(&config.model);
    }
    server.sources.iter().map(String::as_str).find(|source| models::is_findable(source)).ok_or_else(|| {
        Fault::usage(
            format!("the node needs the tokenizer and chat template of {}, and cannot find its files", server.model),
            "give --model the model's folder, GGUF file or name on the Hugging Face hub; no \
             safetensors files are needed",
        )
    })
}

fn endpoint(config: &EngineConfig, url: Url) -> Result<Endpoint, Fault> {
    let file = Some(&config.openai.key_file).filter(|file| !file.as_os_str().is_empty());
    let key = file.map(|file| files::read_secret(file)).transpose().map_err(|error| {
        let help = "engine.openai.key_file names a file that holds the key, not the key itself";
        Fault::usage(format!("cannot read the engine's API key: {error}"), help)
    })?;
    if key.as_ref().is_some_and(|key| key.is_empty() || key.contains(char::is_control)) {
        let message = "engine.openai.key_file does not hold one key on one line";
        return Err(Fault::usage(message, "put only the server's API key into that file"));
    }
    let fault =
        |error: &dyn std::fmt::Display| Fault::new(error, "check the system's certificates");
    // Prompts go to this address only: through no proxy of the environment, after no redirect.
    let http = reqwest::Client::builder()
        .tls_backend_preconfigured(model::hub::tls().map_err(|error| fault(&error))?)
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .pool_idle_timeout(IDLE_MAX)
        .build();
    Ok(Endpoint { http: http.map_err(|error| fault(&error))?, url, key: key.map(Arc::new) })
}
