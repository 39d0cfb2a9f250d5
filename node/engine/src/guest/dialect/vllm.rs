//! vLLM.

use super::grammar::{self, Grammar};
use super::{
    Call, Dialect, Flag, Request, Setup, Takes, VLLM, add_options, count, items, logprobs, openai,
    sampling, text, tokens,
};
use crate::guest::events::Feed;
use crate::guest::reply::{self, Error, Reply};
use crate::guest::server::{Server, Watch};
use crate::guest::{GuestKind, images};
use protocol::hash::Token;
use protocol::image::Layout;
use protocol::prompt::Refusal;
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use std::path::Path;

const GENERATE: &str = "/inference/v1/generate";
const COMPLETIONS: &str = "/v1/completions";

/// The first that takes a priority whatever its scheduling policy, and all fields that are sent.
const TRIED: (u32, u32) = (0, 32);

/// The flags that load the node's Python code into the engine.
const CONNECTOR_FLAG: &str = "--kv-transfer-config";
pub(in crate::guest) const GUARD_FLAG: &str = "--middleware";

/// Remedies for a server that its operator started.
pub(in crate::guest) const EVENTS_FLAG: &str = r#"--kv-events-config '{"enable_kv_cache_events":true,"publisher":"zmq","endpoint":"ipc:///PRIVATE/DIR/events","replay_endpoint":"ipc:///PRIVATE/DIR/replay"}'"#;

pub(in crate::guest) struct Vllm {
    /// It has the route for token ids; otherwise they go through the Completions API.
    pub(in crate::guest) generate: bool,
    /// It does not refuse a priority.
    pub(in crate::guest) priority: bool,
}

/// What an operator adds to the command line for the connector.
pub(in crate::guest) fn connector_flags(socket: &Path) -> String {
    format!("{CONNECTOR_FLAG} '{}'", connector_config(socket))
}

/// The value of `--kv-transfer-config` that loads the connector.
fn connector_config(socket: &Path) -> Value {
    json!({
        "kv_connector": "Connector",
        "kv_connector_module_path": "dynamo_node.vllm",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"socket": socket.to_string_lossy()},
    })
}

/// The same with NixlConnector, which comes second so that the node's connector can withdraw a late read.
fn with_nixl(connector: &Value) -> Value {
    let nixl = json!({
        "kv_connector": "NixlConnector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"kv_lease_duration": crate::guest::nixl::LEASE_S},
    });
    json!({
        "kv_connector": "MultiConnector",
        "kv_role": "kv_both",
        // The node sends the request again: vLLM's own recovery can give wrong answers.
        "kv_load_failure_policy": "fail",
        "kv_connector_extra_config": {"connectors": [connector, nixl]},
    })
}

/// The arguments after the command, and the flags after them.
pub(in crate::guest) fn command_line(setup: &Setup<'_>) -> (Vec<String>, Vec<Flag>) {
    let [endpoint, replay] = setup.events;
    let events = json!({"enable_kv_cache_events": true, "publisher": "zmq", "endpoint": endpoint, "replay_endpoint": replay});
    let mut flags = vec![
        ("--host", Some("127.0.0.1".into())),
        ("--port", Some(setup.port.to_string())),
        ("--served-model-name", Some(setup.name.into())),
        ("--kv-events-config", Some(events.to_string())),
        ("--scheduling-policy", Some("priority".into())),
        // With other requests in the batch, a long prompt gets only its share of each step.
        ("--long-prefill-token-threshold", Some("256".into())),
        ("--long-prefill-token-threshold-adaptive", None),
        // Otherwise the first constrained request picks the backend for all, and only this one
        // reads structural tags.
        ("--structured-outputs-config", Some(json!({"backend": "xgrammar"}).to_string())),
        (GUARD_FLAG, Some("dynamo_node.guard.Guard".into())),
        ("--enable-scale-out", None),
        ("--enable-prompt-tokens-details", None),
        ("--disable-uvicorn-access-log", None),
    ];
    flags.extend(setup.revision.map(|revision| ("--revision", Some(revision.into()))));
    let connector = setup
        .connector
        .map(connector_config)
        .map(|it| if setup.nixl { with_nixl(&it) } else { it });
    flags.extend(connector.map(|config| (CONNECTOR_FLAG, Some(config.to_string()))));
    (vec!["serve".into(), setup.model.into()], flags)
}

