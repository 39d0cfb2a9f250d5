//! Input items to the neutral history.
//!
//! What the model said in one go comes back as several items: reasoning, text, calls. They are one
//! assistant message again, as the template knows it.

use super::compaction;
use super::tools::{Origin, TEXT_ARGUMENT, Tools};
use crate::ask::{self, Ask, Pin};
use crate::content::{Block, CacheControl, Content, last_pin};
use crate::error::ApiError;
use crate::json;
use crate::limits::{self, MESSAGES_MAX};
use crate::nvext::outcome::Outcome;
use crate::pairs::Pairs;
use crate::seal::Seal;
use crate::volatile::VolatileLines;
use model::Message;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;

/// One input item; only the fields that mean something to us.
#[derive(Deserialize, Default)]
#[serde(default)]
struct Item {
    #[serde(rename = "type")]
    kind: Option<String>,
    role: Option<String>,
    content: Option<Content>,
    name: Option<String>,
    namespace: Option<String>,
    call_id: Option<String>,
    arguments: Option<Value>,
    input: Option<String>,
    output: Option<Content>,
    summary: Option<Vec<Block>>,
    encrypted_content: Option<String>,
    cache_control: Option<CacheControl>,
}

/// An assistant message that is not complete yet.
#[derive(Default)]
struct Turn {
    reasoning: String,
    text: Option<String>,
    calls: Vec<Value>,
}

/// The history as it grows.
pub(super) struct History<'a> {
    seal: &'a Seal,
    tools: &'a mut Tools,
    volatile: &'a VolatileLines,
    omitted: Vec<Arc<str>>,
    /// The last reasoning effort that an item set.
    pub(super) effort: Option<String>,
    turn: Option<Turn>,
    pairs: Pairs,
    messages: Vec<Message>,
    pins: Vec<Pin>,
    ignored: Vec<Outcome>,
    /// Ids of the calls that were left out, whose results go too.
    hosted_calls: BTreeSet<String>,
    /// The last item asks for a summary.
    pub(super) compacts: bool,
}

impl<'a> History<'a> {
    pub(super) fn new(seal: &'a Seal, tools: &'a mut Tools, volatile: &'a VolatileLines) -> Self {
        Self {
            seal,
            tools,
            volatile,
            omitted: Vec::new(),
            effort: None,
            turn: None,
            pairs: Pairs::default(),
            messages: Vec::new(),
            pins: Vec::new(),
            ignored: Vec::new(),
            hosted_calls: BTreeSet::new(),
            compacts: false,
        }
    }

    pub(super) fn instructions(&mut self, text: String) -> Result<(), ApiError> {
        let (role, content) = (Some("system".into()), Some(Content::Text(text)));
        self.message(Item { role, content, ..Item::default() }, "instructions")
    }

    fn say(&mut self, role: &str, text: String) {
        self.end_turn();
        self.messages.push(ask::message(role, text));
    }

    /// Items of the field `field`, which go on where those before them end.
    pub(super) fn items(&mut self, field: &str, items: Vec<Value>) -> Result<(), ApiError> {
        limits::at_most(field, "items", items.len(), MESSAGES_MAX)?;
        for (i, item) in items.into_iter().enumerate() {
            let at = format!("{field}[{i}]");
            if !item.is_object() {
                return Err(ApiError::field(&at, "expected an object"));
            }
            self.item(item, &at)?;
        }
        Ok(())
    }

    /// A request with the history of all items.
    pub(super) fn end(mut self) -> Ask {
        self.end_turn();
        self.pairs.order(&mut self.messages);
        let Self { messages, pins, omitted, ignored, .. } = self;
        Ask { messages, pins, omitted, ignored, ..Ask::default() }
    }

    /// A summary. One that follows the request for it, as in stored responses, replaces the conversation.
    fn summary(&mut self, item: &Value, replaces: bool, at: &str) {
        let Some(summary) = item["encrypted_content"].as_str().and_then(|it| self.seal.open(it))
        else {
            let why = "it is damaged, or another tenant, cluster or provider has sealed it, so a note \
                       replaces it";
            self.ignored.push(Outcome::rejected(at, why));
            return self.say(
                "system",
                "[compaction: this model cannot read the earlier conversation]".into(),
            );
        };
        if replaces {
            let head = self.messages.iter().take_while(|it| it["role"] == "system").count();
            self.messages.truncate(head);
            (self.turn, self.pairs, self.pins) = Default::default();
        }
        self.say("user", format!("{}{summary}", compaction::HEADING));
    }

