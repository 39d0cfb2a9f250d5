//! What a template can say by itself: found by rendering small conversations with words in them
//! that occur nowhere else.

use super::fold::{set, turn};
use super::{ChatTemplate, turns};
use serde_json::{Value, json};

/// What a template renders by itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Skills {
    /// Tool definitions.
    pub(super) tools: bool,
    /// An assistant's tool calls and their results.
    pub(super) calls: bool,
    /// … with the arguments as an object (else as a JSON text).
    pub(super) object_arguments: bool,
    /// … also with arguments that are not JSON.
    pub(super) broken_arguments: bool,
    /// … only in a message without text.
    pub(super) calls_alone: bool,
    /// … with ids of this kind.
    pub(super) ids: Ids,
    /// … only one in each message.
    pub(super) one_call: bool,
    /// … with the reasoning before them in `thinking` (else in `reasoning_content`, if anywhere).
    pub(super) thinking: bool,
    /// … which allows no content beside it.
    pub(super) thinking_alone: bool,
    /// … with `null` for an absent content (else as an empty text).
    pub(super) null_content: bool,
    /// A system message at the beginning.
    pub(super) system: bool,
    /// A system message at any other place, in its place.
    pub(super) late_system: bool,
    pub(super) demands: Demands,
}

/// What a template demands beyond what the APIs do; [`turns`] meets it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Demands {
    /// Content is a list of parts.
    pub(super) parts: bool,
    /// Every assistant message has `reasoning_content`.
    pub(super) reasoning: bool,
    /// User and assistant take turns.
    pub(super) alternation: bool,
    /// No answer is empty.
    pub(super) text: bool,
    /// An answer comes between tool calls and the next user message.
    pub(super) answer_after_calls: bool,
    /// A user message comes last, or else the system message is dropped.
    pub(super) user_last: bool,
}

/// The ids that calls have in a template.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Ids {
    /// They are not shown, or not needed.
    #[default]
    None,
    /// Nine letters or digits (Mistral).
    Nine,
    /// The function's name and a number, in place of the name (Kimi K2).
    Named,
}

impl Ids {
    /// The id of the call that `count` calls of the history precede.
    pub(super) fn nth(self, count: usize, name: &str) -> String {
        match self {
            Self::None => String::new(),
            Self::Nine => format!("{count:09}"),
            Self::Named => format!("functions.{name}:{count}"),
        }
    }
}

const TOOL: &str = "probe_tool_qzx";
const OTHER_TOOL: &str = "probe_other_qzx";
const PARAMETER: &str = "probe_parameter_qzx";
const ARGUMENT: &str = "probe_argument_qzx";
const REASON: &str = "probe_reason_qzx";
const RESULT: &str = "probe_result_qzx";
const FIRST: &str = "probe_first_qzx";
const SECOND: &str = "probe_second_qzx";
const SYSTEM: &str = "probe_system_qzx";

/// The skills in requests without tools and with them, which may take different branches of a
/// template. A template that fails on a probe does not have that skill.
pub(super) fn skills(template: &ChatTemplate) -> [Skills; 2] {
    let tools = [json!({"type": "function", "function": {
        "name": OTHER_TOOL,
        "description": "d",
        "parameters": {
            "type": "object",
            "properties": {PARAMETER: {"type": "string", "description": "d"}},
            "required": [PARAMETER],
        },
    }})];
    let (without, with) = (Probe::new(template, &[]), Probe::new(template, &tools));
    // With a system message both must come out; a template that knows none may still know tools.
    let system = [turn("system", SYSTEM), turn("user", FIRST)];
    let shows = |messages: &[Value], word| {
        [word, OTHER_TOOL, PARAMETER].iter().all(|word| with.shows(messages, &[word]))
    };
    let tools = shows(&[turn("user", FIRST)], OTHER_TOOL)
        && (shows(&system, SYSTEM) || without.render(&system).is_none());
    let without = without.skills(tools);
    [without, if tools { with.skills(true) } else { without }]
}

struct Probe<'a> {
    template: &'a ChatTemplate,
    tools: &'a [Value],
    /// Those on the form of each message.
    demands: Demands,
}

impl<'a> Probe<'a> {
    fn new(template: &'a ChatTemplate, tools: &'a [Value]) -> Self {
        let probe = |parts, reasoning| Self {
            template,
            tools,
            demands: Demands { parts, reasoning, ..Demands::default() },
        };
        let chat = [turn("user", FIRST), turn("assistant", SECOND), turn("user", RESULT)];
        let mut forms = [probe(false, false), probe(false, true), probe(true, false)].into_iter();
        forms.find(|form| form.shows(&chat, &[RESULT])).unwrap_or(probe(false, false))
    }

    fn render(&self, messages: &[Value]) -> Option<String> {
        let mut messages = messages.to_vec();
        messages.iter_mut().for_each(|message| turns::reform(message, self.demands));
        self.template.render_raw(&messages, self.tools, true).ok()
    }

    fn shows(&self, messages: &[Value], words: &[&str]) -> bool {
        self.render(messages).is_some_and(|text| in_order(&text, words))
    }

