//! Lines that a client changes in every call, such as a token counter. Left in the prompt, each
//! would make everything after it miss the cache.

use crate::ask::{self, Ask};
use crate::content::Block;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Bytes of an omitted line that are kept for `why-miss`.
const QUOTE_MAX: usize = 1024;
/// Agents wrap their own additions to a user message in this tag.
const REMINDER: &str = "<system-reminder>";
const REMINDER_END: &str = "</system-reminder>";

/// Patterns for the lines to leave out of prompts. A pattern matches a whole line, apart from
/// the whitespace around it; `*` stands for any text.
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(try_from = "Vec<String>")]
pub struct VolatileLines(Arc<[String]>);

impl Default for VolatileLines {
    fn default() -> Self {
        let patterns = [
            "x-anthropic-billing-header:*",
            "<total_tokens>* tokens left</total_tokens>",
            "Token usage: */*; * remaining",
        ];
        Self(patterns.map(String::from).into())
    }
}

impl TryFrom<Vec<String>> for VolatileLines {
    type Error = String;

    fn try_from(patterns: Vec<String>) -> Result<Self, String> {
        let checked = |pattern: &String| match pattern.trim() {
            line if line.contains('\n') || line.replace('*', "").trim().is_empty() => {
                Err(format!("the pattern {pattern:?} must be one line with some text besides `*`"))
            }
            line => Ok(line.to_owned()),
        };
        patterns.iter().map(checked).collect::<Result<_, _>>().map(Self)
    }
}

impl VolatileLines {
    /// The index of the pattern that matches.
    fn find(&self, line: &str) -> Option<usize> {
        let line = line.trim();
        let inner = line.strip_prefix(REMINDER).and_then(|line| line.strip_suffix(REMINDER_END));
        self.0.iter().position(|pattern| {
            [line].into_iter().chain(inner).any(|line| matches(pattern, line.trim()))
        })
    }

    /// Removes matching lines from the parts of a message that the client program wrote, and adds
    /// the last one for each pattern to `omitted`. Returns whether that left the message empty.
    pub(crate) fn strip(
        &self,
        role: &str,
        blocks: &mut [Block],
        omitted: &mut Vec<Arc<str>>,
    ) -> bool {
        let count = blocks.len();
        let mut found = BTreeMap::new();
        for (i, block) in blocks.iter_mut().enumerate() {
            let Some(text) = &mut block.text else { continue };
            let counters =
                || text.lines().all(|line| line.trim().is_empty() || self.find(line).is_some());
            let whole =
                matches!(role, "system" | "developer") || role == "user" && count > 1 && counters();
            if !(whole || role == "user" && text.contains(REMINDER)) {
                continue;
            }
            let mut inside = false;
            let from_program = |line: &str| {
                let reminder = inside || line.starts_with(REMINDER);
                inside = reminder && !line.contains(REMINDER_END);
                whole || reminder
            };
            let Some((kept, lines)) = self.split(text, from_program) else { continue };
            found.extend(lines.into_iter().map(|line| (self.find(line), quote(line))));
            *text = kept;
            if i + 1 < count && !text.is_empty() && !text.ends_with('\n') {
                text.push('\n');
            }
        }
        let blank = |block: &Block| block.text.as_ref().is_some_and(|text| text.trim().is_empty());
        let emptied = role != "user" && !found.is_empty() && blocks.iter().all(blank);
        omitted.extend(found.into_values());
        emptied
    }

    /// The text without its matching lines among the `eligible` ones, and those lines, if there are any.
    fn split<'a>(
        &self,
        text: &'a str,
        mut eligible: impl FnMut(&str) -> bool,
    ) -> Option<(String, Vec<&'a str>)> {
        text.lines().find_map(|line| self.find(line))?;
        let (mut kept, mut lines) = (String::with_capacity(text.len()), Vec::new());
        for line in text.split_inclusive('\n') {
            if !eligible(line.trim()) || self.find(line).is_none() {
                kept.push_str(line);
                continue;
            }
            lines.push(line.trim());
            // Some clients append a blank line and a new counter in each call.
            kept.truncate(kept.trim_end().len());
            if !kept.is_empty() && line.ends_with('\n') {
                kept.push('\n');
            }
        }
        (!lines.is_empty()).then_some((kept, lines))
    }

    /// Handles matching lines, outside code blocks, of the user messages that open the conversation. A
    /// person may have typed them, so they stay, at the end of their message, until the model has answered.
    pub(crate) fn strip_opening(&self, ask: &mut Ask) {
        if ask.messages.is_empty() && !ask.omitted.is_empty() {
            ask.messages.push(ask::message("system", String::new()));
        }
        let answer = ask.messages.iter().position(|message| message["role"] == "assistant");
        let answered = answer.is_some_and(|answer| answer + 1 < ask.messages.len());
        let opening = ask.messages.iter_mut().take(answer.unwrap_or(usize::MAX));
        let opening: Vec<_> = opening.filter(|message| message["role"] == "user").collect();
        let several = opening.len() > 1;
        for message in opening {
            let mut in_code = false;
            let outside_code = |line: &str| {
                in_code ^= line.starts_with("```");
                !in_code
            };
            let split = self.split(message["content"].as_str().unwrap_or_default(), outside_code);
            let Some((kept, lines)) = split.filter(|(kept, _)| several || !kept.is_empty()) else {
                continue;
            };
            let text = if answered || kept.is_empty() {
                ask.omitted.extend(lines.last().copied().map(quote));
                kept
            } else {
                format!("{kept}\n{}", lines.join("\n"))
            };
            *message = ask::message("user", text);
        }
    }
}

fn quote(line: &str) -> Arc<str> {
    line.split_at(line.floor_char_boundary(QUOTE_MAX)).0.into()
}

/// Whether a whole line matches a pattern, in which `*` stands for any text.
pub(crate) fn matches(pattern: &str, line: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(rest) = parts.next().and_then(|first| line.strip_prefix(first)) else { return false };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    let rest = parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1));
    rest.is_some_and(|rest| rest.ends_with(last))
}

#[cfg(test)]
mod tests;
