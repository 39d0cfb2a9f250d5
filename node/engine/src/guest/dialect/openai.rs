//! OpenAI's Completions and Chat Completions APIs.

use super::{
    Call, Dialect, Request, Spelling, add, add_options, chat, count, grammar, items, logit_bias,
    plain, seed, text, unsupported,
};
use crate::guest::reply::{self, Error, Reply};
use model::Conversation;
use protocol::constraint::{Form, TextForm};
use protocol::prompt::Refusal;
use serde_json::{Value, json};

const COMPLETIONS: &str = "/v1/completions";
const CHAT: &str = "/v1/chat/completions";

/// Only fields that the client has set are added to OpenAI's, because servers may refuse others.
#[derive(Default)]
pub(in crate::guest) struct OpenAi {
    /// The server renders messages.
    chat: bool,
    /// Of a known engine, which takes further fields.
    engine: Option<Spelling>,
}

pub(super) fn messages(engine: Option<Spelling>) -> Box<dyn Dialect> {
    Box::new(OpenAi { chat: true, engine })
}

/// A message as the API has it: arguments are JSON text, and results have no name.
fn message(message: &Value) -> Value {
    let mut message = message.clone();
    let calls = message.get_mut("tool_calls").and_then(Value::as_array_mut).into_iter().flatten();
    for arguments in calls.filter_map(|call| call.pointer_mut("/function/arguments")) {
        if !arguments.is_string() {
            *arguments = arguments.to_string().into();
        }
    }
    message.as_object_mut().map(|fields| fields.shift_remove("name"));
    message
}

/// llama.cpp ignores `json_object`, so a `known` engine always gets a schema.
fn response_format(form: &TextForm, known: bool) -> Result<Value, Refusal> {
    let schema = match form {
        TextForm::JsonObject => None,
        TextForm::JsonSchema(schema) => Some(schema),
        _ => return unsupported("other forms than JSON"),
    };
    if schema.is_none() && !known {
        return Ok(json!({"type": "json_object"}));
    }
    let (strict, schema) = (schema.is_some_and(|it| it.exact), grammar::schema(schema)?);
    Ok(
        json!({"type": "json_schema", "json_schema": {"name": "answer", "strict": strict, "schema": schema}}),
    )
}

impl OpenAi {
    fn add_conversation(
        &self,
        body: &mut Value,
        call: &Call<'_>,
        Conversation { messages, tools, variables }: &Conversation,
    ) -> Result<(), Refusal> {
        body["messages"] = messages.iter().map(message).collect();
        let mut tools: Vec<&Value> = tools.iter().collect();
        if let Some(calls) = chat::forced(call.job) {
            tools.retain(|tool| calls.tools.iter().any(|it| tool["function"]["name"] == *it.name));
            body["tool_choice"] = match &calls.tools[..] {
                [only] if !calls.parallel => {
                    json!({"type": "function", "function": {"name": only.name}})
                }
                _ => "required".into(),
            };
        }
        let format = match call.job.constraint.as_ref().map(|it| &it.form) {
            Some(Form::Text(form) | Form::TextOrCalls(form, _)) => {
                Some(response_format(form, self.engine.is_some())?)
            }
            _ => None,
        };
        let effort =
            variables.get("reasoning_effort").filter(|it| self.engine.is_none() && *it != "none");
        // Without a limit of the client's, the room is counted in bytes, and the server would refuse it.
        let limit = Some(call.max_tokens).filter(|tokens| *tokens < call.context);
        let name = if self.engine.is_some() { "max_tokens" } else { "max_completion_tokens" };
        add(
            body,
            [
                (name, limit.map(Value::from)),
                ("tools", (!tools.is_empty()).then(|| json!(tools))),
                ("response_format", format),
                ("reasoning_effort", effort.cloned()),
                ("chat_template_kwargs", self.engine.is_some().then(|| json!(variables))),
            ],
        );
        Ok(())
    }
}

