//! Finding out what a server is and what it serves.

use super::dialect::{self, Dialect};
use super::events::Feed;
use super::{GuestKind, reply};
use reqwest::{Client, Method, RequestBuilder, Response, StatusCode, Url};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use zeroize::Zeroizing;

/// Longest wait for the answer to a question about the server.
pub(super) const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// Most bytes that are read of an answer that is not streamed.
const ANSWER_MAX: usize = 8 << 20;

/// Why a server cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{message}; {help}")]
pub struct ServerError {
    /// The cause.
    pub message: String,
    /// The remedy.
    pub help: &'static str,
}

impl ServerError {
    pub(super) fn new(message: impl std::fmt::Display, help: &'static str) -> Self {
        Self { message: message.to_string(), help }
    }
}

/// Where a server is.
#[derive(Clone)]
pub struct Endpoint {
    /// The client to reach it with.
    pub http: Client,
    /// Its address, without `/v1`.
    pub url: Url,
    /// Its API key.
    pub key: Option<Arc<Zeroizing<String>>>,
}

/// A server and one of its models. Numbers are 0 where it does not tell them.
pub struct Server {
    pub(super) endpoint: Endpoint,
    pub(super) kind: GuestKind,
    pub(super) dialect: Box<dyn Dialect>,
    /// Its process and process group, if the node started it.
    pub(super) pid: Option<u32>,
    pub(super) version: Option<String>,
    /// Where it publishes KV events, one for each data-parallel rank.
    pub(super) feeds: Vec<Feed>,
    /// Tokens of one of its blocks.
    pub(super) block_tokens: u32,
    /// It has NixlConnector.
    pub(super) nixl: bool,
    /// What it cannot do as it was started, each with its remedy.
    pub(super) lacking: Vec<String>,
    /// Names and paths of the model's LoRA adapters.
    pub adapters: Vec<(String, String)>,
    /// Its name for the model.
    pub model: String,
    /// Paths or names on the hub where the model's files may be, likeliest first.
    pub sources: Vec<String>,
    /// Longest prompt plus answer, in tokens.
    pub context: u32,
    /// Requests that it runs at once.
    pub max_batch: u32,
    /// Tokens that its KV cache holds.
    pub kv_tokens: u32,
}

pub(super) fn number(value: &Value) -> u32 {
    value.as_u64().and_then(|number| number.try_into().ok()).unwrap_or(0)
}

/// The innermost cause, which has no URL in it.
pub(super) fn cause(error: &reqwest::Error) -> String {
    let chain = std::iter::successors(Some(error as &dyn std::error::Error), |e| e.source());
    chain.last().map(ToString::to_string).unwrap_or_default()
}

