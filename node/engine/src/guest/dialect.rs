//! What differs between engines: their command line, their requests and their answers.

pub(super) mod chat;
mod grammar;
pub(super) mod llama_cpp;
pub(super) mod ollama;
pub(super) mod openai;
pub(super) mod pooling;
pub(super) mod sglang;
pub(super) mod trtllm;
pub(super) mod vllm;

use super::nixl::Handoff;
use super::reply::{Error, Reply};
use crate::api::Job;
use model::Conversation;
use protocol::controls::{Logprobs, Options};
use protocol::hash::Token;
use protocol::image::Layout;
use protocol::prompt::Refusal;
use serde_json::{Map, Value, json};
use std::path::Path;

/// An engine's HTTP interface.
pub(super) trait Dialect: Send + Sync {
    /// Route and body of a request for one token.
    fn probe(&self, model: &str) -> (&'static str, Value);

    /// A job as a request. What the engine would ignore is refused.
    fn request(&self, call: &Call<'_>) -> Result<Request, Refusal>;

    /// The options that it applies.
    fn options(&self) -> &'static [&'static str] {
        &[]
    }

    /// Whether [`Self::request`] passes images on.
    fn takes_images(&self) -> bool {
        false
    }

    /// A request whose answer shows what it makes of a placeholder for the image at this `data:` URL.
    fn layout_request(
        &self,
        _model: &str,
        _placeholder: &[Token],
        _url: String,
        _salt: &str,
    ) -> Option<Request> {
        None
    }

    /// Reads that answer.
    fn layout(&self, _answer: &Value) -> Option<Layout> {
        None
    }

    /// The dialect in which the same server takes messages.
    fn for_messages(&self) -> Box<dyn Dialect>;

    /// Adds one event of a stream to what it has said.
    fn read(&self, data: &str, reply: &mut Reply) -> Result<(), Error>;
}

/// The form in which a server gets prompts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Takes {
    Tokens,
    Text,
    /// And text for plain completions.
    Messages,
    /// To embed or rerank. It generates nothing.
    Inputs,
}

/// A job, and what the shell has decided about it.
pub(super) struct Call<'a> {
    pub(super) job: &'a Job,
    /// The server's name for the model.
    pub(super) model: &'a str,
    /// Never more than the context has room for, which servers refuse.
    pub(super) max_tokens: u32,
    /// The server's context, in its tokens.
    pub(super) context: u32,
    /// The prompt as text, unless the server takes token ids.
    pub(super) text: &'a str,
    pub(super) conversation: Option<&'a Conversation>,
    pub(super) salt: &'a str,
    /// The data-parallel rank, where there are several.
    pub(super) rank: Option<u32>,
    /// What the connector asks for its blocks by.
    pub(super) loan: Option<&'a str>,
    pub(super) handoff: Option<&'a Handoff>,
}

