//! A tokenizer from a GGUF file's metadata.

use super::splitter::Splitter;
use super::{Tokenizer, ends};
use crate::ModelError;
use crate::gguf::{Header, Value};
use std::path::Path;
use tokenizers::decoders::{self, byte_fallback::ByteFallback, fuse::Fuse, strip::Strip};
use tokenizers::models::bpe::{BPE, Vocab};
use tokenizers::normalizers::{self, NFC, Prepend, Replace};
use tokenizers::pre_tokenizers::byte_level::ByteLevel;
use tokenizers::processors::template::TemplateProcessing;
use tokenizers::{AddedToken, DecoderWrapper, NormalizerWrapper, PostProcessorWrapper};

/// llama.cpp's token types that are matched in the text before anything else.
const UNKNOWN: u64 = 2;
const CONTROL: u64 = 3;
const USER_DEFINED: u64 = 4;

/// Builds the tokenizer that the metadata describes; `path` is for messages.
pub(crate) fn from_gguf(
    path: &Path,
    header: &Header,
    warnings: &mut Vec<String>,
) -> Result<Tokenizer, ModelError> {
    let meta = Meta { path, header };
    let kind = meta.text("model")?.unwrap_or("");
    if !["gpt2", "llama"].contains(&kind) {
        let field = "tokenizer.ggml.model";
        let supported =
            "gpt2 (byte-level BPE), llama (SentencePiece); use this model's safetensors instead";
        return Err(ModelError::unsupported(path, field, kind, supported));
    }
    let tokens = meta.texts("tokens")?;
    let mut vocab = Vocab::default();
    for (id, token) in tokens.iter().enumerate() {
        let id = u32::try_from(id).map_err(|e| ModelError::tokenizer(path, e))?;
        if vocab.insert((*token).to_owned(), id).is_some() {
            return Err(ModelError::damaged(path, format!("the token {token:?} occurs twice")));
        }
    }
    let (mut library, add_bos) = match kind {
        "gpt2" => byte_level(&meta, vocab, warnings)?,
        _ => (sentencepiece(&meta, &tokens, vocab)?, true),
    };
    if let Some(processor) = meta.begin_and_end(&tokens, add_bos)? {
        library.with_post_processor(Some(processor));
    }
    library.add_tokens(meta.added(&tokens)?).map_err(|e| ModelError::tokenizer(path, e))?;
    Tokenizer::shared(digest_gguf(header), || Tokenizer::from_library(path, library))
}

/// Byte-level BPE, and whether its texts begin with a BOS token unless the file says otherwise.
fn byte_level(
    meta: &Meta<'_>,
    vocab: Vocab,
    warnings: &mut Vec<String>,
) -> Result<(tokenizers::Tokenizer, bool), ModelError> {
    let path = meta.path;
    let merge = |merge: &&str| {
        let halves = merge.split_once(' ').map(|(a, b)| (a.to_owned(), b.to_owned()));
        halves.ok_or_else(|| ModelError::damaged(path, format!("the merge {merge:?} has no space")))
    };
    let merges = meta.texts("merges")?.iter().map(merge).collect::<Result<Vec<_>, _>>()?;
    let pre = meta.text("pre")?.filter(|pre| !pre.is_empty()).unwrap_or_else(|| {
        let warning = "tokenizer.ggml.pre is missing, so text is split by a generic rule and \
                       answers may be worse; download a newer conversion of the model";
        warnings.push(warning.to_owned());
        "default"
    });
    let splitter = Splitter::named(pre).ok_or_else(|| {
        let known = Splitter::families().join(", ");
        let supported = format!("{known} and their aliases; use this model's safetensors instead");
        ModelError::unsupported(path, "tokenizer.ggml.pre", pre, supported)
    })?;
    let bpe = BPE::builder()
        .vocab_and_merges(vocab, merges)
        .ignore_merges(splitter.ignore_merges)
        .build()
        .map_err(|e| ModelError::tokenizer(path, e))?;
    let mut library = tokenizers::Tokenizer::new(bpe);
    let lib = |e: tokenizers::Error| ModelError::tokenizer(path, e);
    if splitter.nfc {
        library.with_normalizer(Some(NormalizerWrapper::from(NFC))).map_err(lib)?;
    }
    library.with_pre_tokenizer(Some(splitter.build().map_err(lib)?));
    library.with_decoder(Some(ByteLevel::new(false, false, false)));
    Ok((library, splitter.add_bos))
}

