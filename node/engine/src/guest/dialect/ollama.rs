//! Ollama, through its own API: the one of OpenAI wraps every prompt in a template, and drops what does not fit.

use super::{
    Call, Dialect, Request, Takes, add, count, grammar, items, llama_cpp_sampling, plain, pooling,
    text, unsupported,
};
use crate::guest::endpoint::{LOAD_WITHIN, ServerError};
use crate::guest::reply::{self, Error, Reply};
use crate::guest::server::{Server, Watch, number};
use model::Conversation;
use protocol::prompt::Refusal;
use reqwest::Method;
use serde_json::{Value, json};

const GENERATE: &str = "/api/generate";
const TAGS: &str = "/api/tags";
/// From this version on llama.cpp's server runs its models, and raw text lacks the control tokens.
const DROPS_CONTROL_TOKENS: (u32, u32) = (0, 30);
/// It does not tell OLLAMA_NUM_PARALLEL, which is small, and queues the rest.
const MAX_BATCH: u32 = 4;

#[derive(Clone, Copy, Default)]
pub(in crate::guest) struct Ollama {
    /// It loads the model anew whenever this or `shift` differs from the last request.
    context: u32,
    /// The model can think; others refuse `think`.
    thinks: bool,
    /// It takes a level there.
    has_levels: bool,
}

fn entry<'a>(list: &'a Value, model: &str) -> &'a Value {
    items(&list["models"]).iter().find(|it| it["name"] == model).unwrap_or(&Value::Null)
}

fn facts(tags: &Value, model: &str) -> Value {
    entry(tags, model)["digest"].clone()
}

pub(in crate::guest) async fn is_ollama(server: &Server) -> bool {
    let loaded = server.endpoint.json(server.endpoint.get("/api/ps")).await;
    loaded.is_ok_and(|loaded| loaded["models"].is_array())
}

/// `wanted` is the context that the operator has set, or 0.
pub(in crate::guest) async fn examine(server: &mut Server, wanted: u32) -> Result<(), ServerError> {
    let (endpoint, model) =
        (server.endpoint.clone(), json!({"model": server.model, "shift": false}));
    let post = |path| endpoint.request(Method::POST, path).json(&model).timeout(LOAD_WITHIN);
    let tags = endpoint.json(endpoint.get(TAGS)).await?;
    server.watch = Watch::new(TAGS.into(), facts, &tags, &server.model);
    let version = endpoint.json(endpoint.get("/api/version")).await.unwrap_or_default();
    server.version = text(&version["version"]);
    let shown = endpoint.json(post("/api/show")).await?;
    let lines = shown["modelfile"].as_str().unwrap_or_default().lines();
    server.sources =
        lines.clone().filter_map(|line| line.strip_prefix("FROM ")).map(str::to_owned).collect();
    let info = &shown["model_info"];
    let family = info["general.architecture"].as_str().unwrap_or_default();
    let longest = number(&info[format!("{family}.context_length")]);
    server.context = longest;
    server.max_batch = MAX_BATCH;
    let can = |what: &str| items(&shown["capabilities"]).contains(&what.into());
    if can("embedding") && !can("completion") {
        pooling::adopt(server, pooling::Pooling { embeds: true });
        return Ok(());
    }
    if wanted == 0 {
        // It tells its default context only for a model that it has loaded.
        endpoint.ask(post(GENERATE)).await?;
        let loaded = endpoint.json(endpoint.get("/api/ps")).await?;
        if let default @ 1.. = number(&entry(&loaded, &server.model)["context_length"]) {
            server.context = default;
        }
        if server.context < longest {
            server.lacks(format!(
                "Ollama's context is {} tokens, and the model allows {longest}; set \
                 engine.server.context to choose one",
                server.context
            ));
        }
    }
    server.kv_tokens = if wanted == 0 { server.context } else { wanted };
    let context = if longest == 0 { server.kv_tokens } else { server.kv_tokens.min(longest) };
    server.quirks.drops_control_tokens = server.is_at_least(DROPS_CONTROL_TOKENS);
    server.quirks.cuts_repeats = true;
    server.quirks.has_own_template = lines.clone().any(|line| line.starts_with("RENDERER "))
        || shown["template"].as_str().is_some_and(|it| it.trim() != "{{ .Prompt }}");
    let thinks = can("thinking");
    server.speaks(
        Ollama { context, thinks, has_levels: family.replace('-', "") == "gptoss" },
        Takes::Text,
    );
    Ok(())
}