/// As `--engine openai` it may be a proxy before several servers, so its events are not looked for.
pub(in crate::guest) async fn examine(server: &mut Server) {
    let endpoint = server.endpoint.clone();
    let metrics = endpoint.ask(endpoint.get("/metrics")).await.unwrap_or_default();
    // One line for each data-parallel rank.
    let mut infos = metrics.lines().filter(|line| line.starts_with("vllm:cache_config_info{"));
    let (ranks, info) = (infos.clone().count() as u32, infos.next());
    let label = |name: &str| {
        let mut pairs = info?.split(['{', ',', '}']).filter_map(|pair| pair.split_once('='));
        Some(pairs.find(|(key, _)| *key == name)?.1.trim_matches('"'))
    };
    let number = |name| label(name).and_then(|text| text.parse::<u32>().ok()).unwrap_or(0);
    server.block_tokens = number("block_size");
    // With several cache groups a token takes room in more than one block. Only the blocks are summed over ranks.
    server.kv_tokens = match number("kv_cache_size_tokens") {
        0 => number("num_gpu_blocks").saturating_mul(server.block_tokens),
        tokens => tokens.saturating_mul(ranks),
    };
    if label("enable_prefix_caching") == Some("False") {
        server.lacks("vLLM caches no prefixes; start it with --enable-prefix-caching");
    }
    let version = endpoint.json(endpoint.get("/version")).await.unwrap_or_default();
    server.version = text(&version["version"]);
    // Only with --enable-tokenizer-info-endpoint.
    let tokenizer = endpoint.json(endpoint.get("/tokenizer_info")).await.unwrap_or_default();
    server.template = text(&tokenizer["chat_template"]);
    let tried = server.is_at_least(TRIED);
    let mut dialect = Vllm { generate: false, priority: tried };
    if server.kind == GuestKind::Vllm {
        if !tried {
            let version = server.version.as_deref().unwrap_or("of an unknown version");
            server.lacks(format!(
                "vLLM {version} gets no priorities and may ignore JSON schemas; upgrade to 0.32 or later"
            ));
        }
        // Without the flag the route is missing or forbidden; with it, this body is refused as bad.
        let request = endpoint.request(Method::POST, GENERATE).json(&json!({}));
        let status = request
            .timeout(crate::guest::endpoint::ANSWER_WITHIN)
            .send()
            .await
            .map(|it| it.status());
        dialect.generate = tried
            && matches!(status, Ok(StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY));
        let sources = endpoint.json(endpoint.get("/kv_event_sources")).await.unwrap_or_default();
        let sources = sources.as_object().into_iter().flatten();
        let feed = |(rank, source): (&String, &Value)| {
            let (events, replay) =
                (source["endpoint"].as_str()?, source["replay_endpoint"].as_str());
            Feed::new(&endpoint, rank.parse().ok()?, events, replay)
        };
        server.feeds = sources.filter_map(feed).collect();
    }
    (server.watch, server.quirks.takes_salts) = (Watch::status("/health"), true);
    server.speaks(dialect, Takes::Tokens);
}

impl Dialect for Vllm {
    fn probe(&self, model: &str) -> (&'static str, Value) {
        (COMPLETIONS, json!({"model": model, "prompt": [0], "max_tokens": 1}))
    }

