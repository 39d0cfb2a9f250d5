//! What a model's files say about text: enough to take its requests, whatever its architecture.

use crate::ModelError;
use crate::fields::Fields;
use crate::folder::{Folder, is_apple_double, not_a_model};
use crate::gguf::split::{self, SplitName};
use crate::gguf::{Header, Value};
use crate::grammar::Grammars;
use crate::model::OpenOptions;
use crate::processor::Processor;
use crate::template::{ChatTemplate, Sources};
use crate::tokenizer::{self, Tokenizer};
use protocol::card::{BlobDigest, ModelCard};
use protocol::hash::{HASH_VERSION, RoutingNamespace, Token};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A model without its weights.
#[derive(Debug)]
pub struct ModelText {
    pub(crate) name: String,
    processor: Arc<Processor>,
    /// The content of `tokenizer.json`, where there is one.
    tokenizer_file: Option<Arc<[u8]>>,
    routing: RoutingNamespace,
    context: Option<u32>,
    /// Of a model that sees images.
    pub(crate) image_token: Option<Token>,
    warnings: Vec<String>,
}

/// What both file formats come to.
pub(crate) struct Parts {
    pub(crate) tokenizer: Tokenizer,
    pub(crate) tokenizer_file: Option<Vec<u8>>,
    pub(crate) tokenizer_digest: [u8; 32],
    pub(crate) templates: Sources,
    pub(crate) specials: Vec<(String, String)>,
    pub(crate) eos: Vec<u32>,
    pub(crate) context: Option<u32>,
    pub(crate) warnings: Vec<String>,
}

impl ModelText {
    /// Opens what [`crate::Model::open`] does, for a server that has the weights. A folder need not
    /// hold any. `served_name` stands in for their digest.
    ///
    /// # Errors
    /// What is wrong with the tokenizer, the template or the configuration files.
    pub fn open(path: &Path, served_name: &str, options: &OpenOptions) -> Result<Self, ModelError> {
        let (image_token, parts) = match gguf_at(path)? {
            Some(file) => (None, Parts::gguf(&file, &split::open(&file)?.1)?),
            None => {
                let folder = Folder::read(path)?;
                (crate::vision::image_token(&folder.config), Parts::folder(folder)?)
            }
        };
        Ok(Self { image_token, ..parts.named(path, served_name, options)? })
    }

    /// The same with the chat template that its server uses. Its prefixes keep their names.
    ///
    /// # Errors
    /// The template does not compile.
    pub fn with_template(self, source: &str, options: &OpenOptions) -> Result<Self, String> {
        let specials = self.template().specials().to_vec();
        self.recompiled(Some(source), specials, options)
    }

    pub(crate) fn recompiled(
        self,
        source: Option<&str>,
        specials: Vec<(String, String)>,
        options: &OpenOptions,
    ) -> Result<Self, String> {
        let template = ChatTemplate::compile(source, specials, options.day_for(source))?;
        let processor =
            Processor::new(self.tokenizer().clone(), template, self.stop_tokens().to_vec());
        Ok(Self { processor: Arc::new(processor), ..self })
    }

    /// The longest context that its files name, in tokens.
    pub fn context(&self) -> Option<u32> {
        self.context
    }

    /// The served name by default: the file's stem or the folder's name.
    pub fn name_of(path: &Path) -> String {
        if let Some(split) = path.file_name().and_then(|name| SplitName::parse(name.to_str()?)) {
            return split.model.to_owned();
        }
        let full = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let name = if full.is_file() { full.file_stem() } else { full.file_name() };
        name.map_or_else(|| "model".to_owned(), |name| name.to_string_lossy().into_owned())
    }

    /// See [`Self::name_of`].
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Flaws of the files that the operator should know of.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Tokenizer, template, stop tokens and grammars.
    pub fn processor(&self) -> &Arc<Processor> {
        &self.processor
    }

    /// The tokenizer.
    pub fn tokenizer(&self) -> &Tokenizer {
        self.processor.tokenizer()
    }