    fn item(&mut self, item: Value, at: &str) -> Result<(), ApiError> {
        let tools_at = || format!("{at}.tools");
        let tools = || {
            item["tools"].as_array().ok_or_else(|| ApiError::field(&tools_at(), "expected a list"))
        };
        // A search that the provider's servers ran is not shown as a call.
        let search = || item["call_id"].as_str().filter(|_| item["execution"] != "server");
        let was_asked = std::mem::replace(&mut self.compacts, item["type"] == "compaction_trigger");
        let kind = item["type"].as_str().unwrap_or_default();
        let is_summary = matches!(kind, "compaction" | "compaction_summary" | "context_compaction");
        if was_asked && !is_summary {
            self.ignored.push(Outcome::rejected("compaction_trigger", "it must be the last item"));
        }
        let notice = match kind {
            "tool_search_call" if search().is_some() => {
                return self.call(search(), self.tools.search(), item["arguments"].clone(), at);
            }
            "tool_search_output" => {
                let found = self.tools.read(tools()?, &tools_at(), Origin::Found)?;
                if search().is_some() {
                    let text = if found.is_empty() { "No tools were found.".into() } else { found };
                    return self.result(search(), text, at);
                }
                found
            }
            "additional_tools" => {
                // A template explains how to call tools only if the head has some.
                let first = self.tools.table.is_empty() && self.messages.len() <= 1;
                let head = first && self.messages.iter().all(|message| message["role"] == "system");
                self.tools.read(
                    tools()?,
                    &tools_at(),
                    if head { Origin::Head } else { Origin::Added },
                )?
            }
            "configuration_update" => {
                if let Some(effort) = item["reasoning"]["effort"].as_str() {
                    self.effort = Some(effort.into());
                }
                self.tools.update(&item["tools"], &tools_at())?
            }
            "current_time_reminder" => {
                let time = item["current_time"].as_str();
                time.map(|time| format!("The current time is {time}.")).unwrap_or_default()
            }
            // Codex's message between agents. Its "encrypted" part is the argument that the model wrote.
            "agent_message" => {
                let parts = item["content"].as_array().into_iter().flatten();
                let texts =
                    parts.filter_map(|it| it["text"].as_str().or(it["encrypted_content"].as_str()));
                self.say("user", texts.collect());
                return Ok(());
            }
            "compaction_trigger" => return Ok(()),
            _ if is_summary => {
                self.summary(&item, was_asked, at);
                return Ok(());
            }
            kind if is_hosted(kind)
                || item["call_id"].as_str().is_some_and(|id| self.hosted_calls.remove(id)) =>
            {
                let call = item["call_id"].as_str().filter(|_| kind == "local_shell_call");
                self.hosted_calls.extend(call.map(str::to_owned));
                self.ignored.push(Outcome::hosted(at));
                return Ok(());
            }
            ""
            | "message"
            | "reasoning"
            | "function_call"
            | "custom_tool_call"
            | "function_call_output"
            | "custom_tool_call_output" => {
                return self.conversation_item(json::typed(at, item)?, at);
            }
            // It stays in the history, so refusing it would end the session.
            _ => {
                self.ignored.push(Outcome::rejected(at, "its type is unknown, so it was left out"));
                return Ok(());
            }
        };
        if !notice.is_empty() {
            self.say("system", notice);
        }
        Ok(())
    }

    fn conversation_item(&mut self, item: Item, at: &str) -> Result<(), ApiError> {
        let missing = |field: &str| ApiError::field(&format!("{at}.{field}"), "missing field");
        match item.kind.as_deref().unwrap_or("message") {
            "reasoning" => {
                let text = self.reasoning(item);
                self.turn_with(|turn| turn.text.is_none() && turn.calls.is_empty())
                    .reasoning
                    .push_str(&text);
                Ok(())
            }
            "function_call" => {
                let name = item.name.ok_or_else(|| missing("name"))?;
                let name = self.tools.shown(item.namespace.as_deref(), &name);
                let arguments = item.arguments.unwrap_or_default();
                self.call(item.call_id.as_deref(), name, arguments, at)
            }
            "custom_tool_call" => {
                let name = item.name.ok_or_else(|| missing("name"))?;
                let name = self.tools.shown(item.namespace.as_deref(), &name);
                let input = item.input.ok_or_else(|| missing("input"))?;
                let arguments = json!({ TEXT_ARGUMENT: input });
                self.call(item.call_id.as_deref(), name, arguments, at)
            }
            "function_call_output" | "custom_tool_call_output" => {
                let output = item.output.ok_or_else(|| missing("output"))?;
                let text = output.into_text(&format!("{at}.output"), &mut self.ignored)?;
                self.result(item.call_id.as_deref(), text, at)?;
                self.pin(item.cache_control);
                Ok(())
            }
            _ => self.message(item, at),
        }
    }

