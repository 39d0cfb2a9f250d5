//! SGLang.

use super::grammar::{self, Grammar};
use super::{
    Call, Dialect, Flag, Request, Setup, Takes, VLLM, add, add_options, count, items, logprobs,
    openai, sampling, seed, text,
};
use crate::guest::endpoint::ServerError;
use crate::guest::events::Feed;
use crate::guest::reply::{self, Error, Reply};
use crate::guest::server::{Server, number, template_file};
use crate::guest::{GuestKind, images};
use protocol::hash::Token;
use protocol::image::Layout;
use protocol::prompt::Refusal;
use serde::Deserialize;
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;

const GENERATE: &str = "/generate";
/// More data-parallel ranks than any server has.
const RANKS_MAX: u32 = 1024;

/// HiCache's host pool may be so many times the engine's own, if its size is given in bytes.
const HOST_RATIO_MAX: f64 = 8.0;

/// With one of these the operator has set HiCache up, and the node leaves it alone.
pub(in crate::guest) const HICACHE_FLAGS: [&str; 3] =
    ["--enable-hierarchical-cache", "--enable-hicache", "--hicache-storage-backend"];

/// The remedy for a server that its operator started.
pub(in crate::guest) const EVENTS_FLAG: &str = r#"--kv-events-config '{"publisher":"zmq","bind":true,"endpoint":"tcp://127.0.0.1:5557","replay_endpoint":"tcp://127.0.0.1:5657"}'"#;

pub(in crate::guest) struct Sglang {
    /// What a priority is multiplied by; `None` if it takes none.
    pub(in crate::guest) direction: Option<i64>,
}

/// The flags that make the node HiCache's storage. Its host pool only passes pages on.
fn hicache(socket: &Path) -> [Flag; 7] {
    let backend = json!({
        "backend_name": "dynamo-node",
        "module_path": "dynamo_node.sglang",
        "class_name": "Storage",
        "interface_v1": 1,
        "prefetch_threshold": 16,
        "hicache_storage_pass_prefix_keys": true,
        "socket": socket.to_string_lossy(),
    });
    [
        ("--enable-hierarchical-cache", None),
        ("--page-size", Some("64".into())),
        ("--hicache-host-memory-mode", Some("buffer_only".into())),
        // The rest is for the node's DRAM tier.
        ("--hicache-host-memory-fraction", Some("0.2".into())),
        // The pages are in DRAM before the request is sent.
        ("--hicache-storage-prefetch-policy", Some("wait_complete".into())),
        ("--hicache-storage-backend", Some("dynamic".into())),
        ("--hicache-storage-backend-extra-config", Some(backend.to_string())),
    ]
}

/// What an operator adds to the command line for the connector.
pub(in crate::guest) fn connector_flags(socket: &Path) -> String {
    let written = |(flag, value): Flag| match value {
        Some(json) if json.starts_with('{') => format!("{flag} '{json}'"),
        Some(word) => format!("{flag} {word}"),
        None => flag.to_owned(),
    };
    hicache(socket).map(written).join(" ")
}

/// The arguments after the command, and the flags after them.
pub(in crate::guest) fn command_line(setup: &Setup<'_>) -> (Vec<String>, Vec<Flag>) {
    let [endpoint, replay] = setup.events;
    let events =
        json!({"publisher": "zmq", "bind": true, "endpoint": endpoint, "replay_endpoint": replay});
    let mut flags = vec![
        ("--model-path", Some(setup.model.into())),
        ("--host", Some("127.0.0.1".into())),
        ("--port", Some(setup.port.to_string())),
        ("--served-model-name", Some(setup.name.into())),
        ("--kv-events-config", Some(events.to_string())),
        ("--config", Some(setup.key_file.to_string_lossy().into())),
        ("--enable-priority-scheduling", None),
        // By default only a priority that is higher by more than 10 preempts.
        ("--priority-scheduling-preemption-threshold", Some("0".into())),
        ("--sleep-on-idle", None),
        // Decodes go on beside a long prefill.
        ("--enable-mixed-chunk", None),
        ("--incremental-streaming-output", None),
        ("--log-level-http", Some("warning".into())),
    ];
    flags.extend(setup.revision.map(|revision| ("--revision", Some(revision.into()))));
    flags.extend(setup.connector.into_iter().flat_map(hicache));
    (vec!["serve".into()], flags)
}

