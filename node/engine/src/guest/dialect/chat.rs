//! Answers of a server that parses reasoning and calls itself. They are written in Hermes' form again, which
//! the frontend reads like any model's.

use crate::api::Job;
use crate::guest::reply::Error;
use protocol::constraint::{Calls, Form};
use serde_json::Value;
use std::collections::BTreeMap;

/// Most bytes of the calls of one answer.
const CALLS_MAX: usize = 64 << 20;

/// The calls that a job must make, if it must.
pub(super) fn forced(job: &Job) -> Option<&Calls> {
    let Form::Calls(calls) = &job.constraint.as_ref()?.form else { return None };
    Some(calls)
}

#[derive(Default)]
pub(in crate::guest) struct Writer {
    /// The beginning of a forced call, which is in the prompt.
    begun: Option<String>,
    is_thinking: bool,
    /// Name and arguments by index. They are held until the end, because pieces of several may alternate.
    calls: BTreeMap<u64, [String; 2]>,
    bytes: usize,
}

impl Writer {
    pub(in crate::guest) fn new(job: &Job) -> Self {
        Self { begun: forced(job).map(|calls| calls.begun.clone()), ..Self::default() }
    }

    /// The text for new reasoning and content.
    pub(super) fn say(&mut self, reasoning: &str, content: &str) -> String {
        let mut text = String::new();
        for (piece, thinks) in [(reasoning, true), (content, false)] {
            if !piece.is_empty() && self.begun.is_none() {
                text += self.think(thinks);
                text += piece;
            }
        }
        text
    }

    fn think(&mut self, thinks: bool) -> &'static str {
        match (std::mem::replace(&mut self.is_thinking, thinks), thinks) {
            (false, true) => "<think>",
            (true, false) => "</think>",
            _ => "",
        }
    }

    /// Takes a call or a piece of one. Without an `index`, a name begins the next call.
    pub(super) fn call(&mut self, index: Option<u64>, function: &Value) -> Result<(), Error> {
        let name = function["name"].as_str().unwrap_or_default();
        let arguments = match &function["arguments"] {
            Value::Null => String::new(),
            Value::String(piece) => piece.clone(),
            whole => whole.to_string(),
        };
        self.bytes += name.len() + arguments.len() + size_of::<[String; 2]>();
        if self.bytes > CALLS_MAX {
            return Err(Error::new(format!("the calls of its answer are over {CALLS_MAX} bytes")));
        }
        let last = self.calls.keys().next_back().copied().unwrap_or(0);
        let index = index.unwrap_or(last.saturating_add((!name.is_empty()).into()));
        let [known, all] = self.calls.entry(index).or_default();
        if !name.is_empty() {
            name.clone_into(known);
        }
        *all += &arguments;
        Ok(())
    }

    /// The text that ends the answer. `cut` says that it has reached its limit.
    pub(super) fn end(&mut self, cut: bool) -> Result<String, Error> {
        let calls = std::mem::take(&mut self.calls).into_values().map(|[name, arguments]| {
            let arguments = if arguments.trim().is_empty() { "{}" } else { &arguments };
            let name = Value::from(name);
            format!("<tool_call>\n{{\"name\": {name}, \"arguments\": {arguments}}}\n</tool_call>")
        });
        let calls = calls.collect::<Vec<_>>().join("\n");
        match self.begun.take() {
            None if cut && calls.is_empty() => Ok(calls),
            None => Ok(format!("{}{calls}", self.think(false))),
            Some(begun) => calls.strip_prefix(&begun).map(str::to_owned).ok_or_else(|| {
                let remedy = if cut { "allow more tokens, or use auto" } else { "use auto" };
                let message = format!("it made no call, although tool_choice forces one; {remedy}");
                Error { message, status: 400 }
            }),
        }
    }
}