/// The beginning of a response's body.
pub(super) async fn text(mut response: Response) -> String {
    let mut bytes = Vec::new();
    while let (true, Ok(Some(chunk))) = (bytes.len() < ANSWER_MAX, response.chunk().await) {
        bytes.extend_from_slice(&chunk);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

impl Endpoint {
    pub(super) fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let url = format!("{}{path}", self.url.as_str().trim_end_matches('/'));
        let request = self.http.request(method, url);
        match &self.key {
            Some(key) => request.bearer_auth(key.as_str()),
            None => request,
        }
    }

    /// Servers quote the request in their errors, and these reach clients and logs.
    pub(super) fn without_key(&self, text: &str) -> String {
        self.key.as_ref().map_or_else(|| text.to_owned(), |key| text.replace(key.as_str(), "[key]"))
    }

    pub(super) fn get(&self, path: &str) -> RequestBuilder {
        self.request(Method::GET, path).timeout(ANSWER_WITHIN)
    }

    pub(super) fn error(&self, what: impl std::fmt::Display, help: &'static str) -> ServerError {
        ServerError { message: format!("the engine at {} {what}", self.url), help }
    }

    pub(super) async fn ask(&self, request: RequestBuilder) -> Result<String, ServerError> {
        let response = request.send().await.map_err(|error| {
            let help =
                "start the server first, and check the scheme, host and port of --engine-url";
            self.error(format_args!("cannot be reached: {}", cause(&error)), help)
        })?;
        let (status, path) = (response.status(), response.url().path().to_owned());
        let text = text(response).await;
        let help = match status {
            _ if status.is_success() => return Ok(text),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                "engine.server.key_file must name a file with a key that the server accepts"
            }
            _ if status.is_server_error() => "wait until the server is ready, or see its log",
            _ => "give --engine-url the address of an OpenAI-compatible server",
        };
        Err(self.error(
            format_args!(
                "answers {status} at {path}: {}",
                reply::message(&self.without_key(&text))
            ),
            help,
        ))
    }

    /// `Null` for what is not JSON.
    pub(super) async fn json(&self, request: RequestBuilder) -> Result<Value, ServerError> {
        Ok(serde_json::from_str(&self.ask(request).await?).unwrap_or_default())
    }

    /// Examines the model called `wanted`. With `or_only`, a server's only model does as well.
    pub(super) async fn examine(
        &self,
        kind: GuestKind,
        wanted: &str,
        or_only: bool,
    ) -> Result<Server, ServerError> {
        let list = self.json(self.get("/v1/models")).await?;
        let models = list["data"].as_array().map_or(&[][..], Vec::as_slice);
        let id = |model: &Value| model["id"].as_str().unwrap_or_default().to_owned();
        let named = |model: &&Value| [wanted, &format!("{wanted}:latest")].contains(&&*id(model));
        // LoRA adapters have a parent.
        let bases: Vec<&Value> = models.iter().filter(|model| model["parent"].is_null()).collect();
        let model = match (models.iter().find(named), bases.as_slice()) {
            (Some(model), _) => model,
            (None, [only]) if or_only => *only,
            (None, []) => {
                let help = "load a model into the server, or check --engine-url";
                return Err(self.error("lists no model at /v1/models", help));
            }
            (None, _) => {
                let names: Vec<String> = models.iter().take(24).map(id).collect();
                let help = "name one of them in --model, or in engine.server.model";
                return Err(self.error(format_args!("serves {}", names.join(", ")), help));
            }
        };
        let root = |model: &Value| model["root"].as_str().map(str::to_owned);
        let adapters = models.iter().filter(|adapter| adapter["parent"] == model["id"]);
        let mut server = Server {
            endpoint: self.clone(),
            kind,
            dialect: Box::new(dialect::OpenAi::Plain),
            pid: None,
            version: None,
            feeds: Vec::new(),
            block_tokens: 0,
            nixl: false,
            lacking: Vec::new(),
            adapters: adapters.map(|it| (id(it), root(it).unwrap_or_default())).collect(),
            model: id(model),
            sources: root(model).into_iter().chain([id(model)]).collect(),
            context: number(&model["max_model_len"]),
            max_batch: 0,
            kv_tokens: 0,
        };
        match (kind, model["owned_by"].as_str().unwrap_or_default()) {
            (GuestKind::Vllm | GuestKind::OpenAi, "vllm") => {
                dialect::vllm::examine(&mut server).await;
            }
            (GuestKind::Sglang, "sglang") => dialect::sglang::examine(&mut server).await?,
            (GuestKind::OpenAi, owner) => dialect::OpenAi::examine(&mut server, owner).await?,
            (_, owner) => {
                let what = format_args!("is not {} (its model is owned by {owner:?})", kind.name());
                return Err(
                    self.error(what, "use --engine vllm, sglang or openai, whichever it is")
                );
            }
        }
        Ok(server)
    }

    /// Whether it is on this machine.
    pub(super) fn is_local(&self) -> bool {
        let host = self.url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }
}

impl Server {
    pub(super) fn lacks(&mut self, what: impl Into<String>) {
        self.lacking.push(what.into());
    }

    /// Engines behind its one address, each with a cache of its own.
    pub fn ranks(&self) -> u32 {
        self.feeds.len().max(1) as u32
    }

    /// Has it generate one token, if its dialect has a way to.
    pub(super) async fn probe(&self, within: Duration) -> Result<(), ServerError> {
        let Some((path, body)) = self.dialect.probe(&self.model) else { return Ok(()) };
        let request = self.endpoint.request(Method::POST, path).json(&body).timeout(within);
        let help = "see the engine's log, and restart it if it hangs";
        let error = |error: ServerError| {
            ServerError::new(format_args!("a test request failed: {}", error.message), help)
        };
        self.endpoint.ask(request).await.map(drop).map_err(error)
    }
}