/// SentencePiece's BPE, as Llama 2 and Mistral have it: the neighbours that make the token with the
/// highest score are joined first, and characters without a token are spelt in bytes. As in
/// llama.cpp, a space is put before each stretch of text between control tokens.
fn sentencepiece(
    meta: &Meta<'_>,
    tokens: &[&str],
    vocab: Vocab,
) -> Result<tokenizers::Tokenizer, ModelError> {
    const SPACE: &str = "\u{2581}";
    /// SentencePiece's own bound on a token is 512 characters.
    const LONGEST: usize = 2048;
    let lib = |e: tokenizers::Error| ModelError::tokenizer(meta.path, e);
    let scores = meta.get("scores").and_then(Value::array).filter(|all| all.len() == tokens.len());
    let scores = scores.ok_or_else(|| meta.wrong("scores", "a list with one number per token"))?;
    let score = |value: &Value| if let Value::Float(score) = value { *score } else { 0.0 };
    let mut ranked: Vec<_> = tokens.iter().zip(scores.iter().map(score)).collect();
    ranked.sort_by(|a, b| b.1.total_cmp(&a.1));
    let mut merges = Vec::new();
    for (token, _) in ranked.into_iter().filter(|(token, _)| token.len() <= LONGEST) {
        let halves = token.char_indices().skip(1).map(|(at, _)| token.split_at(at));
        let known = halves.filter(|(a, b)| vocab.contains_key(*a) && vocab.contains_key(*b));
        merges.extend(known.map(|(a, b)| (a.to_owned(), b.to_owned())));
    }
    let mut bpe = BPE::builder().vocab_and_merges(vocab, merges).byte_fallback(true);
    if let Some((unknown, _)) = meta.token("unknown_token_id", tokens)? {
        bpe = bpe.unk_token(unknown.to_owned());
    }
    let mut library = tokenizers::Tokenizer::new(bpe.build().map_err(lib)?);
    let mut normalizers = vec![Replace::new(" ", SPACE).map_err(lib)?.into()];
    let mut decoders = vec![
        DecoderWrapper::Replace(Replace::new(SPACE, " ").map_err(lib)?),
        ByteFallback::new().into(),
        Fuse::new().into(),
    ];
    if meta.flag("add_space_prefix", true)? {
        normalizers.push(Prepend::new(SPACE.into()).into());
        decoders.push(Strip::new(' ', 1, 0).into());
    }
    library.with_normalizer(Some(normalizers::Sequence::new(normalizers))).map_err(lib)?;
    library.with_decoder(Some(decoders::sequence::Sequence::new(decoders)));
    Ok(library)
}

/// Digest of everything in the metadata that shapes tokens, chat template included.
pub(crate) fn digest_gguf(header: &Header) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_derive_key("dynamo-node 2026-11 gguf tokenizer");
    for (key, value) in header.metadata.range("tokenizer.".to_owned()..) {
        if key.starts_with("tokenizer.") {
            feed(&mut hasher, &Value::Text(key.clone()));
            feed(&mut hasher, value);
        }
    }
    *hasher.finalize().as_bytes()
}

fn feed(hasher: &mut blake3::Hasher, value: &Value) {
    let (tag, word) = match value {
        Value::Unsigned(n) => (0u8, *n),
        Value::Signed(n) => (1, n.cast_unsigned()),
        Value::Float(n) => (2, n.to_bits()),
        Value::Bool(flag) => (3, u64::from(*flag)),
        Value::Text(text) => (4, text.len() as u64),
        Value::Array(list) => (5, list.len() as u64),
    };
    hasher.update(&[tag]);
    hasher.update(&word.to_le_bytes());
    match value {
        Value::Text(text) => {
            hasher.update(text.as_bytes());
        }
        Value::Array(list) => list.iter().for_each(|value| feed(hasher, value)),
        _ => {}
    }
}

