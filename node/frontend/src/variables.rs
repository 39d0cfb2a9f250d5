//! Template variables: the thinking switch, the reasoning effort and `chat_template_kwargs`.
//!
//! Templates name these differently, and some fail on values they do not know. Rendering a
//! one-message conversation shows which names a template reads and which values it accepts.

use crate::cluster::ServedModel;
use crate::format::Format;
use model::{ChatTemplate, RenderRequest};
use serde_json::{Map, Value, json};

/// Effort levels in ascending order.
const LEVELS: [&str; 7] = ["none", "minimal", "low", "medium", "high", "xhigh", "max"];
/// Harmony templates print any level, but their models know only these.
const HARMONY_LEVELS: [&str; 3] = ["low", "medium", "high"];
/// What some templates call the level `none`.
const NO_THINK: &str = "no_think";
const EFFORT_NAMES: [&str; 3] = ["reasoning_effort", "thinking_effort", "reasoning_strength"];
/// Entries of `chat_template_kwargs` that are used.
const KWARGS_MAX: usize = 256;

/// What a request asks of the template.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Requested {
    pub(crate) thinking: Option<bool>,
    pub(crate) effort: Option<String>,
    /// Tokens for reasoning.
    pub(crate) budget: Option<u64>,
    /// These take precedence over the other fields.
    pub(crate) kwargs: Option<Map<String, Value>>,
}

/// What the template gets.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Variables {
    pub(crate) values: Vec<(String, Value)>,
    /// The effort level, if it affects this template.
    pub(crate) effort: Option<&'static str>,
}

impl Requested {
    /// In OpenAI's dialects the effort is also the thinking switch.
    pub(crate) fn openai(effort: Option<String>, kwargs: Option<Map<String, Value>>) -> Self {
        let thinking = effort.as_deref().and_then(rank).map(|rank| rank > 0);
        Self { thinking, effort, budget: None, kwargs }
    }

    /// The variables for this model's template, which may be another one if there are `tools`.
    pub(crate) fn bind(self, served: &ServedModel, tools: bool) -> Variables {
        let kwargs = self.kwargs.unwrap_or_default();
        let switch = |name: &str| kwargs.get(name)?.as_bool();
        let thinking = switch("enable_thinking").or(switch("thinking")).or(self.thinking);
        let effort = kwargs.get("reasoning_effort").and_then(Value::as_str);
        let off = (thinking == Some(false)).then_some("none");
        let effort = effort.or(off).or(self.effort.as_deref()).and_then(rank);

        let mut probe = Probe { template: served.model.template(), tools, values: Vec::new() };
        let switched = thinking.is_some_and(|on| probe.set_thinking(on, self.budget));
        let effort =
            effort.or_else(|| rank("medium").filter(|_| thinking == Some(true) && probe.is_off()));
        let level = effort.and_then(|rank| probe.set_effort(rank, served.format));
        let mut effort = if switched && thinking == Some(false) { Some("none") } else { level };

        let mut values = probe.values.clone();
        let renders = || probe.render("", &Value::Null).is_some();
        for (name, value) in kwargs.into_iter().take(KWARGS_MAX) {
            // Earlier releases served requests with values that make the template fail.
            if probe.mentions(&name) && (probe.render(&name, &value).is_some() || !renders()) {
                if EFFORT_NAMES.contains(&name.as_str()) {
                    effort = effort.filter(|level| value == *level);
                }
                values.retain(|(known, _)| *known != name);
                values.push((name, value));
            }
        }
        Variables { values, effort }
    }
}

fn rank(level: &str) -> Option<usize> {
    let level = if ["off", "disabled", NO_THINK].contains(&level) { "none" } else { level };
    LEVELS.iter().position(|known| known.eq_ignore_ascii_case(level))
}

/// A template and the variables chosen for it so far.
struct Probe<'a> {
    template: &'a ChatTemplate,
    tools: bool,
    values: Vec<(String, Value)>,
}

impl Probe<'_> {
    fn mentions(&self, name: &str) -> bool {
        self.template.source().is_some_and(|source| source.contains(name))
    }

    /// A short prompt with one more variable; `None` if the template fails.
    fn render(&self, name: &str, value: &Value) -> Option<String> {
        let others = self.values.iter().filter(|(known, _)| known != name).cloned();
        let variables: Vec<_> = others.chain([(name.to_owned(), value.clone())]).collect();
        let tool = self.tools.then(|| json!({ "type": "function", "function": { "name": "f" } }));
        let request = RenderRequest {
            messages: &[json!({ "role": "user", "content": "x" })],
            tools: tool.as_slice(),
            variables: &variables,
            add_generation_prompt: true,
        };
        self.template.render(&request).ok()
    }

    /// Whether the template accepts `value` and tells it from one of `others`.
    fn reads(&self, name: &str, value: &Value, others: &[Value]) -> bool {
        let text = self.mentions(name).then(|| self.render(name, value)).flatten();
        text.is_some() && others.iter().any(|other| self.render(name, other) != text)
    }

    /// Sets a variable if the template reads it, and returns whether it does.
    fn set(&mut self, name: &str, value: Value, others: &[Value]) -> bool {
        let read = self.reads(name, &value, others);
        if read {
            self.values.push((name.to_owned(), value));
        }
        read
    }

    /// Returns whether the template has a switch.
    fn set_thinking(&mut self, on: bool, budget: Option<u64>) -> bool {
        let mode = |on| Value::from(if on { "enabled" } else { "disabled" });
        let budget = if on { budget } else { Some(0) };
        self.set("enable_thinking", on.into(), &[(!on).into()])
            | self.set("thinking", on.into(), &[(!on).into()])
            | self.set("thinking_mode", mode(on), &[mode(!on)])
            | budget.is_some_and(|tokens| self.set("thinking_budget", tokens.into(), &[json!(-1)]))
    }

    /// The value by which the template knows a level. One that it takes for `high`, as it would any
    /// unknown word, is not a low level.
    fn spelling(&self, name: &str, level: &str) -> Option<Value> {
        let others = if level == "none" && self.mentions(NO_THINK) { &[NO_THINK][..] } else { &[] };
        [level].iter().chain(others).map(|word| json!(word)).find(|value| {
            match rank(level) < rank("medium") {
                true => self.reads(name, value, &[json!("high")]),
                false => self.mentions(name) && self.render(name, value).is_some(),
            }
        })
    }

    /// Whether the template thinks only if it is given an effort.
    fn is_off(&self) -> bool {
        EFFORT_NAMES.into_iter().any(|name| {
            self.spelling(name, "none")
                .is_some_and(|none| self.render(name, &none) == self.render("", &Value::Null))
        })
    }

    /// Sets and returns the nearest level that the template accepts; of two, the higher.
    fn set_effort(&mut self, wanted: usize, format: Format) -> Option<&'static str> {
        let mut levels = match format {
            Format::Harmony => HARMONY_LEVELS.to_vec(),
            _ => LEVELS.into_iter().filter(|level| wanted == 0 || *level != "none").collect(),
        };
        levels.reverse();
        levels.sort_by_key(|level| rank(level).map(|rank| rank.abs_diff(wanted)));
        EFFORT_NAMES.into_iter().find_map(|name| {
            let (level, value) =
                levels.iter().find_map(|level| Some((*level, self.spelling(name, level)?)))?;
            let all = LEVELS.map(Value::from);
            // Some templates only test for `none`, so the other levels have no effect.
            let graded = self.reads(name, &value, &all[1..]);
            self.values.push((name.to_owned(), value));
            graded.then_some(level)
        })
    }
}