pub(super) struct Request {
    pub(super) path: &'static str,
    pub(super) header: Option<(&'static str, String)>,
    pub(super) body: Value,
    /// The field that is added for the prompt's token ids.
    pub(super) tokens: Option<&'static str>,
}

impl Request {
    fn new(path: &'static str, body: Value, tokens: Option<&'static str>) -> Self {
        Self { path, header: None, body, tokens }
    }
}

/// What an engine that the node starts is told.
pub(super) struct Setup<'a> {
    pub(super) model: &'a str,
    pub(super) revision: Option<&'a str>,
    pub(super) name: &'a str,
    pub(super) port: u16,
    /// ZeroMQ addresses for KV events and for their replay.
    pub(super) events: [&'a str; 2],
    /// A file with the engine's key, as SGLang reads it.
    pub(super) key_file: &'a Path,
    /// The connector's socket, if it is to be used.
    pub(super) connector: Option<&'a Path>,
    /// NixlConnector runs beside it.
    pub(super) nixl: bool,
}

/// A flag with its value, if it has one. The user's own flag of that name replaces it.
pub(super) type Flag = (&'static str, Option<String>);

fn unsupported<T>(what: &str) -> Result<T, Refusal> {
    Err(Refusal::Unsupported(format!(
        "this model runs on an external server, which cannot be asked for {what}"
    )))
}

/// How engines differ in their sampling fields.
#[derive(Clone, Copy)]
pub(super) struct Spelling {
    /// The value that turns this filter off.
    top_k: i64,
    repetition_penalty: &'static str,
    /// The options that their Chat Completions take.
    options: &'static [&'static str],
}

const VLLM: Spelling = Spelling {
    top_k: -1,
    repetition_penalty: "repetition_penalty",
    options: &["ignore_eos", "min_tokens"],
};
const LLAMA_CPP: Spelling = Spelling {
    top_k: 0,
    repetition_penalty: "repeat_penalty",
    options: llama_cpp::OPTIONS.split_at(1).1,
};

/// All sampling fields are sent, because a model's files can change their defaults.
fn sampling(job: &Job, Spelling { top_k, repetition_penalty, .. }: Spelling) -> Value {
    let (sampling, controls) = (job.sampling, &job.controls);
    let mut fields = json!({
        "temperature": sampling.temperature,
        "top_p": sampling.top_p.max(f32::MIN_POSITIVE),
        "top_k": if sampling.top_k == 0 { top_k } else { sampling.top_k.min(i32::MAX as u32).into() },
        "min_p": sampling.min_p,
        "frequency_penalty": controls.frequency_penalty,
        "presence_penalty": controls.presence_penalty,
        repetition_penalty: controls.repetition_penalty.unwrap_or(1.0),
    });
    if let Some(biases) = logit_bias(job) {
        fields["logit_bias"] = biases;
    }
    fields
}

/// Adds those of a job's options that have one of these names.
fn add_options(fields: &mut Value, job: &Job, names: &[&str]) {
    let Options { ignore_eos, min_tokens, native, .. } = &job.controls.options;
    let left = min_tokens.saturating_sub(job.resumed).min(job.limits.max_tokens);
    let own = [
        ("ignore_eos", ignore_eos.then(|| true.into())),
        ("min_tokens", (left > 0).then(|| left.into())),
    ];
    let native = native.iter().map(|(name, json)| (name.as_str(), serde_json::from_str(json).ok()));
    for field in own.into_iter().chain(native).filter(|(name, _)| names.contains(name)) {
        add(fields, [field]);
    }
}

/// The sampling fields of llama.cpp, whose penalties otherwise see only the last 64 tokens.
fn llama_cpp_sampling(call: &Call<'_>) -> Value {
    let mut fields = sampling(call.job, LLAMA_CPP);
    let neutral = [("frequency_penalty", 0.0), ("presence_penalty", 0.0), ("repeat_penalty", 1.0)];
    let has_penalty = neutral.iter().any(|(name, value)| fields[name] != *value);
    add(
        &mut fields,
        [("repeat_last_n", has_penalty.then(|| call.context.into())), ("seed", seed(call.job))],
    );
    fields
}

/// The client's seed, in a range that every server takes.
fn seed(job: &Job) -> Option<Value> {
    job.sampling.chosen_seed().map(|seed| (seed % (1 << 31)).into())
}

/// Adds fields to an object, but for those without a value.
fn add<const N: usize>(object: &mut Value, fields: [(&str, Option<Value>); N]) {
    for (name, value) in fields {
        value.into_iter().for_each(|value| object[name] = value);
    }
}

/// Refuses what only engines with an interface for token ids can do.
fn plain(job: &Job) -> Result<(), Refusal> {
    match &job.controls {
        controls if controls.logprobs.is_some() => unsupported("log probabilities"),
        controls if controls.lora.is_some() => unsupported("LoRA adapters"),
        _ => Ok(()),
    }
}

fn logit_bias(job: &Job) -> Option<Value> {
    let biases = job.controls.logit_bias.iter().map(|(token, by)| (token.0.to_string(), json!(by)));
    Some(biases.collect::<Map<String, Value>>()).filter(|map| !map.is_empty()).map(Value::from)
}

fn count(value: &Value) -> Option<u32> {
    value.as_u64()?.try_into().ok()
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn tokens(ids: &[Value]) -> Result<Vec<Token>, Error> {
    let tokens: Option<Vec<Token>> = ids.iter().map(|id| count(id).map(Token)).collect();
    tokens.ok_or_else(|| Error::new("its answer has a token id that is not a number"))
}

/// JSON has no minus infinity, so engines write `null` or -9999.
fn logprobs<'a>(chosen: &Value, top: impl Iterator<Item = (Option<u32>, &'a Value)>) -> Logprobs {
    let number = |value: &Value| value.as_f64().unwrap_or(-9999.0) as f32;
    let mut top: Vec<_> = top.filter_map(|(id, value)| Some((Token(id?), number(value)))).collect();
    top.sort_by(|a, b| b.1.total_cmp(&a.1));
    Logprobs { chosen: number(chosen), top }
}
