//! Hints and claims of a prompt, and what became of what the client asked for.

use super::cache::Tokenised;
use super::{Who, render_messages, shown_tools};
use crate::ask::Ask;
use crate::cluster::ServedModel;
use crate::nvext::outcome::{Outcome, Verdict};
use protocol::block::{BlockClass, Claim};
use protocol::kv::PIN_MAX;
use protocol::prompt::{Hints, RangeClaim};
use protocol::time::Span;
use std::cmp::Reverse;

/// Most pins that are followed; each costs a rendering.
const PINS_MAX: usize = 4;
/// Most of [`Ask::ignored`] that are listed: a history can have hundreds of images.
const IGNORED_MAX: usize = 64;
/// Longest expected time of tools.
const TOOLS_MAX: Span = Span::secs(3600);

fn within<T: Ord + std::fmt::Display + Copy>(priority: T, ceiling: T) -> Verdict {
    match priority <= ceiling {
        true => Verdict::Accepted,
        false => Verdict::Clipped(format!("this tenant's ceiling is {ceiling}")),
    }
}

/// All that was told about a prompt.
pub(super) struct Told<'a> {
    pub(super) ask: &'a Ask,
    pub(super) who: &'a Who,
    pub(super) served: &'a ServedModel,
    pub(super) tokenised: &'a Tokenised,
    /// Most new tokens.
    pub(super) limit: u32,
}