    fn call(
        &mut self,
        id: Option<&str>,
        name: String,
        arguments: Value,
        at: &str,
    ) -> Result<(), ApiError> {
        self.turn_with(|_| true);
        self.pairs.call(id, &name, &format!("{at}.call_id"))?;
        self.turn_with(|_| true).calls.push(ask::tool_call(name, arguments));
        Ok(())
    }

    fn result(&mut self, id: Option<&str>, text: String, at: &str) -> Result<(), ApiError> {
        self.end_turn();
        let tool = self.pairs.result(id, self.messages.len(), &format!("{at}.call_id"))?;
        self.messages.push(ask::result(text, tool));
        Ok(())
    }

    fn message(&mut self, item: Item, at: &str) -> Result<(), ApiError> {
        let missing = |field: &str| ApiError::field(&format!("{at}.{field}"), "missing field");
        let mut blocks = item.content.ok_or_else(|| missing("content"))?.into_blocks();
        let (pin, role) = (last_pin(&blocks), item.role.as_deref());
        let emptied = self.volatile.strip(role.unwrap_or_default(), &mut blocks, &mut self.omitted);
        let text =
            Content::Blocks(blocks).into_text(&format!("{at}.content"), &mut self.ignored)?;
        match role {
            _ if emptied => self.end_turn(),
            Some("user") => self.say("user", text),
            Some("system" | "developer") => self.say("system", text),
            Some("assistant") => {
                self.turn_with(|turn| turn.text.is_none() && turn.calls.is_empty()).text =
                    Some(text);
            }
            Some(other) => {
                return Err(ApiError::field(
                    &format!("{at}.role"),
                    format_args!(
                        "`{other}` is not a valid role; use user, assistant, system or developer"
                    ),
                ));
            }
            None => return Err(missing("role")),
        }
        self.pin(pin.or(item.cache_control));
        Ok(())
    }

    /// The text of a reasoning item: as it is, else unsealed, else its summary, which is whole.
    fn reasoning(&self, item: Item) -> String {
        let plain = match item.content {
            Some(Content::Blocks(blocks)) => texts(blocks),
            Some(Content::Text(text)) => text,
            None => String::new(),
        };
        if !plain.is_empty() {
            return plain;
        }
        let sealed = item.encrypted_content.and_then(|sealed| self.seal.open(&sealed));
        sealed.unwrap_or_else(|| texts(item.summary.unwrap_or_default()))
    }

    /// The assistant message under way if it `fits`, else a new one.
    fn turn_with(&mut self, fits: impl Fn(&Turn) -> bool) -> &mut Turn {
        if self.turn.as_ref().is_some_and(|turn| !fits(turn)) {
            self.end_turn();
        }
        if self.turn.is_none() {
            self.pairs.turn();
        }
        self.turn.get_or_insert_default()
    }

    fn end_turn(&mut self) {
        if let Some(Turn { reasoning, text, calls }) = self.turn.take() {
            self.messages.push(ask::assistant(text.unwrap_or_default(), reasoning, calls));
        }
    }

    fn pin(&mut self, control: Option<CacheControl>) {
        if let Some(control) = control {
            let messages = self.messages.len() + usize::from(self.turn.is_some());
            self.pins.push(Pin::new(messages, &control));
        }
    }
}

/// Whether items of this type belong to the provider's own tools, which do not exist here.
fn is_hosted(kind: &str) -> bool {
    match kind.trim_end_matches("_output") {
        "function_call" | "custom_tool_call" => false,
        "program" | "reasoning_deadline" => true,
        kind => kind.ends_with("_call") || kind.starts_with("mcp_"),
    }
}

fn texts(blocks: Vec<Block>) -> String {
    blocks.into_iter().filter_map(|block| block.text).collect()
}