    fn options(&self) -> &'static [&'static str] {
        &["ignore_eos", "min_tokens", "bad_words", "repetition_detection"]
    }

    fn takes_images(&self) -> bool {
        self.generate
    }

    fn layout_request(
        &self,
        model: &str,
        placeholder: &[Token],
        url: String,
        salt: &str,
    ) -> Option<Request> {
        let body = json!({
            "model": model,
            "token_ids": placeholder,
            "content_parts": [{"type": "image_url", "url": url}],
            "sampling_params": {"max_tokens": 1, "detokenize": false},
            "return_token_ids": true,
            "cache_salt": salt,
        });
        self.generate.then(|| Request::new(GENERATE, body, None))
    }

    fn layout(&self, answer: &Value) -> Option<Layout> {
        let place = &answer["mm_placeholders"]["image"][0];
        let (start, tokens) =
            (count(&place["offset"])?, tokens(items(&answer["prompt_token_ids"])).ok()?);
        let end = start
            .checked_add(count(&place["length"])?)
            .filter(|end| *end > start && *end as usize <= tokens.len())?;
        Some(Layout { tokens, features: start..end })
    }

    fn for_messages(&self) -> Box<dyn Dialect> {
        openai::messages(Some(VLLM))
    }

    fn request(&self, call: &Call<'_>) -> Result<Request, Refusal> {
        let job = call.job;
        let mut params = sampling(job, VLLM);
        params["stop_token_ids"] = json!(job.limits.stop_tokens);
        add_options(&mut params, job, self.options());
        params["max_tokens"] = call.max_tokens.into();
        if let Some(seed) = job.sampling.chosen_seed() {
            params["seed"] = (seed % (1 << 63)).into();
        }
        params["logprobs"] = job.controls.logprobs.into();
        if let Some(constraint) = &job.constraint {
            params["structured_outputs"] = match grammar::of(constraint, job.resumed)? {
                Grammar::Schema(schema) => json!({"json": schema}),
                Grammar::Regex(regex) => json!({"regex": regex}),
                Grammar::Rules(rules) => json!({"grammar": rules}),
                Grammar::Tag(tag) => json!({"structural_tag": tag.to_string()}),
            };
        }
        let (path, prompt, mut body) = if self.generate {
            params["detokenize"] = false.into();
            // The grammar covers the reasoning too.
            (GENERATE, "token_ids", json!({"sampling_params": params, "reasoning_ended": true}))
        } else {
            params["return_token_ids"] = true.into();
            params["return_tokens_as_token_ids"] = true.into();
            params["skip_special_tokens"] = false.into();
            (COMPLETIONS, "prompt", params)
        };
        body["model"] = job.controls.lora.as_deref().unwrap_or(call.model).into();
        // A stream does not say where the blocks are held.
        if call.handoff.is_none_or(|handoff| handoff.reads()) {
            body["stream"] = true.into();
            body["stream_options"] = json!({"include_usage": true});
        }
        body["cache_salt"] = call.salt.into();
        if let all @ [_, ..] = &job.controls.options.images[..] {
            let part = |it| json!({"type": "image_url", "url": images::url(it), "uuid": images::uuid(it, &job.prompt, call.salt)});
            body["content_parts"] = all.iter().map(part).collect();
        }
        if self.priority {
            // Lower goes first.
            body["priority"] = (-i64::from(job.priority)).into();
        }
        if let Some(handoff) = call.handoff {
            body["kv_transfer_params"] = handoff.params.clone().into();
        }
        if let Some(loan) = call.loan {
            body["kv_transfer_params"]["dynamo_node_loan"] = loan.into();
        }
        let header = call.rank.map(|rank| ("x-data-parallel-rank", rank.to_string()));
        Ok(Request { path, header, body, tokens: Some(prompt) })
    }

    fn read(&self, data: &str, reply: &mut Reply) -> Result<(), Error> {
        let event = &reply::event(data)?;
        openai::read_end(event, reply);
        if let Some(params) = event.get("kv_transfer_params").filter(|it| it.is_object()) {
            reply.held = Some(params.clone());
        }
        let choice = &event["choices"][0];
        // Old versions return only text.
        let Some(ids) = choice["token_ids"].as_array() else {
            reply.text(choice["text"].as_str().unwrap_or_default());
            return Ok(());
        };
        reply.tokens.extend(tokens(ids)?);
        let told = &choice["logprobs"];
        reply.logprobs.extend(items(&told["content"]).iter().map(|entry| {
            let top = items(&entry["top_logprobs"]).iter();
            logprobs(&entry["logprob"], top.map(|it| (count(&it["token_id"]), &it["logprob"])))
        }));
        let completions = items(&told["token_logprobs"]).iter().enumerate();
        reply.logprobs.extend(completions.map(|(at, chosen)| {
            let top = told["top_logprobs"][at].as_object().into_iter().flatten();
            let id = |name: &str| name.strip_prefix("token_id:")?.parse().ok();
            logprobs(chosen, top.map(|(name, value)| (id(name), value)))
        }));
        Ok(())
    }
}
