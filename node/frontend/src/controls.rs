//! Penalties, logit bias and log probabilities as clients request them.
//!
//! Earlier releases accepted any value in most of these fields, so bad values are clamped or
//! ignored, not refused.

use protocol::controls::{Controls, TOP_LOGPROBS_MAX};
use protocol::hash::Token;
use serde_json::Value;
use std::collections::BTreeMap;

/// The fields of a request, unchecked.
pub(crate) struct Requested {
    pub(crate) frequency_penalty: Option<f64>,
    pub(crate) presence_penalty: Option<f64>,
    pub(crate) repetition_penalty: Option<f64>,
    pub(crate) logit_bias: Option<Value>,
    /// The number of alternatives, if log probabilities are wanted.
    pub(crate) logprobs: Option<i64>,
}

impl Requested {
    /// What the engine applies. Neutral values give the default, which older nodes can serve.
    pub(crate) fn clamped(self) -> Controls {
        // llama.cpp also takes a list of pairs, and `false` for a ban.
        let bias = |id: Option<u32>, bias: &Value| {
            let bias =
                if bias == false { -100.0 } else { bias.as_f64()?.clamp(-100.0, 100.0) as f32 };
            (bias != 0.0).then_some((id?, bias))
        };
        let all = self.logit_bias.unwrap_or_default();
        let named =
            all.as_object().into_iter().flatten().map(|(id, it)| bias(id.trim().parse().ok(), it));
        let id = |pair: &Value| pair[0].as_u64()?.try_into().ok();
        let paired = all.as_array().into_iter().flatten().map(|pair| bias(id(pair), &pair[1]));
        let biases: BTreeMap<u32, f32> = named.chain(paired).flatten().collect();
        Controls {
            frequency_penalty: penalty(self.frequency_penalty) as f32,
            presence_penalty: penalty(self.presence_penalty) as f32,
            repetition_penalty: repetition(self.repetition_penalty),
            logit_bias: biases.into_iter().map(|(id, bias)| (Token(id), bias)).collect(),
            logprobs: self.logprobs.map(top),
            ..Controls::default()
        }
    }
}

/// The frequency or presence penalty that is applied.
pub(crate) fn penalty(requested: Option<f64>) -> f64 {
    requested.unwrap_or(0.0).clamp(-2.0, 2.0)
}

/// The repetition penalty that is applied.
pub(crate) fn repetition(requested: Option<f64>) -> Option<f32> {
    requested
        .filter(|&factor| factor > 0.0 && factor != 1.0)
        .map(|factor| factor.clamp(0.01, 100.0) as f32)
}

/// The number of alternatives that is given.
pub(crate) fn top(requested: i64) -> u8 {
    requested.clamp(0, TOP_LOGPROBS_MAX.into()) as u8
}