impl Dialect for OpenAi {
    fn probe(&self, model: &str) -> (&'static str, Value) {
        if self.chat {
            let messages = json!([{"role": "user", "content": "Hi"}]);
            return (CHAT, json!({"model": model, "messages": messages, "max_tokens": 1}));
        }
        (COMPLETIONS, json!({"model": model, "prompt": "Hi", "max_tokens": 1}))
    }

    fn options(&self) -> &'static [&'static str] {
        self.engine.map_or(&[], |it| it.options)
    }

    fn for_messages(&self) -> Box<dyn Dialect> {
        messages(None)
    }

    fn request(&self, call: &Call<'_>) -> Result<Request, Refusal> {
        let (job, sampling, controls) = (call.job, call.job.sampling, &call.job.controls);
        plain(job)?;
        let mut body = json!({
            "model": call.model,
            "stream": true,
            "stream_options": {"include_usage": true},
            "temperature": sampling.temperature,
            "top_p": sampling.top_p,
        });
        let set = |value: f32| (value != 0.0).then(|| value.into());
        add(
            &mut body,
            [
                ("seed", seed(job)),
                ("frequency_penalty", set(controls.frequency_penalty)),
                ("presence_penalty", set(controls.presence_penalty)),
                ("repetition_penalty", controls.repetition_penalty.map(Value::from)),
                ("top_k", (sampling.top_k > 0).then(|| sampling.top_k.into())),
                ("min_p", set(sampling.min_p)),
                ("logit_bias", logit_bias(job)),
            ],
        );
        if let Some(Value::Object(all)) = self.engine.map(|it| super::sampling(job, it)) {
            all.into_iter().for_each(|(name, value)| body[name] = value);
        }
        add_options(&mut body, job, self.options());
        if let Some(conversation) = call.conversation {
            self.add_conversation(&mut body, call, conversation)?;
            return Ok(Request::new(CHAT, body, None));
        }
        if grammar::schema_only(job)?.is_some() {
            return unsupported("JSON answers");
        }
        (body["prompt"], body["max_tokens"]) = (call.text.into(), call.max_tokens.into());
        Ok(Request::new(COMPLETIONS, body, None))
    }

    fn read(&self, data: &str, reply: &mut Reply) -> Result<(), Error> {
        let event = &reply::event(data)?;
        let choice = &event["choices"][0];
        // Some servers answer a request for a stream with one whole message.
        let delta = choice.get("delta").unwrap_or(&choice["message"]);
        let piece = |value: &Value| text(value).unwrap_or_default();
        reply.text(&piece(&choice["text"]));
        let reasoning = text(&delta["reasoning_content"]).unwrap_or(piece(&delta["reasoning"]));
        let said =
            reply.chat.say(&reasoning, &(piece(&delta["content"]) + &piece(&delta["refusal"])));
        reply.text(&said);
        for call in items(&delta["tool_calls"]) {
            reply.chat.call(call["index"].as_u64(), &call["function"])?;
        }
        reply.is_moving |= delta.is_object();
        read_end(event, reply);
        if let Some(reason) = choice["finish_reason"].as_str() {
            let rest = reply.chat.end(reason == "length")?;
            reply.text(&rest);
        }
        Ok(())
    }
}

/// Takes the finish reason and the usage, if an event has them.
pub(super) fn read_end(event: &Value, reply: &mut Reply) {
    let usage = &event["usage"];
    let cached = [&usage["prompt_tokens_details"]["cached_tokens"], &event["timings"]["cache_n"]];
    reply.reason = text(&event["choices"][0]["finish_reason"]).or(reply.reason.take());
    reply.prompt_tokens = count(&usage["prompt_tokens"]).or(reply.prompt_tokens);
    reply.output_tokens = count(&usage["completion_tokens"]).or(reply.output_tokens);
    reply.cached_tokens = cached.into_iter().find_map(count).or(reply.cached_tokens);
}
