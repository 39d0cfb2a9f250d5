//! Generation controls that most requests leave alone: penalties, logit bias, log probabilities
//! and the LoRA adapter.

use crate::hash::Token;
use crate::image::Image;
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
    /// Since version 7, where they follow the request in its frame.
    #[serde(skip)]
    pub options: Options,
}

/// Controls that not every engine has.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Options {
    /// Only the prompt's stop tokens end the answer, not those that the engine knows.
    pub ignore_eos: bool,
    /// No stop token comes before the answer has so many tokens.
    pub min_tokens: u32,
    /// Fields that go to a server as they are: name and JSON text.
    pub native: Vec<(String, String)>,
    /// The images of the prompt, in its order.
    pub images: Vec<Image>,
    /// What is wanted instead of tokens.
    pub task: Option<Task>,
}

/// A request that generates nothing. Its answer comes in [`crate::prompt::StreamItem::Output`]s.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Task {
    /// A JSON body for `/v1/embeddings`. The prompt's tokens only tell its size.
    Embed(String),
    /// The same for `/v1/rerank`.
    Rerank(String),
    /// The encoded [`crate::image::Layout`] of the prompt, which is the placeholder of one image.
    Layout,
}

impl Options {
    /// Whether an answer without them would be of no use.
    pub fn are_essential(&self) -> bool {
        self.task.is_some() || !self.images.is_empty()
    }

    /// The names of the request fields that have set them.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        let own = [("ignore_eos", self.ignore_eos), ("min_tokens", self.min_tokens > 0)];
        let own = own.into_iter().filter_map(|(name, is_set)| is_set.then_some(name));
        own.chain(self.native.iter().map(|(name, _)| name.as_str()))
    }
}

impl Controls {
    /// The oldest wire version that can carry them.
    pub fn version(&self) -> u16 {
        match self {
            _ if self.options != Options::default() => 7,
            _ if *self != Self::default() => 6,
            _ => 5,
        }
    }

    /// Removes those that this wire version cannot carry.
    pub fn reduce_to(&mut self, version: u16) {
        match version {
            ..=5 => *self = Self::default(),
            6 => self.options = Options::default(),
            _ => {}
        }
    }
}

/// A limit for reasoning. The entry node enforces it by writing the closing mark itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ThinkingBudget {
    /// Tokens after which reasoning is closed.
    pub tokens: u32,
    /// The token that opens reasoning, unless the prompt has.
    pub opens: Option<Token>,
    /// The token that closes it.
    pub closes: Token,
    /// What is written: that token, with the white space around it.
    pub closing: Vec<Token>,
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