    /// Tokens that end an answer: end of sequence and end of turn; sorted.
    pub fn stop_tokens(&self) -> &[Token] {
        self.processor.stop_tokens()
    }

    /// The chat template.
    pub fn template(&self) -> &ChatTemplate {
        self.processor.template()
    }

    /// The compiler of constraints on its answers.
    pub fn grammars(&self) -> Arc<Grammars> {
        self.processor.grammars()
    }

    /// What must be equal for equal names of prefixes: digests of weights and tokenizer.
    pub fn routing(&self) -> RoutingNamespace {
        self.routing.clone()
    }

    /// What other nodes need to take requests for this model, served under `name` and `aliases`
    /// with answers in `format`; beside it the tokenizer's bytes, which the card names.
    pub fn card(&self, name: &str, aliases: &[String], format: &str) -> (ModelCard, Arc<[u8]>) {
        let file = self.tokenizer_file.clone();
        let tokenizer = file.unwrap_or_else(|| self.tokenizer().to_json().into());
        let template = self.template();
        let card = ModelCard {
            name: name.to_owned(),
            aliases: aliases.to_vec(),
            format: format.to_owned(),
            routing: self.routing(),
            stop_tokens: self.stop_tokens().to_vec(),
            template: template.source().map(str::to_owned),
            specials: template.specials().to_vec(),
            tokenizer: BlobDigest::of(&tokenizer),
        };
        (card, tokenizer)
    }
}

impl Parts {
    pub(crate) fn folder(folder: Folder) -> Result<Self, ModelError> {
        let mut digest = blake3::Hasher::new_derive_key("dynamo-node 2026-11 tokenizer.json");
        digest.update(&folder.tokenizer);
        let eos = Fields::new(&folder.config_path, &folder.config).ids("eos_token_id")?;
        let nested = folder.config.get("text_config").and_then(|it| it.as_object());
        let context = nested.unwrap_or(&folder.config).get("max_position_embeddings");
        let context = context.and_then(|it| it.as_u64()?.try_into().ok());
        let mut warnings = Vec::new();
        if folder.templates.default.is_none() && folder.templates.tool_use.is_none() {
            let warning = "there is no chat template, so only completions are served; for chat, \
                           put a chat_template.jinja into this folder and restart the node";
            warnings.push(warning.to_owned());
        }
        Ok(Self {
            tokenizer: Tokenizer::from_json(&folder.tokenizer_path, &folder.tokenizer)?,
            tokenizer_digest: *digest.finalize().as_bytes(),
            tokenizer_file: Some(folder.tokenizer),
            templates: folder.templates,
            specials: folder.specials,
            eos: [eos, folder.generation_eos].concat(),
            context,
            warnings,
        })
    }

    pub(crate) fn gguf(path: &Path, header: &Header) -> Result<Self, ModelError> {
        let mut warnings = Vec::new();
        let text = |key: &str| header.metadata.get(key).and_then(Value::text).map(str::to_owned);
        let context = text("general.architecture").and_then(|arch| {
            header.metadata.get(&format!("{arch}.context_length"))?.unsigned()?.try_into().ok()
        });
        Ok(Self {
            context,
            tokenizer: tokenizer::from_gguf(path, header, &mut warnings)?,
            tokenizer_digest: tokenizer::digest_gguf(header),
            tokenizer_file: None,
            templates: Sources {
                path: path.to_owned(),
                default: text("tokenizer.chat_template"),
                tool_use: text("tokenizer.chat_template.tool_use"),
            },
            specials: specials(header),
            eos: crate::config::gguf_eos(&Fields::new(path, &header.scalars()))?,
            warnings,
        })
    }

    /// For a server's model, whose name stands in for the digest of its weights.
    pub(crate) fn named(
        self,
        path: &Path,
        served_name: &str,
        options: &OpenOptions,
    ) -> Result<ModelText, ModelError> {
        let weights =
            blake3::derive_key("dynamo-node 2026-12 weights by name", served_name.as_bytes());
        self.finish(path, weights, options)
    }

