//! What differs between engines: their command line, their requests and their answers.

mod grammar;
mod openai;
pub(super) mod sglang;
pub(super) mod vllm;

pub(super) use openai::OpenAi;

use super::nixl::Handoff;
use super::reply::{Error, Reply};
use crate::api::Job;
use protocol::controls::Logprobs;
use protocol::hash::Token;
use protocol::prompt::Refusal;
use serde_json::{Map, Value, json};
use std::path::Path;

/// An engine's HTTP interface.
pub(super) trait Dialect: Send + Sync {
    /// A route that answers quickly while the engine is well.
    fn health(&self) -> &'static str;

    /// Whether prompts go as text instead of token ids.
    fn takes_text(&self) -> bool {
        false
    }

    /// Route and body of a request for one token, if the engine is to be tested with one.
    fn probe(&self, model: &str) -> Option<(&'static str, Value)>;

    /// A job as a request. What the engine would ignore is refused.
    fn request(&self, call: &Call<'_>) -> Result<Request, Refusal>;

    /// Adds one event of a stream to what it has said.
    fn read(&self, event: &Value, reply: &mut Reply) -> Result<(), Error>;
}

/// A job, and what the shell has decided about it.
pub(super) struct Call<'a> {
    pub(super) job: &'a Job,
    /// The server's name for the model.
    pub(super) model: &'a str,
    /// Never more than the context has room for, which servers refuse.
    pub(super) max_tokens: u32,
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
    /// The body but for its prompt, which goes into the field named here.
    pub(super) body: Value,
    pub(super) prompt: &'static str,
}

/// What an engine that the node starts is told.
pub(super) struct Setup<'a> {
    pub(super) model: &'a str,
    pub(super) revision: Option<&'a str>,
    pub(super) name: &'a str,
    pub(super) port: u16,
    /// ZeroMQ addresses for KV events and for their replay.
    pub(super) events: [&'a str; 2],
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

/// The sampling fields that vLLM and SGLang share. All are sent, because a model's files can change
/// their defaults.
fn sampling(job: &Job) -> Value {
    let (sampling, controls) = (job.sampling, &job.controls);
    let mut fields = json!({
        "temperature": sampling.temperature,
        "top_p": sampling.top_p.max(f32::MIN_POSITIVE),
        "top_k": if sampling.top_k == 0 { -1 } else { i64::from(sampling.top_k) },
        "min_p": sampling.min_p,
        "frequency_penalty": controls.frequency_penalty,
        "presence_penalty": controls.presence_penalty,
        "repetition_penalty": controls.repetition_penalty.unwrap_or(1.0),
        "stop_token_ids": job.limits.stop_tokens,
    });
    if let Some(biases) = logit_bias(job) {
        fields["logit_bias"] = biases;
    }
    fields
}

fn logit_bias(job: &Job) -> Option<Value> {
    let biases = job.controls.logit_bias.iter().map(|(token, by)| (token.0.to_string(), json!(by)));
    Some(biases.collect::<Map<String, Value>>()).filter(|map| !map.is_empty()).map(Value::from)
}

fn count(value: &Value) -> Option<u32> {
    value.as_u64()?.try_into().ok()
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
