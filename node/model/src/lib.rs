//! A model as files: a Hugging Face folder or one GGUF file, read and checked.
//!
//! [`Model::open`] reads everything that is not arithmetic: the configuration, the map of weights,
//! the tokenizer and the chat template, and the digests that name prefixes. Both formats come out
//! the same: Hugging Face tensor names, split-half rotary order, one [`ModelConfig`].
//!
//! Promised: what can be wrong with the files is found at open and said with a remedy; foreign
//! bytes never make it panic or take memory out of proportion to the file. It knows no engine,
//! and the date that templates may ask for is handed in. Only [`hub`] uses the network.

mod config;
mod conversation;
mod dtype;
mod error;
mod fields;
mod folder;
mod gguf;
mod grammar;
pub mod hub;
mod model;
mod pooling;
mod processor;
mod template;
mod text;
mod tokenizer;
mod vision;
mod weights;

pub use config::{Arch, ModelConfig, RopeScaling};
pub use conversation::Conversation;
pub use dtype::{Group, Values};
pub use error::ModelError;
pub use folder::without_bom;
pub use gguf::split::SplitName;
pub use grammar::{Grammar, GrammarError, Grammars, Guide, Mask, SCHEMA_DEPTH_MAX};
pub use model::{Model, OpenOptions};
pub use pooling::looks_like_pooling;
pub use processor::Processor;
pub use template::{
    AsMessage, ChatTemplate, Date, Message, RenderRequest, Shape, TOOL_CALL, TOOL_RESPONSE,
    TemplateError,
};
pub use text::ModelText;
pub use tokenizer::{DecodeStream, Matcher, Tokenizer};
pub use weights::Weights;
