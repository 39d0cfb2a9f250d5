//! A Chat Completions answer as chunks.

use super::{Frame, call_id, finish_reason, usage};
use crate::error::{ApiError, Dialect};
use crate::logprobs;
use crate::sse::{Writer, event};
use crate::stream::{Ending, Piece, Usage};
use serde_json::{Value, json};
use std::fmt::{Display, Write};

/// Writes chunks.
pub(crate) struct ChatWriter {
    frame: Frame,
    include_usage: bool,
    /// The beginning of every chunk, up to its choices.
    head: String,
    /// For the next chunk.
    logprobs: Value,
}

impl ChatWriter {
    pub(crate) fn new(frame: Frame, include_usage: bool) -> Self {
        let head = format!(
            r#"data: {{"id":{},"object":"chat.completion.chunk","created":{},"model":{},"choices":"#,
            Value::from(frame.id()),
            frame.created,
            Value::from(frame.model.as_str()),
        );
        Self { frame, include_usage, head, logprobs: Value::Null }
    }

    fn chunk(
        &mut self,
        delta: impl Display,
        finish: Option<&str>,
        nvext: Option<&Value>,
        out: &mut String,
    ) {
        let (finish, logprobs) = (finish.map_or(Value::Null, Value::from), self.logprobs.take());
        let choice = format_args!(
            r#"[{{"index":0,"delta":{delta},"logprobs":{logprobs},"finish_reason":{finish}}}]"#
        );
        self.write(choice, self.include_usage.then_some(&Value::Null), nvext, out);
    }

    fn write(
        &self,
        choices: impl Display,
        usage: Option<&Value>,
        nvext: Option<&Value>,
        out: &mut String,
    ) {
        let _ = write!(out, "{}{choices}", self.head);
        for (name, value) in [("usage", usage), ("nvext", nvext)] {
            if let Some(value) = value {
                let _ = write!(out, r#","{name}":{value}"#);
            }
        }
        out.push_str("}\n\n");
    }

    fn delta(&mut self, delta: impl Display, out: &mut String) {
        self.chunk(delta, None, None, out);
    }

    /// Without a JSON object, which would be built for every token.
    fn text(&mut self, field: &str, text: &str, out: &mut String) {
        self.delta(format_args!(r#"{{"{field}":{}}}"#, Value::from(text)), out);
    }
}

impl Writer for ChatWriter {
    fn open(&mut self, out: &mut String) {
        self.delta(json!({ "role": "assistant", "content": "" }), out);
    }

    fn began(&mut self, _: &Usage, _: &mut String) {}

    fn piece(&mut self, piece: &Piece, out: &mut String) {
        let delta = match piece {
            Piece::Logprobs(tokens) => {
                self.logprobs = logprobs::chat(tokens);
                return;
            }
            Piece::Text(text) => return self.text("content", text, out),
            Piece::Reasoning(text) => return self.text("reasoning_content", text, out),
            Piece::CallStart { index, name } => json!({ "tool_calls": [{
                "index": index,
                "id": call_id(&self.frame.request, *index),
                "type": "function",
                "function": { "name": name, "arguments": "" },
            }] }),
            Piece::CallArguments { index, fragment } => json!({ "tool_calls": [{
                "index": index,
                "function": { "arguments": fragment },
            }] }),
        };
        self.delta(delta, out);
    }

    fn heartbeat(&mut self, out: &mut String) {
        self.delta(json!({}), out);
    }

    /// What `nvext` tells stands on the last chunk.
    fn ended(&mut self, ending: &Ending, nvext: Option<Value>, out: &mut String) {
        let finish = Some(finish_reason(&ending.reason));
        if self.include_usage {
            self.chunk(json!({}), finish, None, out);
            self.write("[]", Some(&usage(&ending.usage)), nvext.as_ref(), out);
        } else {
            self.chunk(json!({}), finish, nvext.as_ref(), out);
        }
        out.push_str("data: [DONE]\n\n");
    }

    fn failed(&mut self, error: &ApiError, _: &Usage, out: &mut String) {
        event(None, &error.body(Dialect::OpenAi, &self.frame.request, true), out);
        out.push_str("data: [DONE]\n\n");
    }
}
