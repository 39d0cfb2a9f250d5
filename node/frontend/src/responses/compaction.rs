//! Compaction: the model summarises the conversation, and the client keeps the summary sealed.

use crate::ask::{self, Ask, ToolChoice};
use crate::nvext::outcome::{Outcome, Verdict};
use serde_json::{Value, json};

const INSTRUCTION: &str = "The conversation so far will now be replaced by your summary of it. Write \
    that summary: the task and its constraints, what has been done and decided, the files, commands \
    and errors that matter, and what remains to do. Answer in plain text, and call no tool.";
/// Stands before a summary in later prompts.
pub(super) const HEADING: &str = "Summary of the conversation so far:\n\n";
/// Most bytes of user messages that stay beside a summary.
const KEPT_BYTES: usize = 16 << 10;

/// Makes a request ask for the summary. Its tools stay in the prompt, so that the history stays cached.
pub(super) fn ask_for_summary(ask: &mut Ask) {
    ask.messages.push(ask::message("user", INSTRUCTION.into()));
    if ask.tool_choice != ToolChoice::None {
        ask.tool_choice = ToolChoice::Auto;
    }
    (ask.allowed, ask.format, ask.truncates) = (Some(Vec::new()), None, true);
}

/// Adds to a response's `hints` that its summary lacks the end.
pub(super) fn list_as_cut(hints: &mut Value) {
    let why = "the summary was cut at the token limit; raise max_output_tokens, or compact earlier";
    let mut all = hints.as_array().cloned().unwrap_or_default();
    all.push(Outcome::new("compaction", Verdict::Clipped(why.into())).to_json());
    *hints = all.into();
}

/// The last user messages of an input, which `/v1/responses/compact` returns before the summary.
pub(super) fn kept_messages(input: &[Value]) -> Vec<Value> {
    let mut bytes = 0;
    let said = input.iter().enumerate().rev().filter(|(_, item)| item["role"] == "user");
    let texts = said.map(|(nth, item)| {
        let parts =
            item["content"].as_array().into_iter().flatten().filter_map(|it| it["text"].as_str());
        (nth, parts.chain(item["content"].as_str()).collect::<String>())
    });
    let mut kept: Vec<Value> = texts
        .take_while(|(_, text)| {
            bytes += text.len();
            bytes <= KEPT_BYTES
        })
        .map(|(nth, text)| {
            let content = [json!({ "type": "input_text", "text": text })];
            json!({ "type": "message", "id": format!("msg_{nth}"), "status": "completed", "role": "user", "content": content })
        })
        .collect();
    kept.reverse();
    kept
}
