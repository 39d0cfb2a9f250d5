//! TensorRT-LLM's `trtllm-serve`, as its source describes it. It refuses fields that it does not know, so those
//! of later versions are tried at the start.

use super::grammar::{self, Grammar};
use super::{
    Call, Dialect, Request, Spelling, Takes, VLLM, add, add_options, items, logprobs, openai,
    sampling, seed, text, tokens, unsupported,
};
use crate::guest::endpoint::ServerError;
use crate::guest::events::Feed;
use crate::guest::reply::{self, Error, Reply};
use crate::guest::server::{Server, Watch, number};
use protocol::prompt::Refusal;
use reqwest::Method;
use serde_json::{Value, json};
use std::time::Duration;

const COMPLETIONS: &str = "/v1/completions";
const SPELLING: Spelling = Spelling { top_k: 0, ..VLLM };
/// No model answers with this by itself.
const FORCED_TEXT: &str = "qzx";
/// The priority that is halfway from the default to the end of the server's range.
const PRIORITY_HALF: f64 = 16.0;

#[derive(Default)]
pub(in crate::guest) struct TrtLlm {
    priority: bool,
    logprobs: bool,
    grammars: bool,
}

pub(in crate::guest) async fn examine(
    server: &mut Server,
    within: Duration,
) -> Result<(), ServerError> {
    let endpoint = server.endpoint.clone();
    let (path, base) = TrtLlm::default().probe(&server.model);
    let ask = async |fields: Value| {
        let mut body = base.clone();
        fields.as_object().into_iter().flatten().for_each(|(name, it)| body[name] = it.clone());
        endpoint.json(endpoint.request(Method::POST, path).json(&body).timeout(within)).await
    };
    ask(json!({})).await?;
    let regex = json!({"type": "regex", "regex": FORCED_TEXT});
    let forced = ask(json!({"response_format": regex, "max_tokens": 8})).await.unwrap_or_default();
    let dialect = TrtLlm {
        priority: ask(json!({"priority": 0.5})).await.is_ok(),
        logprobs: ask(json!({"logprobs": 1, "detokenize": false})).await.is_ok(),
        // Without a backend for them it ignores constraints.
        grammars: forced["choices"][0]["text"].as_str().map(str::trim) == Some(FORCED_TEXT),
    };
    if !dialect.priority {
        server.lacks("this TensorRT-LLM takes no priorities; upgrade to 1.3 or later");
    }
    if !dialect.grammars {
        server.lacks(
            "JSON answers and forced calls are refused; give TensorRT-LLM `guided_decoding_backend: xgrammar`",
        );
    }
    let version = endpoint.json(endpoint.get("/version")).await.unwrap_or_default();
    let info = endpoint.json(endpoint.get("/server_info")).await.unwrap_or_default();
    server.version = text(&version["version"]);
    server.max_batch = number(&info["max_batch_size"]);
    server.block_tokens = number(&info["tokens_per_block"]);
    // Versions that do not tell it also hold up all streams while they are asked for events.
    server.feeds.extend((server.block_tokens > 0).then(Feed::polled));
    server.watch = Watch::status("/health");
    server.quirks.blames_clients = true;
    server.speaks(dialect, Takes::Tokens);
    Ok(())
}

impl Dialect for TrtLlm {
    fn probe(&self, model: &str) -> (&'static str, Value) {
        (COMPLETIONS, json!({"model": model, "prompt": [0], "max_tokens": 1}))
    }

    fn options(&self) -> &'static [&'static str] {
        SPELLING.options
    }

    fn for_messages(&self) -> Box<dyn Dialect> {
        openai::messages(Some(SPELLING))
    }

    fn request(&self, call: &Call<'_>) -> Result<Request, Refusal> {
        let job = call.job;
        if job.controls.logprobs.is_some() && !self.logprobs {
            return unsupported("log probabilities");
        }
        let format = match job.constraint.as_ref().map(|it| grammar::of(it, job.resumed)) {
            Some(_) if !self.grammars => return unsupported("JSON answers or forced calls"),
            format => format.transpose()?.map(|format| match format {
                Grammar::Schema(schema) => json!({"type": "json", "schema": schema}),
                Grammar::Regex(regex) => json!({"type": "regex", "regex": regex}),
                Grammar::Rules(rules) => json!({"type": "ebnf", "ebnf": rules}),
                Grammar::Tag(tag) => tag,
            }),
        };
        // From 0 to 1, and higher goes first.
        let priority = f64::from(job.priority);
        let priority = 0.5 + priority / (priority.abs() + PRIORITY_HALF) / 2.0;
        let mut body = sampling(job, SPELLING);
        add_options(&mut body, job, self.options());
        add(
            &mut body,
            [
                ("model", Some(call.model.into())),
                ("max_tokens", Some(call.max_tokens.into())),
                ("stream", Some(true.into())),
                ("stream_options", Some(json!({"include_usage": true}))),
                ("detokenize", Some(false.into())),
                ("stop_token_ids", Some(json!(job.limits.stop_tokens))),
                ("include_stop_str_in_output", Some(true.into())),
                ("seed", seed(job)),
                ("priority", self.priority.then(|| priority.into())),
                // With 0 it returns none at all.
                ("logprobs", job.controls.logprobs.map(|top| top.max(1).into())),
                ("response_format", format),
            ],
        );
        Ok(Request::new(COMPLETIONS, body, Some("prompt")))
    }

    fn read(&self, data: &str, reply: &mut Reply) -> Result<(), Error> {
        let event = &reply::event(data)?;
        let (choice, told) = (&event["choices"][0], &event["choices"][0]["logprobs"]);
        reply.tokens.extend(tokens(items(&choice["token_ids"]))?);
        for (at, chosen) in items(&told["token_logprobs"]).iter().enumerate() {
            // It names the alternatives by their text.
            let top = told["top_logprobs"][at].as_object().into_iter().flatten();
            let entry = logprobs(chosen, top.map(|(text, value)| (reply.token_of(text), value)));
            reply.logprobs.push(entry);
        }
        openai::read_end(event, reply);
        Ok(())
    }
}
