//! A server's streamed answer: server-sent events, or Ollama's JSON lines.

use serde_json::Value;

/// Longest line of a stream.
const LINE_MAX: usize = 4 << 20;
/// Most characters of a server's error that are passed on.
const MESSAGE_MAX: usize = 400;

/// What a stream has said so far.
#[derive(PartialEq, Debug, Default)]
pub(super) struct Reply {
    /// New text, piece by piece, until it is taken.
    pub(super) pieces: Vec<String>,
    /// Its finish reason.
    pub(super) reason: Option<String>,
    pub(super) output_tokens: Option<u32>,
    pub(super) cached_tokens: Option<u32>,
    line: Vec<u8>,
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
    pub(super) fn push(&mut self, bytes: &[u8]) -> Result<(), String> {
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.line.extend_from_slice(part);
            if self.line.len() > LINE_MAX {
                return Err(format!("a line of its answer has more than {LINE_MAX} bytes"));
            }
            if part.ends_with(b"\n") {
                let line = std::mem::take(&mut self.line);
                self.take(String::from_utf8_lossy(&line).trim())?;
            }
        }
        Ok(())
    }

    fn take(&mut self, line: &str) -> Result<(), String> {
        if let Some(error) = line.strip_prefix("error:") {
            return Err(message(error));
        }
        let data = line.strip_prefix("data:").map(str::trim_start);
        let Some(data) = data.or(line.starts_with('{').then_some(line)) else { return Ok(()) };
        if data == "[DONE]" || data.is_empty() {
            return Ok(());
        }
        let json: Value = serde_json::from_str(data)
            .map_err(|error| format!("its answer is not JSON: {error}"))?;
        if !json["error"].is_null() || json["object"] == "error" {
            return Err(message(data));
        }
        let (choice, usage) = (&json["choices"][0], &json["usage"]);
        let text =
            |places: [&Value; 2]| places.into_iter().find_map(Value::as_str).map(str::to_owned);
        let count =
            |places: [&Value; 2]| places.into_iter().find_map(Value::as_u64)?.try_into().ok();
        self.pieces.extend(text([&choice["text"], &json["response"]]).filter(|t| !t.is_empty()));
        self.reason = text([&choice["finish_reason"], &json["done_reason"]]).or(self.reason.take());
        self.output_tokens =
            count([&usage["completion_tokens"], &json["eval_count"]]).or(self.output_tokens);
        let cached =
            [&usage["prompt_tokens_details"]["cached_tokens"], &json["timings"]["cache_n"]];
        self.cached_tokens = count(cached).or(self.cached_tokens);
        Ok(())
    }
}
