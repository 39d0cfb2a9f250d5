//! A job as a server's request.

use super::server::{Dialect, Server};
use crate::api::Job;
use protocol::constraint::{Constraint, Form, Lead, TextForm};
use protocol::hash::PrefixHash;
use protocol::prompt::Refusal;
use serde_json::{Map, Value, json};

fn unsupported<T>(what: &str) -> Result<T, Refusal> {
    Err(Refusal::Unsupported(format!(
        "this model runs on an external server, which cannot be asked for {what}"
    )))
}

/// The most tokens to ask for. Servers refuse more than their context has room for.
pub(super) fn max_tokens(server: &Server, job: &Job) -> u32 {
    let prompt = u32::try_from(job.prompt.len()).unwrap_or(u32::MAX);
    job.limits.max_tokens.min(server.context.saturating_sub(prompt))
}

/// The body, but for its `prompt`. What the server would ignore is refused.
pub(super) fn body(server: &Server, job: &Job, salt: PrefixHash) -> Result<Value, Refusal> {
    let (dialect, sampling, controls) = (server.dialect, job.sampling, &job.controls);
    if controls.logprobs.is_some() {
        return unsupported("log probabilities");
    }
    if controls.lora.is_some() {
        return unsupported("LoRA adapters");
    }
    let repetition = controls.repetition_penalty;
    let mut body = json!({
        "temperature": sampling.temperature,
        "top_p": sampling.top_p,
        "seed": sampling.seed % (1 << 31),
        "frequency_penalty": controls.frequency_penalty,
        "presence_penalty": controls.presence_penalty,
    });
    // Known servers get every value, because their defaults differ from the API's.
    let mut set = |key: &str, value: Value, asked: bool| {
        if asked || dialect != Dialect::Plain {
            body[key] = value;
        }
    };
    let all = dialect == Dialect::Vllm && sampling.top_k == 0;
    set("top_k", if all { json!(-1) } else { json!(sampling.top_k) }, sampling.top_k > 0);
    set("min_p", json!(sampling.min_p), sampling.min_p > 0.0);
    let penalty = match dialect {
        Dialect::LlamaCpp | Dialect::Ollama => "repeat_penalty",
        Dialect::Vllm | Dialect::Plain => "repetition_penalty",
    };
    set(penalty, json!(repetition.unwrap_or(1.0)), repetition.is_some());
    if dialect == Dialect::Ollama {
        body["num_predict"] = max_tokens(server, job).into();
        body["stop"] = json!([]);
        body = json!({"options": body, "raw": true, "truncate": false, "shift": false});
    } else {
        body["max_tokens"] = max_tokens(server, job).into();
        body["stream_options"] = json!({"include_usage": true});
    }
    (body["model"], body["stream"]) = (server.model.as_str().into(), true.into());
    if dialect == Dialect::Vllm {
        body["cache_salt"] = format!("{:032x}", salt.0).into();
    }
    if !controls.logit_bias.is_empty() {
        if dialect == Dialect::Ollama {
            return unsupported("logit_bias");
        }
        let biases = controls.logit_bias.iter().map(|(token, by)| (token.0.to_string(), json!(by)));
        body["logit_bias"] = biases.collect::<Map<String, Value>>().into();
    }
    if let Some(constraint) = &job.constraint {
        let schema = schema(constraint, job.resumed)?;
        match dialect {
            Dialect::Vllm => {
                let schema = json!({"name": "answer", "schema": schema});
                body["response_format"] = json!({"type": "json_schema", "json_schema": schema});
            }
            Dialect::LlamaCpp => body["json_schema"] = schema,
            Dialect::Ollama => body["format"] = schema,
            Dialect::Plain => return unsupported("JSON answers"),
        }
    }
    Ok(body)
}

/// A server applies a schema from its first token to its last.
fn schema(constraint: &Constraint, resumed: u32) -> Result<Value, Refusal> {
    match (&constraint.lead, &constraint.form) {
        _ if resumed > 0 => unsupported("the rest of a JSON answer"),
        (Lead::Through(_), _) => unsupported("JSON answers after reasoning"),
        (_, Form::Calls(_)) => unsupported("a tool_choice that forces a call"),
        (_, Form::TextOrCalls(..)) => unsupported("JSON answers together with tools"),
        (_, Form::Text(TextForm::JsonObject)) => Ok(json!({"type": "object"})),
        (_, Form::Text(TextForm::JsonSchema(schema))) => {
            serde_json::from_str(&schema.text).or_else(|_| unsupported("this schema"))
        }
    }
}
