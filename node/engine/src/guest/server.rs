//! Finding out what a server is, what it serves and how it is.

use super::reply;
use crate::api::Health;
use reqwest::{Client, Method, RequestBuilder, Response, StatusCode, Url};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use zeroize::Zeroizing;

/// Longest wait for the answer to a question about the server.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// Longest silence of a server that loads a model or computes a prompt.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(600);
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

/// Servers differ in the fields that they take beside OpenAI's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Dialect {
    Vllm,
    LlamaCpp,
    /// Its OpenAI route wraps every prompt in a chat template, so its own API is used.
    Ollama,
    /// OpenAI's fields only: TensorRT-LLM refuses those that it does not know.
    Plain,
}

/// A server and one of its models. Numbers are 0 where it does not tell them.
pub struct Server {
    pub(super) endpoint: Endpoint,
    pub(super) dialect: Dialect,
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

fn number(value: &Value) -> u32 {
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

    fn get(&self, path: &str) -> RequestBuilder {
        self.request(Method::GET, path).timeout(ANSWER_WITHIN)
    }

    fn error(&self, what: impl std::fmt::Display, help: &'static str) -> ServerError {
        ServerError { message: format!("the engine at {} {what}", self.url), help }
    }

    async fn ask(&self, request: RequestBuilder) -> Result<String, ServerError> {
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
                "engine.openai.key_file must name a file with a key that the server accepts"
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
    async fn json(&self, request: RequestBuilder) -> Result<Value, ServerError> {
        Ok(serde_json::from_str(&self.ask(request).await?).unwrap_or_default())
    }

    /// Examines the model called `wanted`. With `or_only`, a server's only model does as well.
    ///
    /// # Errors
    /// The server does not answer, or does not have the model.
    pub async fn examine(&self, wanted: &str, or_only: bool) -> Result<Server, ServerError> {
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
                let help = "name one of them in --model, or in engine.openai.model";
                return Err(self.error(format_args!("serves {}", names.join(", ")), help));
            }
        };
        let mut server = Server {
            endpoint: self.clone(),
            dialect: Dialect::Plain,
            model: id(model),
            sources: model["root"]
                .as_str()
                .map(str::to_owned)
                .into_iter()
                .chain([id(model)])
                .collect(),
            context: number(&model["max_model_len"]),
            max_batch: 0,
            kv_tokens: 0,
        };
        match model["owned_by"].as_str() {
            Some("vllm") => server.vllm().await,
            Some("llamacpp") => server.llama_cpp().await?,
            _ if self.json(self.get("/api/ps")).await.is_ok_and(|ps| ps["models"].is_array()) => {
                server.ollama().await?;
            }
            _ => {}
        }
        Ok(server)
    }
}

impl Server {
    async fn vllm(&mut self) {
        self.dialect = Dialect::Vllm;
        let metrics = self.endpoint.ask(self.endpoint.get("/metrics")).await.unwrap_or_default();
        let info = metrics.lines().find(|line| line.starts_with("vllm:cache_config_info{"));
        let label = |name: &str| -> Option<u32> {
            let mut pairs = info?.split(['{', ',', '}']).filter_map(|pair| pair.split_once('='));
            pairs.find(|(key, _)| *key == name)?.1.trim_matches('"').parse().ok()
        };
        let blocks = label("num_gpu_blocks").zip(label("block_size"));
        self.kv_tokens = blocks.map_or(0, |(blocks, tokens)| blocks.saturating_mul(tokens));
    }

    async fn llama_cpp(&mut self) -> Result<(), ServerError> {
        self.dialect = Dialect::LlamaCpp;
        let request = self.endpoint.get("/props");
        let props = self.endpoint.json(request).await?;
        self.sources.splice(0..0, props["model_path"].as_str().map(str::to_owned));
        self.context = number(&props["default_generation_settings"]["n_ctx"]);
        self.max_batch = number(&props["total_slots"]);
        self.kv_tokens = self.context.saturating_mul(self.max_batch);
        Ok(())
    }

    async fn ollama(&mut self) -> Result<(), ServerError> {
        self.dialect = Dialect::Ollama;
        let (endpoint, model) = (&self.endpoint, json!({"model": self.model}));
        let post = |path| endpoint.request(Method::POST, path).json(&model).timeout(SILENCE_MAX);
        let shown = endpoint.json(post("/api/show")).await?;
        let lines = shown["modelfile"].as_str().unwrap_or_default().lines();
        self.sources =
            lines.filter_map(|line| line.strip_prefix("FROM ")).map(str::to_owned).collect();
        // It tells the context only of a model that it has loaded.
        endpoint.ask(post("/api/generate")).await?;
        let loaded = endpoint.json(endpoint.get("/api/ps")).await?;
        let mut loaded = loaded["models"].as_array().into_iter().flatten();
        let ours = loaded.find(|model| model["name"] == self.model.as_str());
        self.context = ours.map_or(0, |model| number(&model["context_length"]));
        // It does not tell OLLAMA_NUM_PARALLEL, which is small, and queues the rest.
        (self.max_batch, self.kv_tokens) = (4, self.context);
        Ok(())
    }

    pub(super) async fn health(&self) -> Health {
        let path = match self.dialect {
            Dialect::Vllm | Dialect::LlamaCpp => "/health",
            Dialect::Ollama | Dialect::Plain => "/v1/models",
        };
        match self.endpoint.get(path).send().await {
            Ok(response) if !response.status().is_server_error() => Health::Healthy,
            Ok(response) => {
                Health::Sick { reason: format!("its server answers {}", response.status()) }
            }
            Err(error) if error.is_connect() && !error.is_timeout() => {
                Health::Died { reason: format!("its server cannot be reached: {}", cause(&error)) }
            }
            Err(error) => {
                Health::Sick { reason: format!("its server does not answer: {}", cause(&error)) }
            }
        }
    }
}
