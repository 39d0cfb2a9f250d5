//! Servers whose model gives embeddings or reranks. Requests and answers pass as they are.

use super::{Call, Dialect, Request, Takes, count, items};
use crate::guest::reply::{Error, Reply};
use crate::guest::server::{Quirks, Server};
use protocol::controls::Task;
use protocol::prompt::Refusal;
use reqwest::Method;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use std::time::Duration;

const EMBED: &str = "/v1/embeddings";
const RERANK: &str = "/v1/rerank";

#[derive(Clone, Copy)]
pub(in crate::guest) struct Pooling {
    pub(in crate::guest) embeds: bool,
}

/// Finds out whether a server is one, and if so treats it as such.
pub(in crate::guest) async fn examine(server: &mut Server, within: Duration) {
    // A reranker may give embeddings too, which mean nothing.
    for dialect in [false, true].map(|embeds| Pooling { embeds }) {
        let (path, body) = dialect.probe(&server.model);
        let request = server.endpoint.request(Method::POST, path).json(&body).timeout(within);
        if server
            .endpoint
            .ask(request)
            .await
            .is_ok_and(|answer| read(answer.into_bytes()).is_some())
        {
            return adopt(server, dialect);
        }
    }
}

pub(in crate::guest) fn adopt(server: &mut Server, dialect: Pooling) {
    server.speaks(dialect, Takes::Inputs);
    server.quirks = Quirks::default();
    server.adapters.clear();
}

/// An answer in the form of OpenAI or Cohere, and the tokens that it counts. `None` if it has neither's results.
pub(in crate::guest) fn read(answer: Vec<u8>) -> Option<(Vec<u8>, Option<u32>)> {
    #[derive(Deserialize)]
    struct Answer {
        #[serde(rename = "data", alias = "results")]
        _results: Vec<IgnoredAny>,
        #[serde(default)]
        usage: Value,
    }
    if !answer.starts_with(b"[") {
        let usage = serde_json::from_slice::<Answer>(&answer).ok()?.usage;
        return Some((answer, count(&usage["prompt_tokens"]).or(count(&usage["total_tokens"]))));
    }
    // SGLang's reranking has a form of its own.
    let list: Value = serde_json::from_slice(&answer).ok()?;
    let result = |it: &Value| {
        let mut result =
            json!({"index": count(&it["index"])?, "relevance_score": it["score"].as_f64()?});
        super::add(
            &mut result,
            [("document", it["document"].as_str().map(|text| json!({"text": text})))],
        );
        Some(result)
    };
    let results = items(&list).iter().map(result).collect::<Option<Value>>()?;
    let counts = items(&list).iter().filter_map(|it| count(&it["meta_info"]["prompt_tokens"]));
    let tokens = counts.reduce(u32::saturating_add);
    Some((
        json!({"results": results, "usage": {"total_tokens": tokens}}).to_string().into_bytes(),
        tokens,
    ))
}

impl Dialect for Pooling {
    fn probe(&self, model: &str) -> (&'static str, Value) {
        match self.embeds {
            true => (EMBED, json!({"model": model, "input": "Hi"})),
            false => (RERANK, json!({"model": model, "query": "Hi", "documents": ["Hi"]})),
        }
    }

    fn for_messages(&self) -> Box<dyn Dialect> {
        Box::new(*self)
    }

    fn request(&self, call: &Call<'_>) -> Result<Request, Refusal> {
        let refusal = || {
            Refusal::Unsupported(format!("this model generates no text; use {EMBED} or {RERANK}"))
        };
        let (path, body) = match &call.job.controls.options.task {
            Some(Task::Embed(body)) => (EMBED, body),
            Some(Task::Rerank(body)) => (RERANK, body),
            _ => return Err(refusal()),
        };
        let mut body: serde_json::Map<_, _> = serde_json::from_str(body).map_err(|_| refusal())?;
        body.insert("model".into(), call.model.into());
        Ok(Request::new(path, body.into(), None))
    }

    fn read(&self, _: &str, _: &mut Reply) -> Result<(), Error> {
        Err(Error::new("it streams nothing"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ranking_of_sglang_gets_the_common_form_and_other_answers_stay_as_they_are() {
        let theirs =
            br#"[{"score": 0.5, "document": "a", "index": 1, "meta_info": {"prompt_tokens": 7}}]"#;
        let (answer, tokens) = read(theirs.to_vec()).unwrap();
        let results = json!([{"index": 1, "relevance_score": 0.5, "document": {"text": "a"}}]);
        assert_eq!(
            (&serde_json::from_slice::<Value>(&answer).unwrap()["results"], tokens),
            (&results, Some(7))
        );
        let usual = br#"{"data": [{"embedding": [0.10]}], "usage": {"prompt_tokens": 3}}"#;
        assert_eq!(read(usual.to_vec()), Some((usual.to_vec(), Some(3))));
        assert_eq!(read(br#"{"choices": []}"#.to_vec()), None);
    }

    #[test]
    fn fuzz_answers() {
        bolero::check!().for_each(|bytes: &[u8]| {
            let answer = read(bytes.to_vec());
            assert!(
                answer.is_none_or(|(json, _)| serde_json::from_slice::<IgnoredAny>(&json).is_ok())
            );
        });
    }
}
