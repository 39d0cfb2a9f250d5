//! A server's streamed answer: server-sent events, or Ollama's JSON lines.

use super::dialect::Dialect;
use protocol::controls::Logprobs;
use protocol::hash::Token;
use serde_json::Value;

/// Longest line of a stream. SGLang can repeat the whole answer in each.
const LINE_MAX: usize = 64 << 20;
/// Most characters of a server's error that are passed on.
const MESSAGE_MAX: usize = 400;

/// What a stream has said so far.
#[derive(PartialEq, Debug, Default)]
pub(super) struct Reply {
    /// New text, piece by piece, until it is taken.
    pub(super) pieces: Vec<String>,
    /// New tokens from a server that tells them, with their log probabilities if those were asked for.
    pub(super) tokens: Vec<Token>,
    pub(super) logprobs: Vec<Logprobs>,
    /// Its finish reason.
    pub(super) reason: Option<String>,
    pub(super) output_tokens: Option<u32>,
    pub(super) cached_tokens: Option<u32>,
    /// Where it holds the prompt's blocks for another engine.
    pub(super) held: Option<Value>,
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
    /// Takes the next bytes of the stream. `Err` is the server's error, or what is wrong with them.
    pub(super) fn push(&mut self, bytes: &[u8], dialect: &dyn Dialect) -> Result<(), Error> {
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.line.extend_from_slice(part);
            if self.line.len() > LINE_MAX {
                return Err(Error::new(format!("a line of its answer is over {LINE_MAX} bytes")));
            }
            if part.ends_with(b"\n") {
                let line = std::mem::take(&mut self.line);
                self.take(String::from_utf8_lossy(&line).trim(), dialect)?;
            }
        }
        Ok(())
    }

    fn take(&mut self, line: &str, dialect: &dyn Dialect) -> Result<(), Error> {
        if let Some(error) = line.strip_prefix("error:") {
            return Err(Error::new(message(error)));
        }
        let data = line.strip_prefix("data:").map(str::trim_start);
        let Some(data) = data.or(line.starts_with('{').then_some(line)) else { return Ok(()) };
        if data == "[DONE]" || data.is_empty() {
            return Ok(());
        }
        let json: Value = serde_json::from_str(data)
            .map_err(|error| Error::new(format!("its answer is not JSON: {error}")))?;
        if !json["error"].is_null() || json["object"] == "error" {
            let status = json.get("code").unwrap_or(&json["error"]["code"]);
            return Err(Error::with_status(message(data), status));
        }
        dialect.read(&json, self)
    }
}
