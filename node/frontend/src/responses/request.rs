//! Responses requests to the neutral request.

use super::history::History;
use super::record::{Draft, Recalled, said, unknown_previous};
use super::tools::{Origin, Tools, repeated};
use super::{Echo, compaction};
use crate::ask::{self, Ask, Pin, SamplingAsk, ToolChoice};
use crate::controls;
use crate::error::ApiError;
use crate::extensions::{self, Rest};
use crate::json::{self, Lenient};
use crate::limits::{self, MESSAGES_MAX};
use crate::nvext::NvExt;
use crate::nvext::outcome::Outcome;
use crate::seal::Seal;
use crate::text_format::{self, Described};
use crate::variables;
use crate::volatile::VolatileLines;
use crate::weight::weight;
use serde::Deserialize;
use serde_json::{Map, Value, json};

#[derive(Deserialize)]
struct ResponsesRequest {
    model: Option<String>,
    input: Option<Value>,
    instructions: Option<String>,
    tools: Option<Vec<Value>>,
    tool_choice: Option<Value>,
    parallel_tool_calls: Option<bool>,
    max_output_tokens: Option<i64>,
    temperature: Option<f64>,
    top_p: Option<f64>,
    top_k: Option<i64>,
    min_p: Option<f64>,
    seed: Option<i64>,
    presence_penalty: Option<f64>,
    frequency_penalty: Option<f64>,
    top_logprobs: Option<i64>,
    repetition_penalty: Lenient<f64>,
    logit_bias: Option<Value>,
    chat_template_kwargs: Lenient<Map<String, Value>>,
    stream: Option<bool>,
    text: Option<Text>,
    reasoning: Option<Map<String, Value>>,
    include: Option<Vec<String>>,
    store: Option<bool>,
    previous_response_id: Option<String>,
    conversation: Option<Value>,
    prompt: Option<Value>,
    background: Option<bool>,
    metadata: Option<Map<String, Value>>,
    prompt_cache_key: Option<String>,
    safety_identifier: Option<String>,
    cache_salt: Option<String>,
    nvext: Option<Map<String, Value>>,
    truncation: Option<Value>,
    #[serde(flatten)]
    rest: Rest,
}

#[derive(Deserialize)]
struct Text {
    format: Option<Value>,
    #[serde(flatten)]
    rest: Rest,
}

#[derive(Deserialize)]
struct Format {
    #[serde(rename = "type")]
    kind: String,
    #[serde(flatten)]
    described: Described,
}

