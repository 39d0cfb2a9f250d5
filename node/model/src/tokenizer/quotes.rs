//! Control tokens that a message only quotes. They must stay text, or a file that an agent reads could
//! forge a turn.
//!
//! A mark inside the spelling hides it while control tokens are picked out of a rendered prompt, and
//! is removed before the rest is tokenised.

use super::Tokenizer;
use aho_corasick::{AhoCorasick, BuildError};
use protocol::hash::Token;
use serde_json::Value;
use tokenizers::{Encoding, Model, OffsetType, PreTokenizer};

/// A noncharacter, which Unicode reserves for a program's internal use.
const MARK: char = '\u{fdd0}';

pub(super) struct Quotes {
    spellings: AhoCorasick,
    /// Equal for tokenizers with equal control tokens.
    digest: blake3::Hash,
}

impl Quotes {
    pub(super) fn new(upstream: &tokenizers::Tokenizer) -> Result<Self, BuildError> {
        let added = upstream.get_added_tokens_decoder().into_values();
        let added = added.filter(|it| it.special && it.content.chars().count() > 1);
        let mut spellings: Vec<String> = added.map(|it| it.content).collect();
        spellings.sort();
        let digest = blake3::hash(spellings.join("\0").as_bytes());
        Ok(Self { spellings: AhoCorasick::new(spellings)?, digest })
    }
}

pub(super) fn encode(
    upstream: &tokenizers::Tokenizer,
    text: &str,
    add_special: bool,
) -> tokenizers::Result<Encoding> {
    if text.is_ascii() || !text.contains(MARK) {
        return upstream.encode_fast(text, add_special);
    }
    let mut parts =
        upstream.get_added_vocabulary().extract_and_normalize(upstream.get_normalizer(), text);
    parts.normalize(|part| {
        part.filter(|letter| letter != MARK);
        Ok(())
    })?;
    if let Some(splitter) = upstream.get_pre_tokenizer() {
        splitter.pre_tokenize(&mut parts)?;
    }
    parts.tokenize(|part| upstream.get_model().tokenize(part.get()))?;
    upstream.post_process(parts.into_encoding(None, 0, OffsetType::None)?, None, add_special)
}

impl Tokenizer {
    /// The text as [`Self::encode`] reads it without any control token; `None` if it spells none.
    pub fn quote(&self, text: &str) -> Option<String> {
        let found = self.inner.quotes.spellings.find_overlapping_iter(text);
        let mut places: Vec<usize> =
            found.map(|it| text.ceil_char_boundary(it.start() + 1)).collect();
        places.sort_unstable();
        places.dedup();
        let (mut quoted, mut from) = (String::new(), 0);
        for place in places {
            quoted.push_str(text.get(from..place)?);
            quoted.push(MARK);
            from = place;
        }
        (from > 0).then(|| quoted + text.get(from..).unwrap_or_default())
    }

    /// The same for all strings and keys of a value.
    pub fn quote_json(&self, value: &Value) -> Option<Value> {
        let copy = |value: &Value| self.quote_json(value).unwrap_or_else(|| value.clone());
        self.is_quoted_in(value).then(|| match value {
            Value::String(text) => self.quote(text).into(),
            Value::Array(list) => list.iter().map(copy).collect(),
            Value::Object(map) => map
                .iter()
                .map(|(key, it)| (self.quote(key).unwrap_or(key.clone()), copy(it)))
                .collect(),
            other => other.clone(),
        })
    }

    fn is_quoted_in(&self, value: &Value) -> bool {
        let spells = |text: &str| self.inner.quotes.spellings.is_match(text);
        match value {
            Value::String(text) => spells(text),
            Value::Array(list) => list.iter().any(|it| self.is_quoted_in(it)),
            Value::Object(map) => map.iter().any(|(key, it)| spells(key) || self.is_quoted_in(it)),
            _ => false,
        }
    }

    pub(crate) fn quotes_digest(&self) -> blake3::Hash {
        self.inner.quotes.digest
    }

    /// As [`Self::source`], for a server that tokenises the text again: quoted control tokens keep their mark.
    pub fn source_quoted(&self, tokens: &[Token]) -> String {
        let runs = || tokens.chunk_by(|a, b| self.is_special(*a) == self.is_special(*b));
        let quoted = |run: &[Token]| {
            run.first()
                .filter(|it| !self.is_special(**it))
                .and_then(|_| self.quote(&self.source(run)))
        };
        // Some decoders trim the start of each run, so the text is decoded whole where possible.
        if runs().all(|run| quoted(run).is_none()) {
            return self.source(tokens);
        }
        runs().map(|run| quoted(run).unwrap_or_else(|| self.source(run))).collect()
    }
}
