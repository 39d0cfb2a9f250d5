//! Penalties, logit bias and log probabilities as clients request them.
//!
//! Earlier releases accepted any value in most of these fields, so bad values are clamped or
//! ignored, not refused.

use protocol::controls::{Controls, TOP_LOGPROBS_MAX};
use protocol::hash::Token;
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// The fields of a request, unchecked.
pub(crate) struct Requested {
    pub(crate) frequency_penalty: Option<f64>,
    pub(crate) presence_penalty: Option<f64>,
    pub(crate) repetition_penalty: Option<f64>,
    pub(crate) logit_bias: Option<Map<String, Value>>,
    /// The number of alternatives, if log probabilities are wanted.
    pub(crate) logprobs: Option<i64>,
}

impl Requested {
    /// What the engine applies. Neutral values give the default, which older nodes can serve.
    pub(crate) fn clamped(self) -> Controls {
        let bias = |(id, bias): (String, Value)| {
            let bias = bias.as_f64()?.clamp(-100.0, 100.0) as f32;
            (bias != 0.0).then_some((id.trim().parse().ok()?, bias))
        };
        let biases: BTreeMap<u32, f32> =
            self.logit_bias.into_iter().flatten().filter_map(bias).collect();
        let repetition = self.repetition_penalty.filter(|&factor| factor > 0.0 && factor != 1.0);
        Controls {
            frequency_penalty: penalty(self.frequency_penalty) as f32,
            presence_penalty: penalty(self.presence_penalty) as f32,
            repetition_penalty: repetition.map(|factor| factor.clamp(0.01, 100.0) as f32),
            logit_bias: biases.into_iter().map(|(id, bias)| (Token(id), bias)).collect(),
            logprobs: self.logprobs.map(|top| top.clamp(0, TOP_LOGPROBS_MAX.into()) as u8),
            lora: None,
        }
    }
}

/// The frequency or presence penalty that is applied.
pub(crate) fn penalty(requested: Option<f64>) -> f64 {
    requested.unwrap_or(0.0).clamp(-2.0, 2.0)
}