/// The `tokenizer.ggml.*` fields.
struct Meta<'a> {
    path: &'a Path,
    header: &'a Header,
}

impl<'a> Meta<'a> {
    fn get(&self, name: &str) -> Option<&'a Value> {
        self.header.metadata.get(&format!("tokenizer.ggml.{name}"))
    }

    fn wrong(&self, name: &str, expected: &str) -> ModelError {
        ModelError::field(self.path, format!("tokenizer.ggml.{name}"), format!("is not {expected}"))
    }

    fn text(&self, name: &str) -> Result<Option<&'a str>, ModelError> {
        let text = |value: &'a Value| value.text().ok_or_else(|| self.wrong(name, "a string"));
        self.get(name).map(text).transpose()
    }

    fn flag(&self, name: &str, default: bool) -> Result<bool, ModelError> {
        match self.get(name) {
            None => Ok(default),
            Some(Value::Bool(flag)) => Ok(*flag),
            Some(_) => Err(self.wrong(name, "true or false")),
        }
    }

    fn texts(&self, name: &str) -> Result<Vec<&'a str>, ModelError> {
        let list = self.get(name).and_then(Value::array);
        let list = list.ok_or_else(|| self.wrong(name, "a list of strings"))?;
        let texts = list.iter().map(Value::text).collect::<Option<Vec<_>>>();
        texts.ok_or_else(|| self.wrong(name, "a list of strings"))
    }

    /// A special token by the field that holds its id.
    fn token<'t>(
        &self,
        name: &str,
        tokens: &[&'t str],
    ) -> Result<Option<(&'t str, u32)>, ModelError> {
        let Some(value) = self.get(name) else {
            return Ok(None);
        };
        let id = value.unsigned().and_then(|id| u32::try_from(id).ok());
        let token = id.and_then(|id| Some((*tokens.get(id as usize)?, id)));
        token.map(Some).ok_or_else(|| self.wrong(name, "the id of a token"))
    }

    /// What is put around a text when special tokens are asked for.
    fn begin_and_end(
        &self,
        tokens: &[&str],
        add_bos: bool,
    ) -> Result<Option<PostProcessorWrapper>, ModelError> {
        let mut pattern = Vec::new();
        let mut used = Vec::new();
        if self.flag("add_bos_token", add_bos)?
            && let Some((text, id)) = self.token("bos_token_id", tokens)?
        {
            pattern.push(text.to_owned());
            used.push((text.to_owned(), id));
        }
        pattern.push("$A".to_owned());
        if self.flag("add_eos_token", false)?
            && let Some((text, id)) = self.token("eos_token_id", tokens)?
        {
            pattern.push(text.to_owned());
            used.push((text.to_owned(), id));
        }
        if used.is_empty() {
            return Ok(None);
        }
        let mut builder = TemplateProcessing::builder();
        let template =
            builder.try_single(pattern).map_err(|e| ModelError::tokenizer(self.path, e))?;
        let template = template.special_tokens(used).build();
        template.map(|t| Some(t.into())).map_err(|e| ModelError::tokenizer(self.path, e))
    }

    /// Tokens that are matched in the text as they are; control tokens are special.
    fn added(&self, tokens: &[&str]) -> Result<Vec<AddedToken>, ModelError> {
        let Some(types) = self.get("token_type") else {
            return Ok(Vec::new());
        };
        let types = types.array().filter(|types| types.len() == tokens.len());
        let types =
            types.ok_or_else(|| self.wrong("token_type", "a list with one entry per token"))?;
        let typed = tokens.iter().zip(types);
        let added = typed.filter_map(|(token, kind)| match kind.unsigned() {
            _ if ends::is_never_text(token) => {
                Some(AddedToken::from(*token, true).normalized(false))
            }
            Some(kind @ (UNKNOWN | CONTROL | USER_DEFINED)) if !token.is_empty() => {
                Some(AddedToken::from(*token, kind != USER_DEFINED).normalized(false))
            }
            _ => None,
        });
        Ok(added.collect())
    }
}
