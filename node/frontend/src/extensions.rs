//! Request fields of vLLM, SGLang and llama.cpp, and all others that a dialect does not read. Each acts,
//! or is listed as rejected. Earlier releases ignored them, so a value of the wrong type is no error.

mod forms;

use crate::ask::{self, Ask, Raw};
use crate::error::ApiError;
use crate::nvext::outcome::{Outcome, Verdict};
use crate::prefill;
use crate::stream::TextOptions;
use protocol::hash::Token;
use protocol::id::SessionId;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

/// The fields that a dialect has not read.
pub(crate) type Rest = Map<String, Value>;

/// Most answers to one request, as in OpenAI's API.
const CHOICES_MAX: u32 = 128;
/// Most entries of a list of tokens or words, as in vLLM.
const LIST_MAX: usize = 1024;
/// So far ahead of all other tokens, only the allowed ones are ever chosen.
const ALLOWED_BIAS: f32 = 100.0;

/// llama.cpp's samplers that take a number.
#[rustfmt::skip]
const SAMPLERS: [&str; 18] = [
    "typical_p", "top_n_sigma", "min_keep", "repeat_last_n", "n_indent", "xtc_probability", "xtc_threshold",
    "dynatemp_range", "dynatemp_exponent", "adaptive_target", "adaptive_decay", "dry_multiplier", "dry_base",
    "dry_allowed_length", "dry_penalty_last_n", "mirostat", "mirostat_tau", "mirostat_eta",
];

/// What these fields ask for, where [`Ask`] has no other place for it.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Extensions {
    /// Further tokens that end the answer.
    pub(crate) stop_tokens: Vec<Token>,
    /// The logit bias comes from `allowed_token_ids`.
    pub(crate) allows_tokens: bool,
    /// Whether the tokenizer adds its own tokens to the prompt, if the client has said so.
    pub(crate) add_special: Option<bool>,
    /// The prompt is cut to so many tokens, or with 0 to what fits.
    pub(crate) keep_tokens: Option<u32>,
    /// The cut keeps its start instead of its end.
    pub(crate) keeps_start: bool,
    /// Answers beyond the first.
    pub(crate) more_choices: u32,
    /// Most tokens of reasoning, and the field that says so.
    pub(crate) budget: Option<(u32, String)>,
    /// Reasoning stays in the text of the answer, and the field that says so.
    pub(crate) inline_reasoning: Option<String>,
    /// The answer begins with the prompt.
    pub(crate) echo: bool,
    pub(crate) text: TextOptions,
}

/// Why a field does not act.
enum Skipped {
    Unused,
    Because(String),
    /// The answer would not be of the form that was asked for.
    Refused(ApiError),
}

impl From<ApiError> for Skipped {
    fn from(error: ApiError) -> Self {
        Self::Refused(error)
    }
}

fn typed<T: DeserializeOwned>(value: &Value) -> Result<T, Skipped> {
    crate::json::typed("value", value.clone()).map_err(|error| Skipped::Because(error.message))
}

/// One value, or a list of them.
fn list<T: DeserializeOwned>(value: &Value) -> Result<Vec<T>, Skipped> {
    match value.as_array().map(Vec::len) {
        None => Ok(vec![typed(value)?]),
        Some(..=LIST_MAX) => typed(value),
        Some(_) => Err(Skipped::Because(format!("at most {LIST_MAX} entries are allowed"))),
    }
}

/// Whether a value asks for nothing but what happens anyway.
fn is_neutral(name: &str, value: &Value) -> bool {
    [Value::Null, json!([]), json!("")].contains(value)
        || match name {
            "best_of" | "length_penalty" | "n" => value.as_f64() == Some(1.0),
            "cache_prompt" | "stream_reasoning" | "spaces_between_special_tokens" => value == true,
            "metadata" | "structured_outputs" => *value == json!({}),
            "truncation" => value == "disabled",
            "service_tier" => value == "auto" || value == "default",
            "store" | "echo" | "use_beam_search" | "include_obfuscation" => value == false,
            _ => false,
        }
}

/// Lists the fields of the object `at`, but for those that were `read`.
pub(crate) fn unread(ask: &mut Ask, at: &str, object: Option<&Rest>, read: &[&str]) {
    let fields = object.into_iter().flatten();
    let others =
        fields.filter(|(name, it)| !read.contains(&name.as_str()) && !is_neutral(name, it));
    ask.ignored.extend(others.map(|(name, _)| Outcome::unused(format!("{at}.{name:.64}"))));
}

/// Applies the `rest` of a request. Only a dialect with `choices` can give several answers.
pub(crate) fn apply(ask: &mut Ask, rest: Rest, choices: bool) -> Result<(), ApiError> {
    for (name, value) in rest.iter().filter(|(name, value)| !is_neutral(name, value)) {
        let applied = match name.as_str() {
            "n" | "n_cmpl" if choices => set_choices(ask, name, value),
            _ => forms::apply(ask, name, value).unwrap_or_else(|| field(ask, name, value)),
        };
        let name = format!("{name:.64}");
        match applied {
            Ok(()) => {}
            Err(Skipped::Unused) => ask.ignored.push(Outcome::unused(name)),
            Err(Skipped::Because(why)) => ask.ignored.push(Outcome::rejected(name, why)),
            Err(Skipped::Refused(error)) => return Err(error),
        }
    }
    let least = &mut ask.controls.options.min_tokens;
    if let Some(most) = ask.max_tokens.filter(|most| most < least) {
        let why = format!("it is above the limit of {most} tokens; raise that");
        ask.ignored.push(Outcome::new("min_tokens", Verdict::Clipped(why)));
        *least = most;
    }
    ask.extensions.text.min_tokens = *least;
    if ask.continues.is_some() && rest.get("add_generation_prompt") == Some(&Value::Bool(true)) {
        let why = "the last message is continued instead";
        ask.ignored.push(Outcome::rejected("add_generation_prompt", why));
    }
    Ok(())
}

