//! Generation controls that most requests leave alone: penalties, logit bias, log probabilities
//! and the LoRA adapter.

use crate::hash::Token;
use serde::{Deserialize, Serialize};

/// Most alternatives that a request can ask log probabilities for, as in OpenAI's API.
pub const TOP_LOGPROBS_MAX: u8 = 20;

/// The default changes nothing. Penalties and bias apply before the temperature, so they also change
/// greedy answers.
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug, Default)]
pub struct Controls {
    /// Subtracted from a token's logit once for each time that the answer has it.
    pub frequency_penalty: f32,
    /// Subtracted from the logit of each token that the answer has.
    pub presence_penalty: f32,
    /// For each token of the prompt or the answer, divides a positive logit and multiplies a negative
    /// one. Above 0.
    pub repetition_penalty: Option<f32>,
    /// Added to the logits of these tokens. Ids outside the vocabulary have no effect.
    pub logit_bias: Vec<(Token, f32)>,
    /// Report each token's log probability, with so many alternatives.
    pub logprobs: Option<u8>,
    /// The LoRA adapter, by name. An engine that does not have it refuses the prompt.
    pub lora: Option<String>,
}

impl Controls {
    /// The oldest wire version that can carry them.
    pub fn version(&self) -> u16 {
        if *self == Self::default() { 5 } else { 6 }
    }
}

/// Natural logarithms of the model's probabilities at one position, before penalties, bias,
/// constraints and temperature.
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub struct Logprobs {
    /// Of the token that was chosen.
    pub chosen: f32,
    /// Of the likeliest tokens, likeliest first.
    pub top: Vec<(Token, f32)>,
}