    /// `weights` is the digest of the model's weights.
    pub(crate) fn finish(
        mut self,
        path: &Path,
        weights: [u8; 32],
        options: &OpenOptions,
    ) -> Result<ModelText, ModelError> {
        let template = self.templates.compile(&self.specials, options, &mut self.warnings)?;
        let stop_tokens = self.stop_tokens();
        let mut digest = blake3::Hasher::new_derive_key("dynamo-node 2026-11 tokenizer, template");
        digest.update(&self.tokenizer_digest);
        // Only the default template counts, as in release 7366b15: its KV blocks stay valid.
        digest.update(self.templates.default.as_deref().unwrap_or_default().as_bytes());
        let tokenizer = *digest.finalize().as_bytes();
        Ok(ModelText {
            name: ModelText::name_of(path),
            processor: Arc::new(Processor::new(self.tokenizer, template, stop_tokens)),
            tokenizer_file: self.tokenizer_file.map(Arc::from),
            routing: RoutingNamespace {
                weights,
                tokenizer,
                lora: None,
                hash_version: HASH_VERSION,
            },
            context: self.context,
            image_token: None,
            warnings: self.warnings,
        })
    }

    pub(crate) fn stop_tokens(&self) -> Vec<Token> {
        let mut ends: Vec<Token> = self.eos.iter().copied().map(Token).collect();
        let eos_text = self.specials.iter().find(|(name, _)| name == "eos_token");
        ends.extend(eos_text.and_then(|(_, text)| self.tokenizer.token(text)));
        self.tokenizer.ends(ends)
    }
}

/// The GGUF file that a path means; `None` for a folder with `config.json`.
pub(crate) fn gguf_at(path: &Path) -> Result<Option<PathBuf>, ModelError> {
    let meta = fs::metadata(path).map_err(|e| match e.kind() {
        std::io::ErrorKind::NotFound => ModelError::Missing { path: path.to_owned() },
        _ => ModelError::read(path, e),
    })?;
    if meta.is_file() { Ok(Some(path.to_owned())) } else { lone_gguf(path) }
}

/// The GGUF file of a folder that has no `config.json`, or an error that says what is missing.
fn lone_gguf(folder: &Path) -> Result<Option<PathBuf>, ModelError> {
    if folder.join("config.json").exists() {
        return Ok(None);
    }
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).map_err(|e| ModelError::read(folder, e))? {
        let path = entry.map_err(|e| ModelError::read(folder, e))?.path();
        if path.extension().is_some_and(|ext| ext.eq_ignore_ascii_case("gguf"))
            && !is_apple_double(&path)
        {
            found.push(path);
        }
    }
    // The parts of a split model count once.
    found.sort();
    found.dedup_by_key(|path| {
        let first = path.to_str().and_then(|path| SplitName::parse(path)?.parts().next());
        first.map_or_else(|| path.clone(), PathBuf::from)
    });
    match found.as_slice() {
        [one] => Ok(Some(one.clone())),
        [] => Err(not_a_model(folder, "config.json or one .gguf file, found neither")),
        several => {
            let found = several.len();
            let looked_for = format!("one .gguf file, found {found}; name the file itself");
            Err(not_a_model(folder, looked_for))
        }
    }
}

/// Template variables for special tokens, as transformers names them.
fn specials(header: &Header) -> Vec<(String, String)> {
    let tokens = header.metadata.get("tokenizer.ggml.tokens").and_then(Value::array);
    let names = [
        ("bos_token", "bos"),
        ("eos_token", "eos"),
        ("unk_token", "unknown"),
        ("pad_token", "padding"),
    ];
    let text = |(variable, key): (&str, &str)| {
        let id = header.metadata.get(&format!("tokenizer.ggml.{key}_token_id"))?.unsigned()?;
        let text = tokens?.get(usize::try_from(id).ok()?)?.text()?;
        Some((variable.to_owned(), text.to_owned()))
    };
    names.into_iter().filter_map(text).collect()
}