    fn skills(&self, tools: bool) -> Skills {
        let (system, user) = (|| turn("system", SYSTEM), |text| turn("user", text));
        let answer = |text| turn("assistant", text);
        let late = [user(FIRST), answer(SECOND), system(), user(RESULT)];
        let mut skills = Skills {
            tools,
            system: self.shows(&[system(), user(FIRST)], &[SYSTEM]),
            late_system: self.shows(&late, &[FIRST, SECOND, SYSTEM, RESULT]),
            demands: self.demands,
            ..Skills::default()
        };
        let demands = &mut skills.demands;
        demands.alternation = self.render(&[user(FIRST), user(SECOND)]).is_none();
        demands.text = self.render(&[user(FIRST), answer(""), user(SECOND)]).is_none();
        let answered = self.render(&[system(), user(FIRST), answer(SECOND)]);
        demands.user_last = skills.system && answered.is_some_and(|text| !text.contains(SYSTEM));
        self.with_calls(skills).unwrap_or(skills)
    }

    /// Adds the skills for calls, if the template renders calls.
    fn with_calls(&self, skills: Skills) -> Option<Skills> {
        // The plainest form first: what transformers documents, an object and no content; no ids.
        let mut forms = [Ids::None, Ids::Nine, Ids::Named].into_iter().flat_map(|ids| {
            [(true, true), (true, false), (false, true), (false, false)].map(
                |(object_arguments, null_content)| Skills {
                    calls: true,
                    ids,
                    object_arguments,
                    null_content,
                    ..skills
                },
            )
        });
        let mut skills = forms.find(|form| self.renders_calls(form))?;
        skills.one_call = !self.shows(&round(&skills, 2, json!({})), &[ARGUMENT, ARGUMENT]);
        skills.ids = self.ids(skills);
        let form = skills;
        let one = |fields| round(&form, 1, fields);
        skills.calls_alone = !self.shows(&one(json!({"content": SECOND})), &[ARGUMENT]);
        let broken = call(skills.ids, 0, TOOL, ARGUMENT.into());
        skills.broken_arguments = self.shows(&one(json!({"tool_calls": [broken]})), &[ARGUMENT]);
        let reasons = |key: &str| self.shows(&one(json!({key: REASON})), &[REASON, ARGUMENT]);
        skills.thinking = reasons("thinking") && !reasons("reasoning_content");
        let both = one(json!({"thinking": REASON, "content": SECOND}));
        skills.thinking_alone = skills.thinking && self.render(&both).is_none();
        let interrupted = [one(json!({})), vec![turn("user", SECOND)]].concat();
        skills.demands.answer_after_calls = self.render(&interrupted).is_none();
        // If the model is told of tools in our words anyway, those keep both text and calls.
        (skills.tools || !skills.calls_alone).then_some(skills)
    }

    fn renders_calls(&self, form: &Skills) -> bool {
        let messages = [round(form, 1, json!({})), vec![turn("assistant", SECOND)]].concat();
        let Some(text) = self.render(&messages) else { return false };
        let python_none = form.null_content && (text.contains("None") || text.contains("null"));
        // Arguments printed as a Python dictionary, or encoded twice.
        let not_json = text.contains(&format!("'a': '{ARGUMENT}'")) || text.contains("\\\"a\\\"");
        in_order(&text, &[FIRST, TOOL, RESULT, SECOND])
            && in_order(&text, &[FIRST, ARGUMENT, RESULT])
            && !python_none
            && !not_json
    }

    /// A template that works without ids may still print them, or match results to calls by them.
    fn ids(&self, skills: Skills) -> Ids {
        let count = if skills.one_call { 1 } else { 2 };
        let with = |ids| self.render(&round(&Skills { ids, ..skills }, count, json!({})));
        match (skills.ids, with(Ids::None), with(Ids::Nine)) {
            (Ids::None, Some(without), Some(with)) if without != with => {
                if without.contains(&Ids::Named.nth(0, TOOL)) { Ids::Named } else { Ids::Nine }
            }
            (ids, ..) => ids,
        }
    }
}

fn call(ids: Ids, nth: usize, name: &str, arguments: Value) -> Value {
    let mut call = json!({"type": "function", "function": {"name": name, "arguments": arguments}});
    if ids != Ids::None {
        set(&mut call, "id", ids.nth(nth, name));
    }
    call
}

/// A question, an assistant message with `count` calls and these `fields`, and the results.
fn round(form: &Skills, count: usize, fields: Value) -> Vec<Value> {
    let names = [TOOL, OTHER_TOOL].into_iter().take(count).enumerate();
    let arguments = json!({"a": ARGUMENT});
    let arguments = if form.object_arguments { arguments } else { arguments.to_string().into() };
    let calls: Value =
        names.clone().map(|(nth, name)| call(form.ids, nth, name, arguments.clone())).collect();
    let content = (!form.null_content).then_some("");
    let mut assistant = json!({"role": "assistant", "content": content, "tool_calls": calls});
    for (name, value) in fields.as_object().into_iter().flatten() {
        set(&mut assistant, name, value.clone());
    }
    let results = names.map(|(nth, name)| {
        let mut result = json!({"role": "tool", "name": name, "content": RESULT});
        if form.ids != Ids::None {
            set(&mut result, "tool_call_id", form.ids.nth(nth, name));
        }
        result
    });
    [turn("user", FIRST), assistant].into_iter().chain(results).collect()
}

/// Whether the words occur, each after the one before.
fn in_order(text: &str, words: &[&str]) -> bool {
    let mut rest = text;
    words.iter().all(|word| {
        let after = rest.split_once(word).map(|(_, after)| after);
        rest = after.unwrap_or_default();
        after.is_some()
    })
}
