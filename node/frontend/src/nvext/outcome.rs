//! What became of the hints of a request.

use serde_json::{Value, json};
use std::ops::Range;

/// Stands for penalties, logit bias, log probabilities and the engines' options.
pub(crate) const CONTROLS: &str = "controls";

/// Whether a hint is followed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// As it is.
    Accepted,
    /// In part, because of this.
    Clipped(String),
    /// Not at all, because of this.
    Rejected(String),
}

/// One hint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Outcome {
    /// Path of the field, or name of the header.
    pub(crate) hint: String,
    pub(crate) verdict: Verdict,
    /// The tokens that it pins.
    pub(crate) pins: Range<u32>,
}

impl Outcome {
    pub(crate) fn new(hint: impl Into<String>, verdict: Verdict) -> Self {
        Self { hint: hint.into(), verdict, pins: 0..0 }
    }

    pub(crate) fn rejected(hint: impl Into<String>, why: impl Into<String>) -> Self {
        Self::new(hint, Verdict::Rejected(why.into()))
    }

    /// Of a field that the node does not read.
    pub(crate) fn unused(hint: impl Into<String>) -> Self {
        Self::rejected(hint, "it has no effect here")
    }

    /// Of a tool, or a record of one, that only its provider's servers have.
    pub(crate) fn hosted(at: impl Into<String>) -> Self {
        Self::rejected(at, "the provider's hosted tools do not exist here, so it was left out")
    }

    /// The serving node pins nothing from token `end` on.
    pub(crate) fn end_pins(&mut self, end: u32) {
        if !self.pins.is_empty() && self.pins.end > end {
            let why =
                format!("the serving node's pin budget (kv.*_pin_percent) ends at token {end}");
            self.verdict =
                if self.pins.start < end { Verdict::Clipped(why) } else { Verdict::Rejected(why) };
        }
    }

    /// The serving engine's blocks never reach the node's tiers.
    pub(crate) fn reject_pins(&mut self) {
        if !self.pins.is_empty() {
            let why = "the serving engine keeps its KV cache to itself, and its HTTP interface takes no \
                       pins or retention";
            self.verdict = Verdict::Rejected(why.into());
        }
    }

    /// Whether the client should know without asking.
    pub(crate) fn is_news(&self) -> bool {
        match self.verdict {
            Verdict::Accepted => false,
            Verdict::Clipped(_) => self.hint != "cache_control",
            Verdict::Rejected(_) => true,
        }
    }

    pub(crate) fn to_json(&self) -> Value {
        let (word, reason) = match &self.verdict {
            Verdict::Accepted => ("accepted", None),
            Verdict::Clipped(why) => ("clipped", Some(why)),
            Verdict::Rejected(why) => ("rejected", Some(why)),
        };
        match reason {
            None => json!({ "hint": self.hint, "outcome": word }),
            Some(reason) => json!({ "hint": self.hint, "outcome": word, "reason": reason }),
        }
    }
}
