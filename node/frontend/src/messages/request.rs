//! Messages requests to the neutral request.

use super::history::Message;
use super::tools::{Tool, Tools};
use crate::ask::{self, Ask, Pin, SamplingAsk, ToolChoice};
use crate::bodies::History;
use crate::content::{CacheControl, Content};
use crate::error::ApiError;
use crate::extensions::{self, Rest};
use crate::json::{self, Lenient};
use crate::limits::{self, MESSAGES_MAX};
use crate::nvext::NvExt;
use crate::prefill;
use crate::text_format::{self, Described};
use crate::variables;
use crate::volatile::VolatileLines;
use serde::Deserialize;
use serde_json::{Map, Value};

#[derive(Deserialize)]
struct MessagesRequest {
    model: Option<String>,
    messages: Vec<Message>,
    system: Option<Content>,
    tools: Option<Vec<Tool>>,
    tool_choice: Option<Choice>,
    output_config: Option<OutputConfig>,
    /// The beta's name of `output_config.format`.
    output_format: Option<OutputFormat>,
    max_tokens: Option<i64>,
    stop_sequences: Option<Vec<String>>,
    stream: Option<bool>,
    temperature: Option<f64>,
    top_p: Option<f64>,
    top_k: Option<i64>,
    min_p: Option<f64>,
    seed: Option<i64>,
    thinking: Option<Value>,
    chat_template_kwargs: Lenient<Map<String, Value>>,
    cache_control: Option<CacheControl>,
    cache_salt: Lenient<String>,
    nvext: Option<Map<String, Value>>,
    #[serde(flatten)]
    rest: Rest,
}

#[derive(Deserialize, Default)]
struct OutputConfig {
    format: Option<OutputFormat>,
    #[serde(default)]
    effort: Lenient<String>,
    #[serde(flatten)]
    rest: Rest,
}

#[derive(Deserialize)]
struct OutputFormat {
    #[serde(rename = "type")]
    kind: String,
    #[serde(flatten)]
    described: Described,
}

#[derive(Deserialize)]
struct Choice {
    #[serde(rename = "type")]
    kind: String,
    name: Option<String>,
    disable_parallel_tool_use: Option<bool>,
}

/// Reads a request body; `max_tokens` and `stream` mean nothing to `count_tokens`.
pub(crate) fn read(body: &[u8], volatile: &VolatileLines) -> Result<Ask, ApiError> {
    read_on(body, &mut History::default(), volatile)
}

/// As [`read`], of a body whose first messages, left out, are those of `known`.
pub(crate) fn read_on(
    body: &[u8],
    known: &mut History,
    volatile: &VolatileLines,
) -> Result<Ask, ApiError> {
    let request: MessagesRequest = json::parse(body)?;
    let sampling = SamplingAsk::checked(
        request.temperature,
        request.top_p,
        request.top_k,
        request.min_p,
        request.seed,
    )?;
    let mut history = History::default();
    if let Some(system) = request.system {
        history.system(system.into_blocks(), "system", volatile)?;
        if history.messages.iter().all(|system| system["content"] == "") {
            history.messages.clear();
            history.pins.clear();
        }
    }
    let count = known.len() + request.messages.len();
    if count == 0 {
        return Err(ApiError::field("messages", "at least one message is required"));
    }
    limits::at_most("messages", "messages", count, MESSAGES_MAX)?;
    for message in request.messages {
        known.message(message, volatile)?;
    }
    let mut tools = Tools::read(request.tools.unwrap_or_default())?;
    tools.apply(&history.changes, &mut history.messages)?;
    let before = history.messages.len();
    history.messages.extend_from_slice(&known.messages);
    tools.apply(&known.changes, &mut history.messages[before..])?;
    known.pairs.order(&mut history.messages[before..]);
    let shifted = |pin: &Pin| Pin { messages: before + pin.messages, ..pin.clone() };
    history.pins.extend(known.pins.iter().map(shifted).chain(tools.pins));
    history.omitted.extend_from_slice(&known.omitted);
    if let Some(control) = &request.cache_control {
        history.pins.push(Pin::new(history.messages.len(), control));
    }
    let OutputConfig { format, effort, rest } = request.output_config.unwrap_or_default();
    let thinking = request.thinking.unwrap_or_default();
    let template = variables::Requested {
        thinking: thinking["type"]
            .as_str()
            .map(|kind| !matches!(kind, "disabled" | "between_tools")),
        effort: known.efforts.last().map(|effort| effort.to_string()).or(effort.0),
        budget: thinking["budget_tokens"].as_u64(),
        kwargs: request.chat_template_kwargs.0,
    };
    let format = format.map(|format| ("output_config.format", format));
    let format = match format.or(request.output_format.map(|format| ("output_format", format))) {
        None => None,
        Some((at, OutputFormat { kind, described })) => {
            text_format::read(at, &kind, Some(described), at, true)?
        }
    };
    let continues = prefill::at(&history.messages, count - 1).filter(|_| known.ends_with_message());
    let (tool_choice, parallel_calls) =
        read_choice(request.tool_choice, &tools.toolbox.choosable())?;
    let mut ask = Ask {
        model: request.model.filter(|name| !name.is_empty()),
        messages: history.messages,
        omitted: history.omitted,
        continues,
        template,
        strict: tools.strict,
        format,
        tool_choice,
        parallel_calls,
        max_tokens: ask::max_tokens("max_tokens", request.max_tokens)?,
        sampling,
        stop: ask::stop_strings("stop_sequences", request.stop_sequences.unwrap_or_default())?,
        stream: request.stream.unwrap_or(false),
        nvext: NvExt::read(request.nvext)?,
        pins: history.pins,
        ignored: [history.ignored, known.ignored.clone(), tools.ignored].concat(),
        ..Ask::default()
    };
    ask.nvext.cache_salt = ask.nvext.cache_salt.take().or(request.cache_salt.0);
    let budget = ask.template.budget.and_then(|tokens| tokens.try_into().ok());
    ask.extensions.budget = budget.map(|tokens| (tokens, "thinking.budget_tokens".into()));
    extensions::unread(&mut ask, "thinking", thinking.as_object(), &["type", "budget_tokens"]);
    extensions::unread(&mut ask, "output_config", Some(&rest), &[]);
    extensions::apply(&mut ask, request.rest, false)?;
    ask.history_only &= ask.continues.is_none();
    tools.toolbox.equip(&mut ask);
    volatile.strip_opening(&mut ask);
    Ok(ask)
}

fn read_choice(
    choice: Option<Choice>,
    tools: &[model::Message],
) -> Result<(ToolChoice, bool), ApiError> {
    let Some(choice) = choice else {
        return Ok((ToolChoice::Auto, true));
    };
    let parallel = !choice.disable_parallel_tool_use.unwrap_or(false);
    let read = match (choice.kind.as_str(), choice.name) {
        ("auto", _) => ToolChoice::Auto,
        ("none", _) => ToolChoice::None,
        ("any", _) => ToolChoice::Required,
        ("tool", Some(name)) => ToolChoice::Named(name),
        ("tool", None) => return Err(ApiError::field("tool_choice.name", "missing field")),
        (other, _) => {
            return Err(ApiError::field(
                "tool_choice.type",
                format_args!("`{other}` is not a valid tool choice; use auto, any, tool or none"),
            ));
        }
    };
    Ok((read.checked("tool_choice", tools)?, parallel))
}
