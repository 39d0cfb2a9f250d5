//! llama.cpp's server, through its own route: the one for OpenAI's API leaves control tokens out.

use super::grammar::{self, Grammar};
use super::{
    Call, Dialect, LLAMA_CPP, Request, Takes, add_options, count, items, llama_cpp_sampling,
    openai, plain, text, tokens, unsupported,
};
use crate::guest::endpoint::{LOAD_WITHIN, ServerError};
use crate::guest::reply::{self, Error, Reply};
use crate::guest::server::{Server, Watch, number};
use protocol::prompt::Refusal;
use reqwest::Url;
use serde_json::{Value, json};

const COMPLETION: &str = "/completion";

/// With this it fails all running requests when slots that share one cache have filled it.
pub(in crate::guest) const CACHE_FULL: &str = "Context size has been exceeded";

/// It has no `min_tokens`, but its `ignore_eos` bans the stop tokens, so a first attempt can end there.
#[rustfmt::skip]
pub(super) const OPTIONS: [&str; 22] = [
    "min_tokens", "ignore_eos", "samplers", "typical_p", "top_n_sigma", "min_keep", "repeat_last_n", "n_indent",
    "xtc_probability", "xtc_threshold", "dynatemp_range", "dynatemp_exponent", "adaptive_target", "adaptive_decay",
    "dry_multiplier", "dry_base", "dry_allowed_length", "dry_penalty_last_n", "dry_sequence_breakers",
    "mirostat", "mirostat_tau", "mirostat_eta",
];

pub(in crate::guest) struct LlamaCpp;

/// The route for a model's facts. A router of several models loads it for that.
fn props(mut url: Url, model: &str) -> String {
    url.query_pairs_mut().append_pair("model", model);
    format!("/props?{}", url.query().unwrap_or_default())
}

fn facts(props: &Value, _: &str) -> Value {
    let [path, template, end, slots] =
        ["model_path", "chat_template", "eos_token", "total_slots"].map(|name| &props[name]);
    json!([path, template, end, slots, props["default_generation_settings"]["n_ctx"]])
}

pub(in crate::guest) async fn examine(server: &mut Server) -> Result<(), ServerError> {
    let path = props(server.endpoint.url.clone(), &server.model);
    let props = server.endpoint.json(server.endpoint.get(&path).timeout(LOAD_WITHIN)).await?;
    server.sources.splice(0..0, text(&props["model_path"]));
    server.version = text(&props["build_info"]);
    // Without --jinja it may be the name of a template that is built in.
    server.template = text(&props["chat_template"]).filter(|source| source.contains('{'));
    server.context = number(&props["default_generation_settings"]["n_ctx"]);
    server.max_batch = number(&props["total_slots"]);
    server.kv_tokens = server.context.saturating_mul(server.max_batch);
    server.watch = Watch::new(format!("{path}&autoload=false"), facts, &props, &server.model);
    (server.quirks.may_share_slots, server.quirks.stops_at_min_tokens) = (true, true);
    server.speaks(LlamaCpp, Takes::Tokens);
    Ok(())
}

impl Dialect for LlamaCpp {
    fn probe(&self, model: &str) -> (&'static str, Value) {
        (COMPLETION, json!({"model": model, "prompt": "Hi", "n_predict": 0}))
    }

    fn options(&self) -> &'static [&'static str] {
        &OPTIONS
    }

    fn for_messages(&self) -> Box<dyn Dialect> {
        openai::messages(Some(LLAMA_CPP))
    }

    fn request(&self, call: &Call<'_>) -> Result<Request, Refusal> {
        plain(call.job)?;
        let mut body = llama_cpp_sampling(call);
        (body["model"], body["n_predict"]) = (call.model.into(), call.max_tokens.into());
        let options = &call.job.controls.options;
        if options.native.is_empty() {
            // In the order of the other engines, and without those that its flags or the file add.
            body["samplers"] = json!(["penalties", "temperature", "top_k", "top_p", "min_p"]);
            body["mirostat"] = 0.into();
        }
        add_options(&mut body, call.job, LLAMA_CPP.options);
        if options.min_tokens > call.job.resumed && call.job.constraint.is_none() {
            body["ignore_eos"] = true.into();
        }
        match grammar::alone(call.job)? {
            Some(Grammar::Schema(schema)) => body["json_schema"] = schema,
            Some(Grammar::Rules(rules)) => body["grammar"] = rules.into(),
            Some(_) => {
                return unsupported("a regular expression or a structural tag; use a grammar");
            }
            None => {}
        }
        // The node leaves at the stop token, before the last event tells what was cached.
        for flag in ["stream", "return_tokens", "timings_per_token"] {
            body[flag] = true.into();
        }
        Ok(Request::new(COMPLETION, body, Some("prompt")))
    }

    fn read(&self, data: &str, reply: &mut Reply) -> Result<(), Error> {
        let event = &reply::event(data)?;
        let seen = reply.output_tokens.unwrap_or(0);
        let total = count(&event["tokens_predicted"]).unwrap_or(seen).max(seen);
        match items(&event["tokens"]) {
            // Of the tokens that make up one character, it tells only the last.
            ids if ids.len() == (total - seen) as usize => reply.tokens.extend(tokens(ids)?),
            _ => reply.text(event["content"].as_str().unwrap_or_default()),
        }
        reply.output_tokens = Some(total);
        reply.cached_tokens = count(&event["timings"]["cache_n"]).or(reply.cached_tokens);
        if event["stop"] == true {
            let is_cut = event["stop_type"] == "limit";
            reply.reason = Some(if is_cut { "length" } else { "stop" }.into());
        }
        Ok(())
    }
}
