//! Chat Completions requests to the neutral request.

use crate::ask::{self, Ask, Pin, SamplingAsk, ToolChoice};
use crate::bodies::History;
use crate::content::{CacheControl, Content, last_pin};
use crate::controls;
use crate::error::ApiError;
use crate::extensions::{self, Rest};
use crate::json::{self, Lenient};
use crate::limits::{self, MESSAGES_MAX, TOOL_NAME_MAX, TOOLS_MAX, ToolNames};
use crate::nvext::NvExt;
use crate::nvext::outcome::Outcome;
use crate::pairs::Pairs;
use crate::text_format::{self, Strict};
use crate::variables;
use crate::volatile::VolatileLines;
use model::Message;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value};

#[derive(Deserialize)]
struct ChatRequest {
    model: Option<String>,
    messages: Vec<ChatMessage>,
    tools: Option<Vec<ChatTool>>,
    tool_choice: Option<Choice>,
    functions: Option<Value>,
    parallel_tool_calls: Option<bool>,
    max_tokens: Option<i64>,
    max_completion_tokens: Option<i64>,
    temperature: Option<f64>,
    top_p: Option<f64>,
    top_k: Option<i64>,
    min_p: Option<f64>,
    seed: Option<i64>,
    stop: Option<Stop>,
    stream: Option<bool>,
    stream_options: Option<StreamOptions>,
    response_format: Option<Value>,
    logprobs: Option<bool>,
    top_logprobs: Lenient<i64>,
    frequency_penalty: Lenient<f64>,
    presence_penalty: Lenient<f64>,
    repetition_penalty: Lenient<f64>,
    logit_bias: Option<Value>,
    reasoning: Option<Value>,
    reasoning_effort: Lenient<String>,
    chat_template_kwargs: Lenient<Map<String, Value>>,
    cache_salt: Option<String>,
    nvext: Option<Map<String, Value>>,
    #[serde(flatten)]
    rest: Rest,
}

#[derive(Deserialize)]
struct ChatMessage {
    role: String,
    name: Option<IgnoredAny>,
    audio: Option<IgnoredAny>,
    content: Option<Content>,
    refusal: Option<String>,
    tool_calls: Option<Vec<ChatCall>>,
    /// The older form of one call.
    function_call: Lenient<ChatFunction>,
    tool_call_id: Option<String>,
    reasoning_content: Option<String>,
    /// Another name of `reasoning_content`; some clients put other things here.
    reasoning: Option<Value>,
    cache_control: Option<CacheControl>,
}

#[derive(Deserialize)]
struct ChatCall {
    id: Option<String>,
    #[serde(alias = "custom")]
    function: ChatFunction,
}

#[derive(Deserialize)]
struct ChatFunction {
    name: String,
    #[serde(alias = "input")]
    arguments: Option<Value>,
}

#[derive(Deserialize)]
struct ChatTool {
    #[serde(rename = "type")]
    kind: Option<String>,
    function: Option<FunctionDefinition>,
    cache_control: Option<CacheControl>,
}