/// Reads a request body; `recalled` is what was found of the responses that it names. `compact` says
/// that it came to `/v1/responses/compact`.
pub(crate) fn read(
    body: &[u8],
    seal: &Seal,
    mut recalled: Recalled,
    volatile: &VolatileLines,
    compact: bool,
) -> Result<(Ask, Echo), ApiError> {
    let mut request: ResponsesRequest = json::parse(body)?;
    if let Some(Value::Array(items)) = &request.input {
        limits::at_most("input", "items", items.len(), MESSAGES_MAX)?;
    }
    refuse_unsupported(&request)?;
    let drops_stream = compact && request.stream == Some(true);
    if compact {
        (request.store, request.stream) = (Some(false), None);
    }
    let sampling = SamplingAsk::checked(
        request.temperature,
        request.top_p,
        request.top_k,
        request.min_p,
        request.seed,
    )?;
    let max_tokens = ask::max_tokens("max_output_tokens", request.max_output_tokens)?;
    let mut tools = Tools::default();
    tools.read(request.tools.as_deref().unwrap_or_default(), "tools", Origin::Head)?;
    let mut history = History::new(seal, &mut tools, volatile);
    if let Some(instructions) = request.instructions.clone().filter(|text| !text.is_empty()) {
        history.instructions(instructions)?;
    }
    let previous = match (&request.previous_response_id, recalled.previous.take()) {
        (Some(_), Some((record, items))) => {
            history.items("previous_response_id", items)?;
            Some(record)
        }
        (Some(id), None) => return Err(unknown_previous(id)),
        (None, _) => None,
    };
    let input = match request.input.take() {
        Some(Value::String(text)) => vec![said(&text)],
        Some(Value::Array(items)) if !items.is_empty() => recalled.resolve(items)?,
        None | Some(Value::Array(_)) if compact && previous.is_some() => Vec::new(),
        Some(Value::Array(_)) => {
            return Err(ApiError::field("input", "at least one item is required"));
        }
        Some(_) => return Err(ApiError::field("input", "expected a string or a list of items")),
        None => return Err(ApiError::field("input", "missing field")),
    };
    let keep = request.store.unwrap_or(true).then(|| Draft { previous, input: input.clone() });
    let beside_summary = compact.then(|| compaction::kept_messages(&input));
    history.items("input", input)?;
    let summary = (compact || history.compacts).then(|| seal.clone());
    let effort = request.reasoning.as_ref().and_then(|reasoning| reasoning.get("effort")?.as_str());
    let effort = history.effort.take().or(effort.map(str::to_owned));
    let mut history = history.end();
    history.pins.extend(tools.pin.iter().map(|control| Pin::new(1, control)));
    let (tool_choice, allowed) = read_choice(request.tool_choice.as_ref(), &tools)?;
    let format = match request.text.as_ref().and_then(|text| text.format.clone()) {
        None | Some(Value::Null) => None,
        Some(format) => {
            const AT: &str = "text.format";
            let Format { kind, described } = json::typed(AT, format)?;
            text_format::read(AT, &kind, Some(described), AT, false)?
        }
    };
    let mut nvext = NvExt::read(request.nvext.clone())?;
    nvext.cache_salt = nvext.cache_salt.or_else(|| request.cache_salt.clone());
    let wanted = |what: &str| request.include.iter().flatten().any(|name| name == what);
    let top = request.top_logprobs.unwrap_or(0);
    let controls = controls::Requested {
        frequency_penalty: request.frequency_penalty,
        presence_penalty: request.presence_penalty,
        repetition_penalty: request.repetition_penalty.0,
        logit_bias: request.logit_bias.take(),
        logprobs: (top > 0 || wanted("message.output_text.logprobs")).then_some(top),
    };
    let mut ask = Ask {
        model: request.model.clone().filter(|name| !name.is_empty()),
        controls: controls.clamped(),
        template: variables::Requested::openai(effort, request.chat_template_kwargs.0.take()),
        tool_choice,
        allowed,
        strict: tools.strict,
        format,
        parallel_calls: request.parallel_tool_calls.unwrap_or(true),
        max_tokens,
        sampling,
        stream: request.stream.unwrap_or(false),
        nvext,
        truncates: request.truncation == Some("auto".into()),
        ..history
    };
    ask.ignored.append(&mut tools.ignored);
    if drops_stream {
        let why =
            "this route does not stream; end the input of /v1/responses with a compaction_trigger";
        ask.ignored.push(Outcome::rejected("stream", why));
    }
    if request.truncation.as_ref().is_some_and(|it| it != "auto" && it != "disabled") {
        ask.ignored.push(Outcome::rejected("truncation", "it must be auto or disabled"));
    }
    ask.ignored
        .extend(request.prompt_cache_key.as_ref().map(|_| Outcome::unused("prompt_cache_key")));
    extensions::unread(&mut ask, "reasoning", request.reasoning.as_ref(), &["effort"]);
    extensions::unread(&mut ask, "text", request.text.as_ref().map(|it| &it.rest), &[]);
    let options = request.rest.shift_remove("stream_options").unwrap_or_default();
    extensions::unread(&mut ask, "stream_options", options.as_object(), &["include_usage"]);
    extensions::apply(&mut ask, std::mem::take(&mut request.rest), false)?;
    ask.history_only &= ask.continues.is_none();
    if summary.is_some() {
        compaction::ask_for_summary(&mut ask);
    }
    let defined = tools.toolbox.choosable();
    tools.toolbox.equip(&mut ask);
    volatile.strip_opening(&mut ask);
    let seal = wanted("reasoning.encrypted_content").then(|| seal.clone());
    let controls = vec![
        ("frequency_penalty", controls::penalty(request.frequency_penalty).into()),
        ("presence_penalty", controls::penalty(request.presence_penalty).into()),
        ("top_logprobs", ask.controls.logprobs.unwrap_or(0).into()),
    ];
    let echo = Echo {
        fields: fields(request),
        controls,
        seal,
        keep,
        unkept: None,
        tools: tools.table,
        summary,
        beside_summary,
    };
    let shown = ask.messages.iter().chain(&defined);
    let shown = shown.map(|message| weight(message)).sum();
    Ok((ask, echo.bounded(shown)))
}

/// What would silently give another answer than the one asked for.
fn refuse_unsupported(request: &ResponsesRequest) -> Result<(), ApiError> {
    let refuse = |at: &str, why: &str| Err(ApiError::field(at, why));
    if request.conversation.as_ref().is_some_and(|value| !value.is_null()) {
        return refuse(
            "conversation",
            "conversations are not supported; use `previous_response_id`",
        );
    }
    if request.prompt.as_ref().is_some_and(|value| !value.is_null()) {
        return refuse("prompt", "stored prompts are not supported");
    }
    let long = |(name, value): (&String, &Value)| {
        name.chars().count() > 64 || value.as_str().is_some_and(|text| text.chars().count() > 512)
    };
    if request.metadata.as_ref().is_some_and(|data| data.len() > 16 || data.iter().any(long)) {
        let most = "at most 16 entries are allowed, with keys of up to 64 and values of up to 512 \
             characters";
        return refuse("metadata", most);
    }
    if request.background == Some(true) {
        return refuse("background", "background responses are not supported");
    }
    Ok(())
}