fn message(message: &Value) -> Value {
    let call = |call: &Value| {
        let arguments = Some(&call["function"]["arguments"]).filter(|it| it.is_object());
        json!({"id": call["id"], "function": {"name": call["function"]["name"], "arguments": arguments}})
    };
    json!({
        "role": message["role"],
        "content": message["content"],
        "thinking": message["reasoning_content"],
        "tool_calls": items(&message["tool_calls"]).iter().map(call).collect::<Value>(),
        "tool_name": message["name"],
        "tool_call_id": message["tool_call_id"],
    })
}

impl Dialect for Ollama {
    fn probe(&self, model: &str) -> (&'static str, Value) {
        let options = json!({"num_predict": 1, "num_ctx": self.context});
        (
            GENERATE,
            json!({"model": model, "prompt": "Hi", "stream": false, "shift": false, "options": options}),
        )
    }

    fn for_messages(&self) -> Box<dyn Dialect> {
        Box::new(*self)
    }

    fn request(&self, call: &Call<'_>) -> Result<Request, Refusal> {
        plain(call.job)?;
        let mut options = llama_cpp_sampling(call);
        if options.get("logit_bias").is_some() {
            return unsupported("logit_bias");
        }
        add(
            &mut options,
            [("num_predict", Some(call.max_tokens.into())), ("num_ctx", Some(call.context.into()))],
        );
        let mut body =
            json!({"model": call.model, "options": options, "truncate": false, "shift": false});
        add(&mut body, [("format", grammar::schema_only(call.job)?)]);
        let Some(Conversation { messages, tools, variables }) = call.conversation else {
            // Otherwise it takes the reasoning out of the text, and ends at its template's words.
            (body["raw"], body["think"]) = (true.into(), false.into());
            (body["prompt"], body["options"]["stop"]) = (call.text.into(), json!([]));
            return Ok(Request::new(GENERATE, body, None));
        };
        let is_level = |it: &&Value| ["low", "medium", "high"].iter().any(|level| **it == *level);
        let level = variables.get("reasoning_effort").filter(|it| self.has_levels && is_level(it));
        // With thinking, a format applies only after some of it has come.
        let default = body.get("format").map(|_| &Value::Bool(false));
        let think = level.or(variables.get("enable_thinking")).or(default).filter(|_| self.thinks);
        (body["messages"], body["tools"]) = (messages.iter().map(message).collect(), json!(tools));
        add(&mut body, [("think", think.cloned())]);
        Ok(Request::new("/api/chat", body, None))
    }

    fn read(&self, data: &str, reply: &mut Reply) -> Result<(), Error> {
        let event = &reply::event(data)?;
        let (message, piece) = (&event["message"], |value: &Value| text(value).unwrap_or_default());
        reply.text(&piece(&event["response"]));
        let said = reply.chat.say(&piece(&message["thinking"]), &piece(&message["content"]));
        reply.text(&said);
        for call in items(&message["tool_calls"]) {
            reply.chat.call(None, &call["function"])?;
        }
        reply.is_moving = true;
        if let Some(reason) = text(&event["done_reason"]) {
            let rest = reply.chat.end(reason == "length")?;
            reply.text(&rest);
            reply.reason = Some(reason);
            reply.prompt_tokens = count(&event["prompt_eval_count"]);
            reply.output_tokens = count(&event["eval_count"]);
        }
        Ok(())
    }
}
