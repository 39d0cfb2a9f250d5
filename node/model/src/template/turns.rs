//! Conversations that the APIs allow, rearranged for templates that would refuse them.

use super::fold::{Folded, set, turn};
use super::probe::Demands;
use serde_json::{Value, json};
use std::borrow::Cow;

/// What the assistant says where a template wants an answer and the conversation has none.
const FILLER: &str = "OK.";

/// The messages as the template demands them.
pub(super) fn arranged(messages: Vec<Folded<'_>>, demands: Demands) -> Vec<Folded<'_>> {
    if demands == Demands::default() {
        return messages;
    }
    let mut out: Vec<Folded<'_>> = Vec::with_capacity(messages.len());
    for (index, mut message) in messages {
        let is_answer = role(&message) == "assistant" && !is_tool_use(&message);
        if demands.text && is_answer && text(&message).is_empty() {
            continue;
        }
        let repeats = |(_, last): &mut Folded<'_>| {
            demands.alternation && role(last) == role(&message) && !is_tool_use(last)
        };
        if let Some((_, last)) = out.pop_if(repeats) {
            prepend(last.into_owned(), message.to_mut());
        } else if demands.answer_after_calls
            && role(&message) == "user"
            && out.last().is_some_and(|(_, last)| is_tool_use(last))
        {
            out.push((index, Cow::Owned(turn("assistant", FILLER))));
        }
        out.push((index, message));
    }
    if demands.user_last {
        keep_system(&mut out);
    }
    if demands.parts || demands.reasoning {
        out.iter_mut().for_each(|(_, message)| reform(message.to_mut(), demands));
    }
    out
}

/// Meets the demands on the form of one message.
pub(super) fn reform(message: &mut Value, demands: Demands) {
    if demands.reasoning
        && role(message) == "assistant"
        && message.get("reasoning_content").is_none()
    {
        set(message, "reasoning_content", "");
    }
    if demands.parts {
        let parts = json!([{"type": "text", "text": text(message)}]);
        set(message, "content", parts);
    }
}

/// Mistral's templates put the system message into the last user message, but forget it if anything
/// follows that.
fn keep_system(messages: &mut Vec<Folded<'_>>) {
    if let [(_, first), between @ .., (_, last)] = messages.as_mut_slice()
        && role(first) == "system"
        && role(last) != "user"
        && let Some((_, user)) = between.iter_mut().rfind(|(_, message)| role(message) == "user")
    {
        prepend(first.as_ref().clone(), user.to_mut());
        messages.remove(0);
    }
}

/// Puts the text of `earlier` before that of `message`, without copying it.
fn prepend(mut earlier: Value, message: &mut Value) {
    let Some(Value::String(mut both)) = earlier.get_mut("content").map(Value::take) else { return };
    if !both.is_empty() && !text(message).is_empty() {
        both.push_str("\n\n");
    }
    both.push_str(text(message));
    set(message, "content", both);
}

fn role(message: &Value) -> &str {
    message.get("role").and_then(Value::as_str).unwrap_or_default()
}

fn text(message: &Value) -> &str {
    message.get("content").and_then(Value::as_str).unwrap_or_default()
}

fn is_tool_use(message: &Value) -> bool {
    role(message) == "tool" || message.get("tool_calls").is_some()
}
