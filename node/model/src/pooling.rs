//! Models that give embeddings or rerank. Their servers read the text, so the node needs none of their files.

use crate::template::Sources;
use crate::text::{ModelText, Parts};
use crate::{ModelError, OpenOptions, Processor, Tokenizer};
use serde_json::Value;
use std::path::Path;

/// The special of a model card that marks such a model, and holds the most tokens of one input.
const CONTEXT: &str = "dynamo_node_pooling";

impl ModelText {
    /// The stand-in for such a model.
    ///
    /// # Errors
    /// None that a test would not have found.
    pub fn pooling(served_name: &str, context: u32) -> Result<Self, ModelError> {
        let path = Path::new(served_name);
        let parts = Parts {
            tokenizer: Tokenizer::byte_level(path, &[])?,
            tokenizer_file: None,
            tokenizer_digest: blake3::derive_key("dynamo-node 2026-12 pooling", &[]),
            templates: Sources::default(),
            specials: vec![(CONTEXT.into(), context.to_string())],
            eos: Vec::new(),
            context: Some(context),
            warnings: Vec::new(),
        };
        parts.named(path, served_name, &OpenOptions::default())
    }
}

impl Processor {
    /// The most tokens of one input, if it is that of [`ModelText::pooling`].
    pub fn pooling_context(&self) -> Option<u32> {
        self.template().special(CONTEXT)?.parse().ok()
    }
}

/// Whether a folder's files are those of such a model. Its server has the last word.
pub fn looks_like_pooling(folder: &Path) -> bool {
    let config =
        std::fs::read(folder.join("config.json")).map(crate::without_bom).unwrap_or_default();
    let config: Value = serde_json::from_slice(&config).unwrap_or_default();
    let class = config.pointer("/architectures/0").and_then(Value::as_str).unwrap_or_default();
    folder.join("modules.json").is_file()
        || ["ForSequenceClassification", "ForMaskedLM", "BertModel", "RobertaModel"]
            .iter()
            .any(|it| class.ends_with(it))
}
