//! Finding out what a server is and what it serves.

use super::dialect::openai::OpenAi;
use super::dialect::{self, Dialect, Takes};
use super::endpoint::{ANSWER_MAX, Endpoint, LOAD_WITHIN, ServerError};
use super::events::Feed;
use super::{GuestKind, Settings};
use model::{Matcher, ModelText, Tokenizer};
use reqwest::Method;
use serde_json::{Value, json};
use std::time::Duration;

const MODELS: &str = "/v1/models";
/// Where that list may have a model's context.
const CONTEXT_FIELDS: [&str; 3] = ["max_model_len", "context_length", "context_window"];
/// What sets a server apart, beside the form of its requests.
#[derive(Default)]
pub(super) struct Quirks {
    /// It keeps the caches of different salts apart.
    pub(super) takes_salts: bool,
    /// Its text lacks the model's control tokens.
    pub(super) drops_control_tokens: bool,
    /// It has a chat template that the node cannot read.
    pub(super) has_own_template: bool,
    /// The model has sliding windows or a recurrent state, and the KV events do not tell of them.
    pub(super) hides_groups: bool,
    /// Its slots may share one context, and it does not tell.
    pub(super) may_share_slots: bool,
    /// It ends a stream without a word when a token has come about 30 times in a row.
    pub(super) cuts_repeats: bool,
    /// It can keep stop tokens only out of a whole request.
    pub(super) stops_at_min_tokens: bool,
    /// It answers 400 for its own faults too.
    pub(super) blames_clients: bool,
}

/// A route that answers quickly while the server is well. It may also show that the model has been replaced.
pub(super) struct Watch {
    pub(super) path: String,
    facts: fn(&Value, &str) -> Value,
    first: Value,
}

impl Watch {
    /// `facts` takes what must stay as it is from an answer, given the model's name.
    pub(super) fn new(
        path: String,
        facts: fn(&Value, &str) -> Value,
        answer: &Value,
        model: &str,
    ) -> Self {
        Self { path, facts, first: facts(answer, model) }
    }

    /// One that has only a status.
    pub(super) fn status(path: &str) -> Self {
        Self::new(path.into(), |_, _| Value::Null, &Value::Null, "")
    }

    pub(super) fn has_changed(&self, answer: &str, model: &str) -> bool {
        serde_json::from_str(answer).is_ok_and(|it| (self.facts)(&it, model) != self.first)
    }
}

fn listed(list: &Value, model: &str) -> Value {
    let entry = list["data"].as_array().into_iter().flatten().find(|it| it["id"] == model);
    json!(entry.map(|entry| [&entry["root"], &entry["max_model_len"]]))
}

/// The chat template in a file that an engine's flag names.
pub(super) fn template_file(path: &str) -> Option<String> {
    let is_small = |file: std::fs::Metadata| file.is_file() && file.len() <= ANSWER_MAX as u64;
    let is_jinja = !path.ends_with(".json") && std::fs::metadata(path).is_ok_and(is_small);
    is_jinja.then(|| std::fs::read_to_string(path).ok()).flatten().filter(|it| it.contains("{%"))
}

/// A server and one of its models. Numbers are 0 where it does not tell them.
pub struct Server {
    pub(super) endpoint: Endpoint,
    pub(super) kind: GuestKind,
    pub(super) dialect: Box<dyn Dialect>,
    pub(super) takes: Takes,
    pub(super) quirks: Quirks,
    pub(super) watch: Watch,
    /// Its process and process group, if the node started it.
    pub(super) pid: Option<u32>,
    pub(super) version: Option<String>,
    /// Where it publishes KV events, one for each data-parallel rank.
    pub(super) feeds: Vec<Feed>,
    /// Tokens of one of its blocks.
    pub(super) block_tokens: u32,
    /// Tokens that a cache of its own in host memory holds.
    pub(super) host_tokens: u32,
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
    /// The chat template that it uses, if it tells that.
    pub template: Option<String>,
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

impl Endpoint {
    /// Examines the model called `wanted`. With `or_only`, a server's only model does as well.
    pub(super) async fn examine(
        &self,
        &Settings { kind, stall, context, .. }: &Settings,
        wanted: &str,
        or_only: bool,
    ) -> Result<Server, ServerError> {
        let list = self.json(self.get(MODELS)).await?;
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
            dialect: Box::new(OpenAi::default()),
            takes: Takes::Text,
            quirks: Quirks::default(),
            // SGLang's `/health` generates a token, and so waits behind a long prefill.
            watch: Watch::new(MODELS.into(), listed, &list, &id(model)),
            template: None,
            host_tokens: 0,
            pid: None,
            version: None,
            feeds: Vec::new(),
            block_tokens: 0,
            nixl: false,
            lacking: Vec::new(),
            adapters: adapters.map(|it| (id(it), root(it).unwrap_or_default())).collect(),
            model: id(model),
            sources: root(model).into_iter().chain([id(model)]).collect(),
            context: CONTEXT_FIELDS.iter().map(|name| number(&model[name])).max().unwrap_or(0),
            max_batch: 0,
            kv_tokens: 0,
        };
        let owner = model["owned_by"].as_str().unwrap_or_default();
        match (kind, owner) {
            (GuestKind::Vllm | GuestKind::OpenAi, "vllm") => {
                dialect::vllm::examine(&mut server).await;
            }
            (GuestKind::Sglang, "sglang") => dialect::sglang::examine(&mut server, stall).await?,
            (GuestKind::OpenAi, "sglang")
                if dialect::sglang::examine(&mut server, stall).await.is_ok() => {}
            (GuestKind::OpenAi, owner) => {
                // Only vLLM and SGLang take an adapter's name.
                server.adapters.clear();
                match owner {
                    "llamacpp" => dialect::llama_cpp::examine(&mut server).await?,
                    "tensorrt_llm" => dialect::trtllm::examine(&mut server, stall).await?,
                    _ if dialect::ollama::is_ollama(&server).await => {
                        dialect::ollama::examine(&mut server, context).await?;
                    }
                    _ => server.quirks.drops_control_tokens = true,
                }
            }
            (_, owner) => {
                let what = format_args!("is not {} (its model is owned by {owner:?})", kind.name());
                return Err(
                    self.error(what, "use --engine vllm, sglang or openai, whichever it is")
                );
            }
        }
        // Other servers may give embeddings of a model that generates too.
        let may_pool = match owner {
            "sglang" => self
                .json(self.get("/model_info"))
                .await
                .is_ok_and(|it| it["is_generation"] == false),
            _ => matches!(owner, "vllm" | "llamacpp"),
        };
        if may_pool {
            dialect::pooling::examine(&mut server, stall).await;
        }
        Ok(server)
    }
}

