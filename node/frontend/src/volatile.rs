//! Lines that a client changes in every call, such as a token counter. Left in the prompt, each
//! would make everything after it miss the cache.

use crate::ask::{self, Ask};
use crate::content::Block;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Longer lines never match.
const LINE_MAX: usize = 1024;
/// Agents wrap their own additions to a user message in this tag.
const REMINDER: &str = "<system-reminder>";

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
        let line = Some(line.trim()).filter(|line| line.len() <= LINE_MAX)?;
        self.0.iter().position(|pattern| matches(pattern, line))
    }

    /// Removes matching lines from the parts of a message that the client program wrote, and adds
    /// the last one for each pattern to `omitted`. Returns whether that left the message empty.
    pub(crate) fn strip(
        &self,
        role: &str,
        blocks: &mut [Block],
        omitted: &mut Vec<Arc<str>>,
    ) -> bool {
        let several = blocks.len() > 1;
        let mut found = BTreeMap::new();
        for text in blocks.iter_mut().filter_map(|block| block.text.as_mut()) {
            let from_program = match (role, text.trim()) {
                ("system" | "developer", _) => true,
                ("user", text) if text.starts_with(REMINDER) => {
                    text.ends_with("</system-reminder>")
                }
                ("user", text) => several && self.find(text).is_some() && !text.contains('\n'),
                _ => false,
            };
            if from_program && text.lines().any(|line| self.find(line).is_some()) {
                *text = self.without(text, &mut found);
            }
        }
        let blank = |block: &Block| block.text.as_ref().is_some_and(|text| text.trim().is_empty());
        let emptied = role != "user" && !found.is_empty() && blocks.iter().all(blank);
        omitted.extend(found.into_values());
        emptied
    }

    fn without(&self, text: &str, found: &mut BTreeMap<usize, Arc<str>>) -> String {
        let mut kept = String::with_capacity(text.len());
        for line in text.split_inclusive('\n') {
            let Some(pattern) = self.find(line) else {
                kept.push_str(line);
                continue;
            };
            found.insert(pattern, line.trim().into());
            // Some clients append a blank line and a new counter in each call.
            kept.truncate(kept.trim_end().len());
            if !kept.is_empty() && line.ends_with('\n') {
                kept.push('\n');
            }
        }
        kept
    }

    /// Handles a matching first or last line of the user messages that open the conversation. A
    /// person may have typed it, so it stays, at the end of its message, until the model has answered.
    pub(crate) fn strip_opening(&self, ask: &mut Ask) {
        let answer = ask.messages.iter().position(|message| message["role"] == "assistant");
        let answered = answer.is_some_and(|answer| answer + 1 < ask.messages.len());
        let opening = ask.messages.iter_mut().take(answer.unwrap_or(usize::MAX));
        for message in opening.filter(|message| message["role"] == "user") {
            let text = message["content"].as_str().unwrap_or_default().trim();
            let last = text.rsplit_once('\n').filter(|_| answered).map(|(rest, line)| (line, rest));
            let mut edges = text.split_once('\n').into_iter().chain(last);
            let Some((line, rest)) = edges.find(|(line, _)| self.find(line).is_some()) else {
                continue;
            };
            let text = if answered {
                ask.omitted.push(line.trim().into());
                rest.to_owned()
            } else {
                format!("{rest}\n{line}")
            };
            *message = ask::message("user", text);
        }
    }
}

fn matches(pattern: &str, line: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(rest) = parts.next().and_then(|first| line.strip_prefix(first)) else { return false };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    let rest = parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1));
    rest.is_some_and(|rest| rest.ends_with(last))
}

#[cfg(test)]
mod tests;
