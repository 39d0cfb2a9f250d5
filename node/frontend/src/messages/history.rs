//! The messages of a Messages request to the neutral history.

use super::tools::Change;
use crate::ask::{self, Pin};
use crate::bodies::History;
use crate::content::{Block, CacheControl, Content, last_pin};
use crate::error::ApiError;
use crate::nvext::outcome::Outcome;
use crate::volatile::VolatileLines;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

#[derive(Deserialize)]
pub(super) struct Message {
    role: String,
    content: Option<Content>,
    output_config: Option<Box<Value>>,
    clear_at: Option<IgnoredAny>,
}

impl History {
    /// Adds an element of `messages`.
    pub(super) fn message(
        &mut self,
        message: Message,
        volatile: &VolatileLines,
    ) -> Result<(), ApiError> {
        let at = format!("messages[{}].content", self.len());
        let effort = message.output_config.as_ref().and_then(|config| config["effort"].as_str());
        self.ignored.extend(message.clear_at.map(|_| Outcome::unused("messages[].clear_at")));
        self.efforts.extend(effort.map(Into::into));
        match (message.role.as_str(), message.content.map(Content::into_blocks)) {
            ("system", None) if effort.is_some() => {}
            (_, None) => return Err(ApiError::field(&at, "missing field")),
            ("user", Some(mut blocks)) => {
                volatile.strip("user", &mut blocks, &mut self.omitted);
                self.user(blocks, &at)?;
            }
            ("assistant", Some(blocks)) => self.assistant(blocks, &at)?,
            ("system" | "developer", Some(blocks)) => self.system(blocks, &at, volatile)?,
            (other, _) => {
                return Err(ApiError::field(
                    &format!("messages[{}].role", self.len()),
                    format_args!("`{other}` is not a valid role; use user, assistant or system"),
                ));
            }
        }
        self.end_element();
        Ok(())
    }

    pub(super) fn system(
        &mut self,
        mut blocks: Vec<Block>,
        at: &str,
        volatile: &VolatileLines,
    ) -> Result<(), ApiError> {
        let pin = last_pin(&blocks);
        if !volatile.strip("system", &mut blocks, &mut self.omitted) {
            for (i, block) in blocks.iter().enumerate() {
                self.tool_changes(block, &format!("{at}[{i}]"))?;
            }
            let text = Content::Blocks(blocks).into_text(at, &mut self.ignored)?;
            self.messages.push(ask::message("system", text));
        }
        self.pin(pin);
        Ok(())
    }

    /// Tool results are messages of their own, at their place between the texts.
    fn user(&mut self, blocks: Vec<Block>, at: &str) -> Result<(), ApiError> {
        let (mut text, before) = (String::new(), self.messages.len());
        // Whether there is a user message to push.
        let mut open = false;
        for (i, mut block) in blocks.into_iter().enumerate() {
            let at = format!("{at}[{i}]");
            let pin = block.cache_control.take();
            if block.kind == "tool_result" {
                if std::mem::take(&mut open) {
                    self.messages.push(ask::message("user", std::mem::take(&mut text)));
                }
                self.tool_changes(&block, &at)?;
                let result = match block.content {
                    Some(content) => {
                        content.into_text(&format!("{at}.content"), &mut self.ignored)?
                    }
                    None => String::new(),
                };
                let (id, nth) = (block.tool_use_id.as_deref(), self.messages.len());
                let tool = self.pairs.result(id, nth, &format!("{at}.tool_use_id"))?;
                self.messages.push(ask::result(result, tool));
            } else {
                open |= self.tool_changes(&block, &at)?;
                text.push_str(&block.into_text(&at, &mut self.ignored)?);
                open |= !text.is_empty();
            }
            let messages = self.messages.len() + usize::from(open);
            self.pins.extend(pin.map(|control| Pin::new(messages, &control)));
        }
        if open || self.messages.len() == before {
            self.messages.push(ask::message("user", text));
        }
        Ok(())
    }

    fn assistant(&mut self, blocks: Vec<Block>, at: &str) -> Result<(), ApiError> {
        let (mut text, mut reasoning) = (String::new(), String::new());
        let (mut calls, mut changes_tools) = (Vec::new(), false);
        let pin = last_pin(&blocks);
        self.pairs.turn();
        for (i, block) in blocks.into_iter().enumerate() {
            let at = format!("{at}[{i}]");
            changes_tools |= self.tool_changes(&block, &at)?;
            match block.kind.as_str() {
                "thinking" => reasoning.push_str(&block.thinking.unwrap_or_default()),
                "tool_use" => {
                    let name = block
                        .name
                        .ok_or_else(|| ApiError::field(&format!("{at}.name"), "missing field"))?;
                    self.pairs.call(block.id.as_deref(), &name, &format!("{at}.id"))?;
                    calls.push(ask::tool_call(name, block.input.unwrap_or_default()));
                }
                _ => text.push_str(&block.into_text(&at, &mut self.ignored)?),
            }
        }
        if changes_tools {
            // Receives the definitions, which are not the assistant's own words.
            self.messages.push(ask::message("system", String::new()));
        }
        self.messages.push(ask::assistant(text, reasoning, calls));
        self.pin(pin);
        Ok(())
    }

    /// Records a block's tool changes for the message pushed next; returns whether it has any.
    fn tool_changes(&mut self, block: &Block, at: &str) -> Result<bool, ApiError> {
        let mut found = Vec::new();
        Change::find(block, at, &mut found)?;
        let any = !found.is_empty();
        self.changes.extend(found.into_iter().map(|change| (self.messages.len(), change)));
        Ok(any)
    }

    fn pin(&mut self, control: Option<CacheControl>) {
        self.pins.extend(control.map(|control| Pin::new(self.messages.len(), &control)));
    }
}