/// Its answer waits for the running step, for at most `within`.
pub(in crate::guest) async fn examine(
    server: &mut Server,
    within: Duration,
) -> Result<(), ServerError> {
    let endpoint = server.endpoint.clone();
    let info = endpoint.json(endpoint.get("/server_info").timeout(within)).await?;
    let (events, states) = (&info["kv_events"], items(&info["internal_states"]));
    let [replicas, groups] = ["dp_size", "attn_dp_size"].map(|name| number(&info[name]).max(1));
    let ranks = count(&events["dp_size"]).unwrap_or(replicas.saturating_mul(groups));
    let (ranks, pool) = (ranks.clamp(1, RANKS_MAX), number(&info["max_total_num_tokens"]));
    server.version = text(&info["version"]);
    server.sources.splice(0..0, text(&info["model_path"]));
    if let Some(name) = info["chat_template"].as_str() {
        server.template = template_file(name).filter(|_| endpoint.is_local());
        if server.template.is_none() {
            server.lacks(format!(
                "the node cannot read SGLang's chat template {name:?}, and uses that of the model's \
                 files; give --model a folder with the right chat_template.jinja"
            ));
        }
    }
    server.block_tokens = number(&info["page_size"]);
    server.kv_tokens = pool.saturating_mul(ranks);
    let batches = states.iter().map(|it| number(&it["effective_max_running_requests_per_dp"]));
    server.max_batch = match batches.fold(0, u32::saturating_add) {
        0 => number(&info["max_running_requests"]),
        sum => sum,
    };
    // It refuses a request that would fill its context to the last token. Its scheduler rounds a prompt
    // up to pages and keeps one more free, and waits for ever for one that needs more.
    let room = pool.saturating_sub(server.block_tokens.saturating_mul(2));
    let limits = [server.context.saturating_sub(1), number(&info["max_req_input_len"]), room];
    server.context = limits.into_iter().filter(|limit| *limit > 0).min().unwrap_or(0);
    if info["enable_hierarchical_cache"] == true
        && info["hicache_host_memory_mode"] != "buffer_only"
    {
        let ratio = info["hicache_ratio"].as_f64().filter(|_| number(&info["hicache_size"]) == 0);
        server.host_tokens = (f64::from(server.kv_tokens) * ratio.unwrap_or(HOST_RATIO_MAX)) as u32;
    }
    let has_window = |state: &Value| state["memory_usage"]["token_capacity_swa"].is_number();
    server.quirks.hides_groups =
        info["uses_mamba_radix_cache"] == true || states.iter().any(has_window);
    if info["disable_radix_cache"] == true {
        server.lacks("SGLang caches no prefixes; start it without --disable-radix-cache, if it can for this model");
    }
    let feed = |rank: u32| {
        let host = events["endpoint_host"].as_str()?;
        let address =
            |base: &str| Some(format!("tcp://{host}:{}", count(&events[base])?.checked_add(rank)?));
        let replay = address("replay_endpoint_port_base");
        Feed::new(&endpoint, rank, &address("endpoint_port_base")?, replay.as_deref())
    };
    // As `--engine openai` it may be a proxy before several servers.
    server.feeds =
        (0..ranks).filter(|_| server.kind == GuestKind::Sglang).filter_map(feed).collect();
    let sign = if info["schedule_low_priority_values_first"] == true { -1 } else { 1 };
    let direction = (info["enable_priority_scheduling"] == true).then_some(sign);
    if direction.is_none() {
        server.lacks("SGLang ignores priorities; start it with --enable-priority-scheduling");
    }
    if info["incremental_streaming_output"] != true {
        server.lacks("SGLang repeats the whole answer with every token; start it with --incremental-streaming-output");
    }
    server.quirks.takes_salts = true;
    server.speaks(Sglang { direction }, Takes::Tokens);
    Ok(())
}

impl Dialect for Sglang {
    fn probe(&self, _: &str) -> (&'static str, Value) {
        (GENERATE, json!({"input_ids": [0], "sampling_params": {"max_new_tokens": 1}}))
    }

