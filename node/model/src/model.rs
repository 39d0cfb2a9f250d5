//! A model, opened.

mod builtin;
#[cfg(test)]
mod tests;

use crate::ModelError;
use crate::config::{self, FromTensors, ModelConfig};
use crate::dtype::Dtype;
use crate::fields::Fields;
use crate::folder::{Folder, weight_files};
use crate::gguf::{TensorInfo, split};
use crate::template::Date;
use crate::text::{ModelText, Parts, gguf_at};
use crate::weights::{Opened, Weights};
use kernels::MappedFile;
use std::path::Path;

/// What opening a model cannot find in its files.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct OpenOptions {
    /// The day that chat templates tell the model that cannot do without one; without it those fail
    /// when they render. Templates that have a day of their own for want of it keep that: their
    /// prompts are the same every day and on every node.
    pub today: Option<Date>,
}

impl OpenOptions {
    /// The day, for a template that cannot do without: one that only some templates ask for would
    /// make their prompts new every day.
    pub(crate) fn day_for(&self, template: Option<&str>) -> Option<Date> {
        self.today.filter(|_| template.is_some_and(demands_day))
    }
}

/// Everything read from a model's files, and checked: any decoder of its family can run it.
#[derive(Debug)]
pub struct Model {
    text: ModelText,
    config: ModelConfig,
    weights: Weights,
}

impl std::ops::Deref for Model {
    type Target = ModelText;

    fn deref(&self) -> &ModelText {
        &self.text
    }
}

impl Model {
    /// Opens a folder with `config.json`, safetensors and `tokenizer.json`, a GGUF file, or a
    /// folder with exactly one GGUF model. Reads all bytes once (for the digest).
    ///
    /// # Errors
    /// Everything that is wrong with the files; each error says what to do.
    pub fn open(path: &Path) -> Result<Self, ModelError> {
        Self::open_with(path, &OpenOptions::default())
    }

    /// As [`Self::open`], with options.
    pub fn open_with(path: &Path, options: &OpenOptions) -> Result<Self, ModelError> {
        let (parts, config, weights) = match gguf_at(path)? {
            Some(file) => gguf(&file)?,
            None => folder(path)?,
        };
        Self::of(path, parts, config, weights, options)
    }

    fn of(
        path: &Path,
        parts: Parts,
        mut config: ModelConfig,
        weights: Weights,
        options: &OpenOptions,
    ) -> Result<Self, ModelError> {
        let (ids, rows) = (parts.tokenizer.vocab_size(), config.vocab);
        if ids > rows {
            let detail = format!("it has {ids} tokens, but the model's embedding has {rows} rows");
            return Err(ModelError::tokenizer(path, detail));
        }
        config.eos = parts.stop_tokens().iter().map(|token| token.0).collect();
        if let Some(last) = config.eos.last().filter(|last| **last as usize >= rows) {
            let problem = format!("is {last}, beyond the vocabulary of {rows}");
            return Err(ModelError::field(path, "eos_token_id", problem));
        }
        Ok(Self { text: parts.finish(path, weights.digest(&config), options)?, config, weights })
    }

    /// Sizes and constants of the decoder.
    pub fn config(&self) -> &ModelConfig {
        &self.config
    }

    /// The weights.
    pub fn weights(&self) -> &Weights {
        &self.weights
    }
}

fn folder(path: &Path) -> Result<(Parts, ModelConfig, Weights), ModelError> {
    let files = weight_files(path)?;
    let folder = Folder::read(path)?;
    let mut config = config::from_json(&Fields::new(&folder.config_path, &folder.config))?;
    let parts = Parts::folder(folder)?;
    let weights = Opened::safetensors(&files)?.check(&config, path)?;
    config.tie_word_embeddings = weights.is_tied();
    Ok((parts, config, weights))
}

fn gguf(path: &Path) -> Result<(Parts, ModelConfig, Weights), ModelError> {
    let (files, header) = split::open(path)?;
    let rope = header.tensors.get("rope_freqs.weight");
    let config = config::from_gguf(
        &Fields::new(path, &header.scalars()),
        FromTensors {
            vocab: header.tensors.get("token_embd.weight").and_then(rows),
            has_head: header.tensors.contains_key("output.weight"),
            rope_factors: rope.map(|info| floats(info, &files)),
        },
    )?;
    let parts = Parts::gguf(path, &header)?;
    let weights = Opened::gguf(files, &header).interleaved(&config).check(&config, path)?;
    Ok((parts, config, weights))
}

/// Whether a template fails without a day: it asks for one and has none of its own for want of it.
fn demands_day(template: &str) -> bool {
    template.contains("strftime_now") && !template.contains("strftime_now is defined")
}

fn rows(info: &TensorInfo) -> Option<usize> {
    info.shape.first().copied().filter(|_| info.shape.len() == 2)
}

/// The values of a tensor of f32; empty for any other type, which the caller refuses by its count.
fn floats(info: &TensorInfo, files: &[MappedFile]) -> Vec<f32> {
    if info.dtype != Dtype::F32 {
        return Vec::new();
    }
    let file = files.get(info.file).map(MappedFile::bytes).unwrap_or_default();
    let bytes = file.get(info.start..).and_then(|tail| tail.get(..info.len)).unwrap_or_default();
    let float = |chunk: &[u8]| chunk.try_into().map(f32::from_le_bytes).unwrap_or(f32::NAN);
    bytes.chunks_exact(4).map(float).collect()
}
