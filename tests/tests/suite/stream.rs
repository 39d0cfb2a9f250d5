//! Reads a streamed answer as it comes, so that a test can act in the middle of it.

use crate::kit::{Cluster, PATIENCE};
use load::client::Dialect;
use serde_json::{Value, json};

/// A streamed answer under way. Dropping it hangs up.
pub(crate) struct Stream {
    response: reqwest::Response,
    text: String,
}

/// A body that generates `max_tokens` tokens; streamed or not.
pub(crate) fn body(cluster: &Cluster, text: &str, max_tokens: u32, stream: bool) -> Value {
    json!({
        "model": cluster.model,
        "messages": [{ "role": "user", "content": text }],
        "max_tokens": max_tokens,
        "temperature": 0,
        "stream": stream,
        "nvext": { "extra_fields": ["route", "token_ids"] },
    })
}

/// The path of a dialect.
pub(crate) fn path(dialect: Dialect) -> &'static str {
    match dialect {
        Dialect::Chat => "/v1/chat/completions",
        Dialect::Messages => "/v1/messages",
    }
}

impl Stream {
    /// Sends a body to a node; the answer must be a stream.
    pub(crate) async fn open(
        cluster: &Cluster,
        node: usize,
        dialect: Dialect,
        body: &Value,
    ) -> Self {
        let request = cluster.http.post(cluster.url(node, path(dialect))).json(body);
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), 200);
        Self { response, text: String::new() }
    }

    /// Reads until generated text has come.
    pub(crate) async fn content(&mut self) {
        let begun = |text: &str| text.contains("text_delta") || has_content(text);
        while !begun(&self.text) {
            assert!(self.more().await, "the stream ended before content came: {}", self.text);
        }
    }

    /// Reads to the end; returns the data of all events. The connection must not break.
    pub(crate) async fn rest(mut self) -> Vec<String> {
        while self.more().await {}
        let data = self.text.lines().filter_map(|line| line.strip_prefix("data: "));
        data.map(str::to_owned).collect()
    }

    async fn more(&mut self) -> bool {
        let chunk = tokio::time::timeout(PATIENCE, self.response.chunk()).await;
        match chunk.expect("the stream goes on").expect("the connection holds") {
            Some(bytes) => {
                self.text.push_str(&String::from_utf8_lossy(&bytes));
                true
            }
            None => false,
        }
    }
}

/// Whether a Chat chunk with text has come: the first one has the role and no text.
fn has_content(text: &str) -> bool {
    text.matches("\"content\":\"").count() > text.matches("\"content\":\"\"").count()
}

/// What the events of a Chat stream come to.
#[derive(PartialEq, Debug, Default)]
pub(crate) struct Said {
    /// Reasoning, text, and the names and arguments of calls.
    pub(crate) text: String,
    pub(crate) logprobs: Vec<Value>,
    /// The finish reason, or the error.
    pub(crate) end: Value,
    /// Tokens of prompt and answer.
    pub(crate) usage: [Value; 2],
}

impl Stream {
    /// Reads a Chat stream to its end; returns its `nvext.route` too.
    pub(crate) async fn said(self) -> (Said, Value) {
        let (mut said, mut route) = (Said::default(), Value::Null);
        for event in self.rest().await.iter().filter(|data| *data != "[DONE]") {
            let event: Value = serde_json::from_str(event).unwrap();
            let (choice, usage) = (&event["choices"][0], &event["usage"]);
            let (delta, call) = (&choice["delta"], &choice["delta"]["tool_calls"][0]["function"]);
            let texts =
                [&delta["reasoning_content"], &delta["content"], &call["name"], &call["arguments"]];
            said.text.extend(texts.into_iter().filter_map(Value::as_str));
            said.logprobs
                .extend(choice["logprobs"]["content"].as_array().into_iter().flatten().cloned());
            let [prompt, answer] = &mut said.usage;
            for (place, value) in [
                (&mut said.end, &choice["finish_reason"]),
                (prompt, &usage["prompt_tokens"]),
                (answer, &usage["completion_tokens"]),
                (&mut route, &event["nvext"]["route"]),
            ] {
                if !value.is_null() {
                    *place = value.clone();
                }
            }
            if let Some(error) = event.get("error") {
                said.end = error["message"].clone();
            }
        }
        (said, route)
    }
}

/// A streamed Chat request with usage, and with the fields of `more`.
pub(crate) async fn chat(cluster: &Cluster, text: &str, max_tokens: u32, more: Value) -> Stream {
    let mut body = body(cluster, text, max_tokens, true);
    body["stream_options"] = json!({"include_usage": true});
    body.as_object_mut().unwrap().extend(more.as_object().cloned().unwrap_or_default());
    Stream::open(cluster, 0, Dialect::Chat, &body).await
}