    fn options(&self) -> &'static [&'static str] {
        VLLM.options
    }

    fn takes_images(&self) -> bool {
        true
    }

    fn layout_request(
        &self,
        _: &str,
        placeholder: &[Token],
        url: String,
        salt: &str,
    ) -> Option<Request> {
        let params = json!({"max_new_tokens": 1});
        let body = json!({"input_ids": placeholder, "image_data": [url], "sampling_params": params, "cache_salt": salt});
        Some(Request::new(GENERATE, body, None))
    }

    /// It tells only the number of the tokens.
    fn layout(&self, answer: &Value) -> Option<Layout> {
        let length =
            count(&answer["meta_info"]["prompt_tokens"]).filter(|it| (1..1 << 20).contains(it))?;
        Some(Layout { tokens: vec![Token(0); length as usize], features: 0..length })
    }

    fn for_messages(&self) -> Box<dyn Dialect> {
        openai::messages(Some(VLLM))
    }

    fn request(&self, call: &Call<'_>) -> Result<Request, Refusal> {
        let job = call.job;
        let mut params = sampling(job, VLLM);
        add_options(&mut params, job, self.options());
        let least = params.as_object_mut().and_then(|fields| fields.shift_remove("min_tokens"));
        add(
            &mut params,
            [
                ("min_new_tokens", least),
                ("max_new_tokens", Some(call.max_tokens.into())),
                ("stop_token_ids", Some(json!(job.limits.stop_tokens))),
                ("sampling_seed", seed(job)),
            ],
        );
        match job.constraint.as_ref().map(|it| grammar::of(it, job.resumed)).transpose()? {
            Some(Grammar::Schema(schema)) => params["json_schema"] = schema.to_string().into(),
            Some(Grammar::Regex(regex)) => params["regex"] = regex.into(),
            Some(Grammar::Rules(rules)) => params["ebnf"] = rules.into(),
            Some(Grammar::Tag(tag)) => params["structural_tag"] = tag.to_string().into(),
            None => {}
        }
        let mut body = json!({
            "sampling_params": params,
            "stream": true,
            "cache_salt": call.salt,
            "priority": self.direction.map(|sign| sign * i64::from(job.priority)),
            "lora_path": job.controls.lora,
            "routed_dp_rank": call.rank,
            "return_logprob": job.controls.logprobs.is_some(),
            "top_logprobs_num": job.controls.logprobs.unwrap_or(0),
        });
        if let all @ [_, ..] = &job.controls.options.images[..] {
            body["image_data"] = all.iter().map(images::url).collect();
        }
        Ok(Request::new(GENERATE, body, Some("input_ids")))
    }

    /// Its lists hold either what is new or the whole answer; the count tells how much is new.
    fn read(&self, data: &str, reply: &mut Reply) -> Result<(), Error> {
        let Event { output_ids: ids, meta_info: meta } = match serde_json::from_str(data) {
            Ok(event) => event,
            Err(error) => {
                reply::event(data)?;
                return Err(Error::new(format!("its answer is not SGLang's: {error}")));
            }
        };
        let (end, seen) = (&meta.finish_reason, reply.output_tokens.unwrap_or(0));
        if end["type"] == "abort" && end["status_code"].is_number() {
            let message = reply::message(end["message"].as_str().unwrap_or_default());
            return Err(Error::with_status(message, &end["status_code"]));
        }
        // It ends an answer as if at a stop token when the model's numbers have become invalid.
        if end["matched"] == "NaN happened" {
            return Err(Error::new("its model has computed NaN"));
        }
        let total = meta.completion_tokens.unwrap_or(seen).max(seen);
        let first_new = |length: usize| length.checked_sub((total - seen) as usize);
        let new = first_new(ids.len()).ok_or_else(|| Error::new("its answer lacks token ids"))?;
        reply.tokens.extend(ids[new..].iter().copied().map(Token));
        let (chosen, top) = (items(&meta.output_token_logprobs), &meta.output_top_logprobs);
        let new = first_new(chosen.len()).unwrap_or(usize::MAX)..chosen.len();
        reply.logprobs.extend(new.map(|at| {
            logprobs(&chosen[at][0], items(&top[at]).iter().map(|it| (count(&it[1]), &it[0])))
        }));
        reply.output_tokens = Some(total);
        reply.cached_tokens = meta.cached_tokens.or(reply.cached_tokens);
        if let Some(Tiers { host, storage }) = meta.cached_tokens_details {
            reply.offloaded_tokens = [host, storage];
        }
        reply.reason = text(&end["type"]).or(reply.reason.take());
        Ok(())
    }
}

/// One comes with every token. Most of its fields are not needed, and a JSON value would allocate for each.
#[derive(Deserialize)]
struct Event {
    #[serde(default)]
    output_ids: Vec<u32>,
    meta_info: Meta,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Meta {
    finish_reason: Value,
    completion_tokens: Option<u32>,
    cached_tokens: Option<u32>,
    cached_tokens_details: Option<Tiers>,
    output_token_logprobs: Value,
    output_top_logprobs: Value,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Tiers {
    host: u32,
    storage: u32,
}