impl Told<'_> {
    /// Hints, and what became of each that was given.
    pub(super) fn hints(&self) -> (Hints, Vec<Outcome>) {
        let nvext = &self.ask.nvext;
        let given = &nvext.hints;
        let mut outcomes = self.who.session.outcomes.clone();
        let mut seen = std::collections::BTreeSet::new();
        let ignored =
            self.ask.ignored.iter().rev().filter(|it| seen.insert(&it.hint)).take(IGNORED_MAX);
        outcomes.extend(ignored.cloned().collect::<Vec<_>>().into_iter().rev());
        let mut say =
            |hint: &str, verdict| outcomes.push(Outcome::new(format!("nvext.{hint}"), verdict));
        let (ceiling, priority) = (self.who.ceiling, given.priority(self.who.priority));
        let mut hints = Hints {
            parent: self.who.session.parent.clone(),
            session_final: nvext.session_final.unwrap_or(self.who.session.last),
            priority: priority.min(ceiling.priority),
            strict_priority: given.strict_priority.unwrap_or(0).min(ceiling.strict),
            speculative_prefill: given.speculative_prefill.unwrap_or(false),
            tool_latency: given.iat.map(|ms| Span::from_ms(ms.clamp(0.0, TOOLS_MAX.as_ms()))),
            follows: self.ask.follows() || self.ask.raw.is_some() && self.who.session.id.is_some(),
            patience: nvext.patience,
            custom: nvext.custom.clone(),
            ..Hints::default()
        };
        if given.priority.is_some() {
            say("agent_hints.priority", within(priority, ceiling.priority));
        }
        if given.latency_sensitivity.is_some() {
            let verdict = match given.priority {
                Some(_) if given.latency_sensitivity == Some(priority.into()) => Verdict::Accepted,
                Some(_) => Verdict::Rejected("`priority` is set and takes precedence".into()),
                None if priority > ceiling.priority => within(priority, ceiling.priority),
                None => Verdict::Clipped("deprecated: rounded to `priority`".into()),
            };
            say("agent_hints.latency_sensitivity", verdict);
        }
        if let Some(strict) = given.strict_priority {
            say("agent_hints.strict_priority", within(strict, ceiling.strict));
        }
        if let Some(osl) = given.osl {
            hints.osl = Some(osl.min(self.limit));
            let limit = self.limit;
            let clipped = || Verdict::Clipped(format!("at most {limit} tokens can be generated"));
            say("agent_hints.osl", if osl > limit { clipped() } else { Verdict::Accepted });
        }
        if given.speculative_prefill.is_some() {
            say("agent_hints.speculative_prefill", Verdict::Accepted);
        }
        if let Some(asked) = nvext.tool_latency_ms {
            hints.tool_latency = Some(Span::millis(asked).min(TOOLS_MAX));
            let clipped = Verdict::Clipped("at most an hour is expected".into());
            say(
                "tool_latency_ms",
                if Span::millis(asked) > TOOLS_MAX { clipped } else { Verdict::Accepted },
            );
        }
        if let Some(most) = nvext.max_age_ms {
            let mut all = self.claim((0, u32::MAX), BlockClass::Context, hints.priority, None);
            all.claim.max_age = Some(Span::millis(most));
            hints.claims.push(all);
            say("max_age_ms", Verdict::Accepted);
        }
        if hints.session_final && self.who.session.id.is_none() {
            hints.session_final = false;
            let why = "the request has no session id (header x-dynamo-session-id)";
            say("session_final", Verdict::Rejected(why.into()));
        } else if nvext.session_final.is_some() {
            say("session_final", Verdict::Accepted);
        }
        self.retention(&mut hints, &mut outcomes);
        self.head(&mut hints);
        self.pins(&mut hints, &mut outcomes);
        (hints, outcomes)
    }

    fn length(&self) -> u32 {
        u32::try_from(self.tokenised.tokens.len()).unwrap_or(u32::MAX)
    }

    fn claim(
        &self,
        (start, end): (u32, u32),
        class: BlockClass,
        priority: i32,
        ttl: Option<Span>,
    ) -> RangeClaim {
        let (session, tenant) = (self.who.session.id.clone(), self.who.tenant.clone());
        RangeClaim {
            start,
            end,
            claim: Claim { session, tenant, class, priority, ttl, max_age: None },
        }
    }

    /// Claims on ranges of tokens.
    fn retention(&self, hints: &mut Hints, outcomes: &mut Vec<Outcome>) {
        let length = self.length();
        for (i, range) in self.ask.nvext.retention.iter().enumerate() {
            let asked = range.end.unwrap_or(length);
            let (end, ttl) = (asked.min(length), range.duration_ms.map(Span::millis));
            let verdict = if range.start >= end {
                Verdict::Rejected(format!("the range is empty in a prompt of {length} tokens"))
            } else if asked > end {
                Verdict::Clipped(format!("the prompt ends after {length} tokens"))
            } else if ttl > Some(PIN_MAX) {
                Verdict::Clipped("a pin lasts at most two hours".into())
            } else {
                within(range.priority, self.who.ceiling.priority)
            };
            if range.start < end {
                hints.claims.push(self.claim(
                    (range.start, end),
                    BlockClass::Context,
                    range.priority.min(self.who.ceiling.priority),
                    ttl,
                ));
            }
            let pins = if ttl.is_some() { range.start..end } else { 0..0 };
            outcomes
                .push(Outcome { pins, ..Outcome::new(format!("nvext.retention[{i}]"), verdict) });
        }
    }

    /// What many sessions share: the system prompt and the tools.
    fn head(&self, hints: &mut Hints) {
        let system = self.ask.messages.first().is_some_and(|m| m["role"] == "system");
        let has_head = system || !shown_tools(self.ask).is_empty();
        if let (true, [(_, end), _, ..]) = (has_head, self.tokenised.borders.as_slice()) {
            let class = if system { BlockClass::System } else { BlockClass::Tools };
            hints.claims.push(self.claim((0, *end), class, hints.priority, None));
        }
    }

    /// Pins cover whole turns: each reaches to the last turn border at or before the end of the
    /// message it stands on. For each time to live the one that reaches furthest is followed;
    /// shorter ones within longer-lived ones say nothing.
    fn pins(&self, hints: &mut Hints, outcomes: &mut Vec<Outcome>) {
        let mut pins: Vec<(usize, Span, Outcome)> = Vec::new();
        for pin in &self.ask.pins {
            let outcome = Outcome::new("cache_control", pin.verdict.clone());
            pins.push((pin.messages, pin.ttl, outcome));
        }
        if let Some(control) = &self.ask.nvext.cache_control {
            let (ttl, verdict) = control.ttl();
            let outcome = Outcome::new("nvext.cache_control", verdict);
            // The prompt of a completion is no message, and is pinned whole.
            pins.push((self.ask.messages.len().max(1), ttl, outcome));
        }
        // Longest-lived first, then furthest.
        pins.sort_by_key(|(messages, ttl, _)| Reverse((*ttl, *messages)));
        let mut kept: Vec<usize> = Vec::new();
        for (messages, ttl, mut outcome) in pins {
            // A wider pin that lives as long says all of it.
            if messages > 0 && kept.iter().all(|reach| *reach < messages) {
                if kept.len() >= PINS_MAX {
                    let why = format!("at most {PINS_MAX} pins are applied per request");
                    outcome.verdict = Verdict::Rejected(why);
                } else {
                    kept.push(messages);
                    let end = self.tokens_through(messages);
                    outcome.pins = 0..end;
                    if end > 0 {
                        let claim =
                            self.claim((0, end), BlockClass::Context, hints.priority, Some(ttl));
                        hints.claims.push(claim);
                    } else {
                        let why = "no complete turn ends at or before this cache marker";
                        outcome.verdict = Verdict::Rejected(why.into());
                    }
                }
            }
            outcomes.push(outcome);
        }
    }

    /// Tokens of the first `messages` messages, as far as they are whole turns; 0 where the template
    /// refuses them without the others.
    fn tokens_through(&self, messages: usize) -> u32 {
        let Some(first) =
            self.ask.messages.get(..messages).filter(|f| f.len() < self.ask.messages.len())
        else {
            return self.length();
        };
        let head = render_messages(self.ask, self.served, first, false);
        match head.map(|text| crate::images::with_placeholders(text, self.ask, self.served).0) {
            Ok(head) if self.tokenised.text.starts_with(&head) => {
                self.tokenised.tokens_within(head.len())
            }
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests;