#[derive(Deserialize)]
struct FunctionDefinition {
    name: String,
    description: Option<String>,
    parameters: Option<Value>,
    strict: Option<bool>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string or an object with `function.name`")]
enum Choice {
    Word(String),
    Tool { function: ChosenFunction },
    Allowed { allowed_tools: AllowedTools },
}

#[derive(Deserialize)]
struct AllowedTools {
    mode: String,
    tools: Vec<AllowedTool>,
}

#[derive(Deserialize)]
struct AllowedTool {
    function: Option<ChosenFunction>,
}

#[derive(Deserialize)]
struct ChosenFunction {
    name: String,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string or a list of strings")]
enum Stop {
    One(String),
    Many(Vec<String>),
}

#[derive(Deserialize, Default)]
pub(crate) struct StreamOptions {
    pub(crate) include_usage: Option<bool>,
    #[serde(flatten)]
    pub(crate) rest: Rest,
}

/// The effort in OpenRouter's `reasoning` object.
fn effort_of(reasoning: &Value) -> Option<String> {
    let switched = || Some(if reasoning["enabled"].as_bool()? { "medium" } else { "none" });
    reasoning["effort"].as_str().or_else(switched).map(str::to_owned)
}

/// Reads a request body.
pub(crate) fn read(body: &[u8], volatile: &VolatileLines) -> Result<Ask, ApiError> {
    read_on(body, &mut History::default(), volatile)
}

/// Reads a request body whose first messages, left out, are those of `history`.
pub(crate) fn read_on(
    body: &[u8],
    history: &mut History,
    volatile: &VolatileLines,
) -> Result<Ask, ApiError> {
    let request: ChatRequest = json::parse(body)?;
    refuse_unsupported(&request)?;
    let sampling = SamplingAsk::checked(
        request.temperature,
        request.top_p,
        request.top_k,
        request.min_p,
        request.seed,
    )?;
    let max_tokens = match request.max_completion_tokens {
        None => ask::max_tokens("max_tokens", request.max_tokens)?,
        some => ask::max_tokens("max_completion_tokens", some)?,
    };
    let stop = match request.stop {
        None => Vec::new(),
        Some(Stop::One(text)) => vec![text],
        Some(Stop::Many(texts)) => texts,
    };
    let count = history.len() + request.messages.len();
    limits::at_most("messages", "messages", count, MESSAGES_MAX)?;
    for mut message in request.messages {
        let mut blocks = message.content.take().map(Content::into_blocks);
        let parts = blocks.as_deref_mut().unwrap_or_default();
        let emptied = volatile.strip(&message.role, parts, &mut history.omitted);
        message.content = blocks.map(Content::Blocks);
        let at = format!("messages[{}]", history.len());
        let nth = history.messages.len();
        let (message, pin) =
            read_message(message, &at, nth, &mut history.pairs, &mut history.ignored)?;
        if !emptied {
            history.messages.push(message);
        }
        if let Some(control) = pin {
            history.pins.push(Pin::new(history.messages.len(), &control));
        }
        history.end_element();
    }
    let mut messages = history.messages.clone();
    history.pairs.order(&mut messages);
    let mut pins = history.pins.clone();
    let mut ignored = history.ignored.clone();
    let (tools, strict, tool_pin) = read_tools(request.tools.unwrap_or_default(), &mut ignored)?;
    if let Some(control) = tool_pin {
        pins.push(Pin::new(1, &control));
    }
    let mut nvext = NvExt::read(request.nvext)?;
    nvext.cache_salt = nvext.cache_salt.or(request.cache_salt);
    let (tool_choice, allowed) = read_choice(request.tool_choice, &tools)?;
    let top = request.top_logprobs.0.unwrap_or(0);
    let controls = controls::Requested {
        frequency_penalty: request.frequency_penalty.0,
        presence_penalty: request.presence_penalty.0,
        repetition_penalty: request.repetition_penalty.0,
        logit_bias: request.logit_bias,
        logprobs: request.logprobs.unwrap_or(top > 0).then_some(top),
    };
    let options = request.stream_options.unwrap_or_default();
    let mut ask = Ask {
        ignored,
        model: request.model.filter(|name| !name.is_empty()),
        messages,
        omitted: history.omitted.clone(),
        controls: controls.clamped(),
        template: variables::Requested::openai(
            request.reasoning_effort.0.or_else(|| effort_of(request.reasoning.as_ref()?)),
            request.chat_template_kwargs.0,
        ),
        tool_choice,
        allowed,
        tools: tools.into(),
        strict,
        format: text_format::of_response_format(request.response_format)?,
        parallel_calls: request.parallel_tool_calls.unwrap_or(true),
        max_tokens,
        sampling,
        stop: ask::stop_strings("stop", stop)?,
        stream: request.stream.unwrap_or(false),
        include_usage: options.include_usage.unwrap_or(false),
        nvext,
        pins,
        ..Ask::default()
    };
    let reasoning = request.reasoning.as_ref().and_then(Value::as_object);
    extensions::unread(&mut ask, "reasoning", reasoning, &["effort", "enabled"]);
    extensions::unread(&mut ask, "stream_options", Some(&options.rest), &[]);
    extensions::apply(&mut ask, request.rest, true)?;
    // vLLM demands `add_generation_prompt: false` beside `continue_final_message`.
    ask.history_only &= ask.continues.is_none();
    volatile.strip_opening(&mut ask);
    Ok(ask)
}

/// What would silently give another answer than the one asked for.
fn refuse_unsupported(request: &ChatRequest) -> Result<(), ApiError> {
    if request.functions.as_ref().is_some_and(|functions| !functions.is_null()) {
        return Err(ApiError::field(
            "functions",
            "this deprecated field is not supported; use `tools`",
        ));
    }
    Ok(())
}

/// Reads the message with the number `nth`.
fn read_message(
    message: ChatMessage,
    at: &str,
    nth: usize,
    pairs: &mut Pairs,
    ignored: &mut Vec<Outcome>,
) -> Result<(Message, Option<CacheControl>), ApiError> {
    let content_at = format!("{at}.content");
    let mut pin = message.cache_control;
    if let Some(Content::Blocks(blocks)) = &message.content {
        pin = last_pin(blocks).or(pin);
    }
    let text =
        message.content.map(|content| content.into_text(&content_at, ignored)).transpose()?;
    if message.name.is_some() && !matches!(message.role.as_str(), "tool" | "function") {
        ignored.push(Outcome::unused("messages[].name"));
    }
    ignored.extend(message.audio.map(|_| Outcome::unused("messages[].audio")));
    let role = match message.role.as_str() {
        "assistant" => {
            let reasoning = message.reasoning_content.or(match message.reasoning {
                Some(Value::String(text)) => Some(text),
                _ => None,
            });
            pairs.turn();
            let mut calls = Vec::new();
            let older =
                message.function_call.0.map(|function| vec![ChatCall { id: None, function }]);
            for (i, call) in
                message.tool_calls.or(older).unwrap_or_default().into_iter().enumerate()
            {
                let ChatFunction { name, arguments } = call.function;
                pairs.call(call.id.as_deref(), &name, &format!("{at}.tool_calls[{i}].id"))?;
                calls.push(ask::tool_call(name, arguments.unwrap_or_default()));
            }
            let text = text.or(message.refusal).unwrap_or_default();
            let assistant = ask::assistant(text, reasoning.unwrap_or_default(), calls);
            return Ok((assistant, pin));
        }
        "system" | "developer" => "system",
        "user" => "user",
        // A tool may well return nothing.
        "tool" | "function" => {
            let id_at = format!("{at}.tool_call_id");
            let tool = pairs.result(message.tool_call_id.as_deref(), nth, &id_at)?;
            return Ok((ask::result(text.unwrap_or_default(), tool), pin));
        }
        other => {
            return Err(ApiError::field(
                &format!("{at}.role"),
                format_args!(
                    "`{other}` is not a valid role; use system, developer, user, assistant or tool"
                ),
            ));
        }
    };
    let text = text.ok_or_else(|| ApiError::field(&content_at, "missing field"))?;
    Ok((ask::message(role, text), pin))
}

/// Tools as the prompt shows them, and those that are strict.
type Tools = (Vec<Message>, Vec<Strict>, Option<CacheControl>);

fn read_tools(tools: Vec<ChatTool>, ignored: &mut Vec<Outcome>) -> Result<Tools, ApiError> {
    limits::at_most("tools", "tools", tools.len(), TOOLS_MAX)?;
    let (mut read, mut strict) = (Vec::new(), Vec::new());
    let mut names = ToolNames::new(TOOL_NAME_MAX);
    let mut pin = None;
    for (i, tool) in tools.into_iter().enumerate() {
        pin = tool.cache_control.or(pin);
        match (tool.kind.as_deref(), tool.function) {
            (_, Some(f)) => {
                names.take(&f.name, &format!("tools[{i}].function.name"))?;
                let at = format!("tools[{i}].function.parameters");
                limits::schema(&at, f.parameters.as_ref())?;
                if f.strict == Some(true) {
                    strict.push(Strict { tool: f.name.clone(), at });
                }
                read.push(ask::tool(f.name, f.description, f.parameters));
            }
            (None | Some("function"), None) => {
                return Err(ApiError::field(&format!("tools[{i}].function"), "missing field"));
            }
            (Some("custom"), None) => {
                let why =
                    "custom tools are supported only by /v1/responses; declare a function instead";
                return Err(ApiError::field(&format!("tools[{i}].type"), why));
            }
            (Some(_), None) => ignored.push(Outcome::hosted(format!("tools[{i}]"))),
        }
    }
    Ok((read, strict, pin))
}

/// The choice, and the tools that alone may be called.
type Chosen = (ToolChoice, Option<Vec<String>>);

fn read_choice(choice: Option<Choice>, tools: &[Message]) -> Result<Chosen, ApiError> {
    let mut allowed = None;
    let choice = match choice {
        None => ToolChoice::Auto,
        Some(Choice::Allowed { allowed_tools: AllowedTools { mode, tools: named } }) => {
            const AT: &str = "tool_choice.allowed_tools";
            let names = named.into_iter().map(|tool| tool.function.map(|f| f.name)).collect();
            allowed = Some(ask::allowed(&format!("{AT}.tools"), names, tools)?);
            ToolChoice::of_allowed(&mode, &format!("{AT}.mode"))?
        }
        Some(Choice::Tool { function }) => ToolChoice::Named(function.name),
        Some(Choice::Word(word)) => match word.as_str() {
            "auto" => ToolChoice::Auto,
            "none" => ToolChoice::None,
            "required" => ToolChoice::Required,
            other => {
                return Err(ApiError::field(
                    "tool_choice",
                    format_args!(
                        "`{other}` is not a valid tool choice; use auto, none, required or a \
                         function"
                    ),
                ));
            }
        },
    };
    Ok((choice.checked("tool_choice", tools)?, allowed))
}
