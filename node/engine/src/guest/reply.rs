//! A server's streamed answer: server-sent events, or Ollama's JSON lines.

use super::dialect::{Dialect, chat};
use model::Matcher;
use protocol::controls::Logprobs;
use protocol::hash::Token;
use serde_json::Value;
use std::sync::Arc;

/// Longest line of a stream. SGLang can repeat the whole answer in each.
const LINE_MAX: usize = 64 << 20;
/// Most characters of a server's error that are passed on.
const MESSAGE_MAX: usize = 400;

/// What a stream has said so far.
#[derive(Default)]
pub(super) struct Reply {
    /// New tokens until they are taken, with their log probabilities if those were asked for.
    pub(super) tokens: Vec<Token>,
    pub(super) logprobs: Vec<Logprobs>,
    /// Its finish reason.
    pub(super) reason: Option<String>,
    pub(super) prompt_tokens: Option<u32>,
    pub(super) output_tokens: Option<u32>,
    pub(super) cached_tokens: Option<u32>,
    /// Of the cached ones, those from the engine's host memory and from its storage.
    pub(super) offloaded_tokens: [u32; 2],
    /// Where it holds the prompt's blocks for another engine.
    pub(super) held: Option<Value>,
    pub(super) chat: chat::Writer,
    /// The server has generated something, although there may be no token yet.
    pub(super) is_moving: bool,
    matcher: Option<Arc<Matcher>>,
    line: Vec<u8>,
}

/// An error in a stream.
#[derive(PartialEq, Debug)]
pub(super) struct Error {
    pub(super) message: String,
    /// The HTTP status that the server gives it; 0 if none.
    pub(super) status: u16,
}

impl Error {
    pub(super) fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), status: 0 }
    }

    pub(super) fn with_status(message: String, status: &Value) -> Self {
        Self { message, status: status.as_u64().and_then(|n| n.try_into().ok()).unwrap_or(0) }
    }
}

/// The message in the body of an error.
pub(super) fn message(body: &str) -> String {
    let json: Value = serde_json::from_str(body).unwrap_or_default();
    let places = [&json["error"]["message"], &json["error"], &json["message"], &json["detail"]];
    let message = places.into_iter().find_map(Value::as_str).unwrap_or(body);
    let blank = |c: char| if c.is_control() { ' ' } else { c };
    message.trim().chars().take(MESSAGE_MAX).map(blank).collect()
}

impl Reply {
    /// `matcher` turns text back into tokens.
    pub(super) fn new(matcher: Option<Arc<Matcher>>, chat: chat::Writer) -> Self {
        Self { matcher, chat, ..Self::default() }
    }

    /// Takes a piece of the answer that came as text.
    pub(super) fn text(&mut self, piece: &str) {
        self.tokens.extend(self.matcher.iter().flat_map(|matcher| matcher.tokens(piece)));
    }

    /// Whether the answer is whole or has reached its limit. Other reasons say that it was broken off.
    pub(super) fn has_ended(&self) -> bool {
        let broken = ["abort", "error", "cancelled", "timeout", "not_finished"];
        self.reason.as_deref().is_some_and(|reason| !broken.contains(&reason))
    }

    /// The id of the token that has this text.
    pub(super) fn token_of(&self, text: &str) -> Option<u32> {
        let [token] = self.matcher.as_ref()?.tokens(text)[..] else { return None };
        Some(token.0)
    }

    /// Takes the next bytes of the stream. `Err` is the server's error, or what is wrong with them.
    pub(super) fn push(&mut self, bytes: &[u8], dialect: &dyn Dialect) -> Result<(), Error> {
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            if self.line.len() + part.len() > LINE_MAX {
                return Err(Error::new(format!("a line of its answer is over {LINE_MAX} bytes")));
            }
            if !part.ends_with(b"\n") {
                self.line.extend_from_slice(part);
            } else if self.line.is_empty() {
                self.take(part, dialect)?;
            } else {
                let line = [std::mem::take(&mut self.line).as_slice(), part].concat();
                self.take(&line, dialect)?;
            }
        }
        Ok(())
    }

    fn take(&mut self, line: &[u8], dialect: &dyn Dialect) -> Result<(), Error> {
        // The lossy conversion is slow even for valid text.
        let line = str::from_utf8(line).map_or_else(|_| String::from_utf8_lossy(line), Into::into);
        let line = line.trim();
        if let Some(error) = line.strip_prefix("error:") {
            return Err(Error::new(message(error)));
        }
        let data = line.strip_prefix("data:").map(str::trim_start);
        let Some(data) = data.or(line.starts_with('{').then_some(line)) else { return Ok(()) };
        if data == "[DONE]" || data.is_empty() {
            return Ok(());
        }
        dialect.read(data, self)
    }
}

/// An event, unless it is the server's error.
pub(super) fn event(data: &str) -> Result<Value, Error> {
    let json: Value = serde_json::from_str(data)
        .map_err(|error| Error::new(format!("its answer is not JSON: {error}")))?;
    if !json["error"].is_null() || json["object"] == "error" {
        let status = json.get("code").or(json.get("status")).unwrap_or(&json["error"]["code"]);
        return Err(Error::with_status(message(data), status));
    }
    Ok(json)
}