impl Server {
    /// Notes for `status` what it cannot do, with the remedy.
    pub fn lacks(&mut self, what: impl Into<String>) {
        self.lacking.push(what.into());
    }

    /// Whether its model gives embeddings or reranks.
    pub fn is_pooling(&self) -> bool {
        self.takes == Takes::Inputs
    }

    /// Engines behind its one address, each with a cache of its own.
    pub fn ranks(&self) -> u32 {
        self.feeds.len().max(1) as u32
    }

    pub(super) fn speaks(&mut self, dialect: impl Dialect + 'static, takes: Takes) {
        (self.dialect, self.takes) = (Box::new(dialect), takes);
    }

    /// False for an unknown version.
    pub(super) fn is_at_least(&self, version: (u32, u32)) -> bool {
        let mut numbers = self.version.iter().flat_map(|it| it.split('.')).map(str::parse::<u32>);
        matches!((numbers.next(), numbers.next()), (Some(Ok(a)), Some(Ok(b))) if (a, b) >= version)
    }

    /// What the node has built on. If it differs after a restart, the model must be read anew.
    pub fn facts(&self) -> Value {
        let changed = |path| std::fs::metadata(path).and_then(|file| file.modified()).ok();
        let files: Vec<_> = self.sources.iter().map(changed).collect();
        let Self { model, sources, template, context, max_batch, adapters, watch, quirks, .. } =
            self;
        let kind = json!([self.takes, quirks.drops_control_tokens, quirks.hides_groups]);
        json!([model, sources, files, template, context, max_batch, adapters, watch.first, kind])
    }

    /// Why the node cannot render prompts for it with this model's files, if it cannot. `needs_control_tokens`
    /// says that the model's reasoning or calls are marked with them.
    pub async fn obstacle(
        &self,
        model: &ModelText,
        needs_control_tokens: bool,
    ) -> Option<&'static str> {
        let Quirks { drops_control_tokens, has_own_template, may_share_slots, .. } = self.quirks;
        Some(if has_own_template && model.template().source().is_none() {
            "only the server has the model's chat template"
        } else if drops_control_tokens && needs_control_tokens {
            "the server's text lacks the control tokens that mark this model's reasoning or calls"
        } else if self.takes == Takes::Text && Matcher::new(model.tokenizer()).is_none() {
            "the model's tokenizer is neither byte-level nor has byte fallback"
        } else if may_share_slots && !self.has_vocabulary(model.tokenizer()).await {
            "the server's tokenizer is not that of the model's files"
        } else {
            return None;
        })
    }

    /// Asks llama.cpp, whose file may have been converted from other ones.
    async fn has_vocabulary(&self, tokenizer: &Tokenizer) -> bool {
        const SAMPLE: &str = "The quick brown fox returns 1234 values, and internationalization.";
        let body = json!({"model": self.model, "tokens": tokenizer.encode(SAMPLE, false)});
        let request = self.endpoint.request(Method::POST, "/detokenize").timeout(LOAD_WITHIN);
        let answer = self.endpoint.json(request.json(&body)).await.unwrap_or_default();
        answer["content"].as_str().map(str::trim) == Some(SAMPLE)
    }

    /// From now on it gets messages instead of rendered prompts.
    pub(super) fn pass_messages(&mut self, why: &str) {
        self.dialect = self.dialect.for_messages();
        // What an interface for token ids lacks no longer matters.
        self.lacking.retain(|_| self.takes != Takes::Tokens);
        (self.takes, self.nixl, self.quirks.takes_salts) = (Takes::Messages, false, false);
        self.feeds.clear();
        self.adapters.clear();
        self.lacks(format!(
            "the server renders messages itself, because {why}. Lost are: exact token counts before an \
             answer, streams that go on elsewhere, answers that the client begins, log probabilities, \
             priorities within the server, and shared or separate caches"
        ));
    }

    /// Has it generate one token.
    pub(super) async fn probe(&self, within: Duration) -> Result<(), ServerError> {
        let (path, body) = self.dialect.probe(&self.model);
        let request = self.endpoint.request(Method::POST, path).json(&body).timeout(within);
        let help = "see the engine's log, and restart it if it hangs";
        let error = |error: ServerError| ServerError {
            message: format!("a test request failed: {}", error.message),
            help,
            ..error
        };
        self.endpoint.ask(request).await.map(drop).map_err(error)
    }
}