fn read_choice(
    choice: Option<&Value>,
    known: &Tools,
) -> Result<(ToolChoice, Option<Vec<String>>), ApiError> {
    let shown = &known.toolbox.choosable();
    let mut allowed = None;
    let word = |word: &str, at: &str| match word {
        "auto" => Ok(ToolChoice::Auto),
        "none" => Ok(ToolChoice::None),
        "required" => Ok(ToolChoice::Required),
        other => Err(ApiError::field(
            at,
            format_args!(
                "`{other}` is not a valid tool choice; use auto, none, required or a tool"
            ),
        )),
    };
    let choice = match choice {
        None | Some(Value::Null) => ToolChoice::Auto,
        Some(Value::String(text)) => word(text, "tool_choice")?,
        Some(Value::Object(object)) => {
            let text = |key: &str| object.get(key).and_then(Value::as_str);
            match text("type") {
                Some("function" | "custom") => {
                    let name = text("name")
                        .ok_or_else(|| ApiError::field("tool_choice.name", "missing field"))?;
                    ToolChoice::Named(known.shown(text("namespace"), name))
                }
                Some("tool_search") => ToolChoice::Named(known.search()),
                Some("allowed_tools") => {
                    const AT: &str = "tool_choice.tools";
                    let tools = object.get("tools").and_then(Value::as_array);
                    let tools = tools.ok_or_else(|| ApiError::field(AT, "expected a list"))?;
                    let name = |tool: &Value| {
                        if tool["type"] == "tool_search" {
                            return Some(known.search())
                                .filter(|name| known.table.contains_key(name));
                        }
                        let runs_here = ["function", "custom"].iter().any(|k| tool["type"] == *k);
                        let name = tool["name"].as_str().filter(|_| runs_here)?;
                        Some(known.shown(tool["namespace"].as_str(), name))
                    };
                    let names = tools.iter().map(name).collect();
                    allowed = Some(ask::allowed(AT, names, shown)?);
                    ToolChoice::of_allowed(text("mode").unwrap_or("auto"), "tool_choice.mode")?
                }
                Some(other) => {
                    return Err(ApiError::field(
                        "tool_choice.type",
                        format_args!("tools of type `{other}` are not supported"),
                    ));
                }
                None => return Err(ApiError::field("tool_choice.type", "missing field")),
            }
        }
        Some(_) => return Err(ApiError::field("tool_choice", "expected a string or an object")),
    };
    Ok((choice.checked("tool_choice", shown)?, allowed))
}

/// A format as the response object repeats it: what the specification demands is filled in.
fn repeated_format(mut format: Value) -> Value {
    if format["type"] == "json_schema"
        && let Some(format) = format.as_object_mut()
    {
        // The model is not shown the description.
        format.insert("description".into(), "".into());
        let filled = [("name", "answer".into()), ("strict", false.into())];
        for (key, default) in filled {
            if format.get(key).is_none_or(Value::is_null) {
                format.insert(key.into(), default);
            }
        }
    }
    format
}

/// The fields of the response object that repeat the request. Those without effect, and controls
/// until they are confirmed, have their neutral values.
fn fields(request: ResponsesRequest) -> Map<String, Value> {
    let format = request.text.and_then(|text| text.format);
    let format = format.filter(Value::is_object).map(repeated_format);
    let text =
        json!({ "format": format.unwrap_or(json!({ "type": "text" })), "verbosity": "medium" });
    let fields = json!({
        "background": false,
        "frequency_penalty": 0.0,
        "instructions": request.instructions,
        "max_output_tokens": request.max_output_tokens,
        "max_tool_calls": null,
        "metadata": request.metadata.unwrap_or_default(),
        "parallel_tool_calls": request.parallel_tool_calls.unwrap_or(true),
        "presence_penalty": 0.0,
        "previous_response_id": request.previous_response_id,
        "prompt_cache_key": request.prompt_cache_key,
        "safety_identifier": request.safety_identifier,
        "service_tier": "default",
        "store": request.store.unwrap_or(true),
        "temperature": request.temperature.unwrap_or(1.0),
        "text": text,
        "tool_choice": request.tool_choice.filter(|c| !c.is_null()).unwrap_or("auto".into()),
        "tools": repeated(request.tools.unwrap_or_default()),
        "top_logprobs": 0,
        "top_p": request.top_p.unwrap_or(1.0),
        "truncation": request.truncation.filter(|it| it == "auto").unwrap_or("disabled".into()),
    });
    match fields {
        Value::Object(fields) => fields,
        _ => Map::new(),
    }
}