fn set_choices(ask: &mut Ask, name: &str, value: &Value) -> Result<(), Skipped> {
    let count = typed(value).ok().filter(|count| (1..=CHOICES_MAX).contains(count));
    let wrong = || ApiError::field(name, format_args!("must be from 1 to {CHOICES_MAX}"));
    ask.extensions.more_choices = count.ok_or_else(wrong)? - 1;
    Ok(())
}

fn field(ask: &mut Ask, name: &str, value: &Value) -> Result<(), Skipped> {
    let is_chat = !ask.messages.is_empty();
    let Ask { extensions: more, controls, nvext, .. } = ask;
    let mut native = || controls.options.native.push((name.into(), value.to_string()));
    // llama.cpp writes -1 for no limit.
    let limit = || typed::<i64>(value).map(|it| u32::try_from(it).ok());
    match name {
        _ if SAMPLERS.contains(&name) => typed::<f64>(value).map(|_| native())?,
        "samplers" | "dry_sequence_breakers" | "bad_words" => {
            list::<String>(value).map(|_| native())?;
        }
        "repetition_detection" => {
            typed::<std::collections::BTreeMap<String, u16>>(value).map(|_| native())?;
        }
        "ignore_eos" => controls.options.ignore_eos = typed(value)?,
        "min_tokens" => controls.options.min_tokens = typed(value)?,
        "n_predict" => ask.max_tokens = limit()?.map(|it| it.max(1)),
        "repeat_penalty" | "repetition_penalty" => {
            controls.repetition_penalty = crate::controls::repetition(Some(typed(value)?));
        }
        "n_probs" => {
            controls.logprobs = Some(crate::controls::top(typed(value)?)).filter(|it| *it > 0);
        }
        "allowed_token_ids" => {
            let allowed: std::collections::BTreeSet<u32> = list(value)?.into_iter().collect();
            controls.logit_bias = allowed.into_iter().map(|id| (Token(id), ALLOWED_BIAS)).collect();
            more.allows_tokens = true;
        }
        "stop" => ask.stop = ask::stop_strings(name, list(value)?)?,
        "stop_token_ids" => more.stop_tokens = list(value)?.into_iter().map(Token).collect(),
        "stop_regex" => {
            let set = crate::stop::Patterns::new(&list::<String>(value)?);
            more.text.stop_patterns = Some(set.map_err(|why| Skipped::Because(why.to_string()))?);
        }
        "include_stop_str_in_output" | "no_stop_trim" => more.text.keeps_stop = typed(value)?,
        "skip_special_tokens" => more.text.keeps_special = !typed::<bool>(value)?,
        "include_reasoning" => more.text.hides_reasoning = !typed::<bool>(value)?,
        "separate_reasoning" => {
            more.inline_reasoning = (!typed::<bool>(value)?).then(|| name.into());
        }
        "reasoning_format" => more.inline_reasoning = (value == "none").then(|| name.into()),
        "thinking_token_budget" | "thinking_budget_tokens" | "reasoning_budget_tokens" => {
            more.budget = limit()?.map(|tokens| (tokens, name.into()));
        }
        "enable_thinking" if is_chat => ask.template.thinking = Some(typed(value)?),
        "thinking" if is_chat => {
            let typed_switch = value["type"].as_str().map(|kind| kind != "disabled");
            ask.template.thinking = Some(typed_switch.map_or_else(|| typed(value), Ok)?);
        }
        "add_special_tokens" => more.add_special = Some(typed(value)?),
        "truncate_prompt_tokens" if value == 0 => {
            return Err(Skipped::Because("it must be above 0, or -1 for what fits".into()));
        }
        "truncate_prompt_tokens" => more.keep_tokens = Some(limit()?.unwrap_or(0)),
        "truncation_side" if value == "left" || value == "right" => {
            more.keeps_start = value == "right";
        }
        "truncation_side" => return Err(Skipped::Because("it must be left or right".into())),
        "add_generation_prompt" if is_chat => ask.history_only = !typed::<bool>(value)?,
        "continue_final_message" if is_chat => {
            let last = prefill::at(&ask.messages, ask.messages.len() - 1);
            let none = || Skipped::Because("the last message is not the assistant's text".into());
            ask.continues = typed::<bool>(value)?.then(|| last.ok_or_else(none)).transpose()?;
        }
        "input_ids" => {
            ask.raw = Some(Raw::Tokens(typed::<Vec<u32>>(value)?.into_iter().map(Token).collect()));
        }
        "lora_path" => ask.model = Some(typed(value)?),
        "session_id" => nvext.session = SessionId::new(&typed::<String>(value)?),
        "extra_key" => {
            let salt = nvext.cache_salt.take().unwrap_or_default();
            nvext.cache_salt = Some(json!([salt, typed::<String>(value)?]).to_string());
        }
        "return_token_ids" | "return_tokens" => {
            let wanted = typed::<bool>(value)?;
            nvext.extra.completion_token_ids |= wanted;
            nvext.extra.prompt_token_ids |= wanted && name == "return_token_ids";
        }
        "priority" if value == 0 => {}
        "priority" => {
            let why = "vLLM and SGLang disagree on its sign; use nvext.agent_hints.priority";
            return Err(Skipped::Because(why.into()));
        }
        _ => return Err(Skipped::Unused),
    }
    Ok(())
}
