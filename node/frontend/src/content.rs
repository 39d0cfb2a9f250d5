//! Message content as all dialects send it: one string, or a list of typed blocks.
//!
//! One flat block type serves all dialects, so that an error can name the exact field; which
//! block types may stand where is decided by each dialect.

use crate::error::ApiError;
use crate::json::Lenient;
use crate::limits::BLOCKS_MAX;
use crate::nvext::outcome::{Outcome, Verdict};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use protocol::time::Span;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use std::fmt;

/// A string, or blocks. `"text"` and `[{"type": "text", "text": "text"}]` mean the same.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Content {
    Text(String),
    Blocks(Vec<Block>),
}

/// One typed block; only the fields that mean something to us.
#[derive(Clone, Debug, PartialEq, Default, serde::Deserialize)]
#[serde(default)]
pub(crate) struct Block {
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) text: Option<String>,
    pub(crate) refusal: Option<String>,
    pub(crate) thinking: Option<String>,
    pub(crate) id: Option<String>,
    pub(crate) tool_use_id: Option<String>,
    pub(crate) name: Option<String>,
    pub(crate) input: Option<Value>,
    pub(crate) content: Option<Content>,
    /// An object in a document, a string in a search result.
    source: Option<Box<Value>>,
    /// In Chat Completions, `file` holds the two fields below.
    file: Option<Box<Value>>,
    /// A URL, or in Chat Completions an object with one.
    image_url: Option<Box<Value>>,
    filename: Lenient<String>,
    file_data: Lenient<String>,
    title: Lenient<String>,
    context: Lenient<String>,
    pub(crate) tool: Option<Box<Value>>,
    pub(crate) tool_name: Lenient<String>,
    pub(crate) tool_references: Lenient<Content>,
    pub(crate) tool_changes: Lenient<Content>,
    pub(crate) cache_control: Option<CacheControl>,
}

/// A wish to keep the prompt up to here; never rendered.
#[derive(Clone, Debug, PartialEq, Default, serde::Deserialize)]
#[serde(default)]
pub(crate) struct CacheControl {
    pub(crate) ttl: Option<Value>,
}

impl CacheControl {
    /// The time to live: `"5m"` (the default), `"1h"`, or 1 to 3600 seconds.
    /// What cannot be read counts as the default: a hint is no reason to refuse a request.
    pub(crate) fn ttl(&self) -> (Span, Verdict) {
        const USUAL: u64 = 300;
        const MOST: u64 = 3600;
        let seconds = match &self.ttl {
            None | Some(Value::Null) => return (Span::secs(USUAL), Verdict::Accepted),
            Some(Value::String(text)) => match text.strip_suffix(['s', 'm', 'h']) {
                Some(number) => number.parse::<u64>().ok().map(|n| {
                    n.saturating_mul(match text.as_bytes().last() {
                        Some(b'h') => 3600,
                        Some(b'm') => 60,
                        _ => 1,
                    })
                }),
                None => text.parse::<u64>().ok(),
            },
            Some(value) => value.as_u64(),
        };
        match seconds {
            Some(seconds @ 1..=MOST) => (Span::secs(seconds), Verdict::Accepted),
            Some(seconds) => {
                let kept = seconds.clamp(1, MOST);
                let why = format!("the ttl of {seconds} s is out of range; using {kept} s");
                (Span::secs(kept), Verdict::Clipped(why))
            }
            None => {
                let why =
                    "invalid ttl: expected \"5m\", \"1h\" or a number of seconds; using 300 s";
                (Span::secs(USUAL), Verdict::Clipped(why.into()))
            }
        }
    }
}

impl<'de> Deserialize<'de> for Content {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Either;
        impl<'de> Visitor<'de> for Either {
            type Value = Content;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or a list of content blocks")
            }

            fn visit_str<E>(self, text: &str) -> Result<Content, E> {
                Ok(Content::Text(text.to_owned()))
            }

            fn visit_string<E>(self, text: String) -> Result<Content, E> {
                Ok(Content::Text(text))
            }

            /// The result of a server tool is one block, not a list.
            fn visit_map<A: MapAccess<'de>>(self, block: A) -> Result<Content, A::Error> {
                Ok(Content::Blocks(vec![Block::deserialize(MapAccessDeserializer::new(block))?]))
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Content, A::Error> {
                let mut blocks = Vec::new();
                while let Some(block) = list.next_element()? {
                    if blocks.len() == BLOCKS_MAX {
                        let why = format!("at most {BLOCKS_MAX} content blocks are allowed");
                        return Err(serde::de::Error::custom(why));
                    }
                    blocks.push(block);
                }
                Ok(Content::Blocks(blocks))
            }
        }
        deserializer.deserialize_any(Either)
    }
}

/// Blocks without text for the prompt: tool changes, and records of the provider's servers.
const SILENT: [&str; 10] = [
    "thinking",
    "reasoning",
    "tool_reference",
    "tool_addition",
    "tool_removal",
    "redacted_thinking",
    "server_tool_use",
    "mcp_tool_use",
    "mcp_tool_listing",
    "fallback",
];

pub(crate) const TEXT_ONLY: &str = "this model reads text only";

/// What replaces the block of this kind at `at`.
pub(crate) fn note(kind: &str, why: &str, at: &str, ignored: &mut Vec<Outcome>) -> String {
    ignored.push(Outcome::rejected(at, format!("{why}, so a note replaces the {kind:.64}")));
    format!("[{kind:.64}: {why}]")
}

/// The last pin of some blocks.
pub(crate) fn last_pin(blocks: &[Block]) -> Option<CacheControl> {
    blocks.iter().rev().find_map(|block| block.cache_control.clone())
}

impl Content {
    /// The blocks; a string has none.
    pub(crate) fn blocks(&self) -> &[Block] {
        match self {
            Self::Blocks(blocks) => blocks,
            Self::Text(_) => &[],
        }
    }

    /// The blocks; a string is one text block.
    pub(crate) fn into_blocks(self) -> Vec<Block> {
        match self {
            Self::Blocks(blocks) => blocks,
            Self::Text(text) => {
                vec![Block { kind: "text".into(), text: Some(text), ..Block::default() }]
            }
        }
    }

    /// All text, blocks joined. `at` is the path of the content.
    pub(crate) fn into_text(
        self,
        at: &str,
        ignored: &mut Vec<Outcome>,
    ) -> Result<String, ApiError> {
        let mut texts = Vec::new();
        for (i, block) in self.into_blocks().into_iter().enumerate() {
            texts.push(block.into_text(&format!("{at}[{i}]"), ignored)?);
        }
        Ok(texts.concat())
    }
}

impl Block {
    /// The text of a block. A note replaces one that the model cannot read: it stays in the history, so
    /// refusing it would end the session.
    pub(crate) fn into_text(
        mut self,
        at: &str,
        ignored: &mut Vec<Outcome>,
    ) -> Result<String, ApiError> {
        let text = self.take_text(at, ignored)?;
        Ok(text.unwrap_or_else(|| note(&self.kind, TEXT_ONLY, at, ignored)))
    }

    /// An image, as it stands in a message until the model is known.
    fn take_image(&mut self, at: &str) -> String {
        let (url, source) =
            (*self.image_url.take().unwrap_or_default(), *self.source.take().unwrap_or_default());
        let url = [&url, &url["url"], &source["url"]].into_iter().find_map(Value::as_str);
        match source["data"].as_str() {
            Some(data) => crate::images::mark(&self.kind, at, &["data:;base64,", data]),
            None => crate::images::mark(&self.kind, at, url.as_slice()),
        }
    }

    /// `None` if the model cannot read the block.
    fn take_text(
        &mut self,
        at: &str,
        ignored: &mut Vec<Outcome>,
    ) -> Result<Option<String>, ApiError> {
        let missing = |field: &str| ApiError::field(&format!("{at}.{field}"), "missing field");
        Ok(Some(match self.kind.as_str() {
            "" => return Err(missing("type")),
            "text" | "input_text" | "output_text" => {
                self.text.take().ok_or_else(|| missing("text"))?
            }
            "refusal" => self.refusal.take().ok_or_else(|| missing("refusal"))?,
            "document" | "search_result" => return self.take_document(at, ignored),
            "image" | "image_url" | "input_image" => self.take_image(at),
            "file" | "input_file" => return Ok(self.take_text_file()),
            "compaction" => {
                self.take_document(at, ignored)?.map(|text| text + "\n\n").unwrap_or_default()
            }
            kind if SILENT.contains(&kind) || kind.ends_with("_tool_result") => String::new(),
            _ => return Ok(None),
        }))
    }

    /// The content of a file that is sent as a `data:text/…` URL, under its name.
    fn take_text_file(&mut self) -> Option<String> {
        let file = *self.file.take().unwrap_or_default();
        let url = self.file_data.0.as_deref().or(file["file_data"].as_str())?;
        let (_, data) = url.strip_prefix("data:text/")?.split_once(";base64,")?;
        let text = String::from_utf8(STANDARD.decode(data).ok()?).ok()?;
        let name = self.filename.0.as_deref().or(file["filename"].as_str()).unwrap_or("file");
        Some(format!("{name}\n{text}\n\n"))
    }

    /// The text of a document, under its title, source and context if it has any.
    fn take_document(
        &mut self,
        at: &str,
        ignored: &mut Vec<Outcome>,
    ) -> Result<Option<String>, ApiError> {
        let source = *self.source.take().unwrap_or_default();
        let text = match (source["type"].as_str(), source["data"].as_str(), self.content.take()) {
            (Some("text"), Some(data), _) => data.to_owned(),
            (_, _, Some(content)) => content.into_text(&format!("{at}.content"), ignored)?,
            (Some("content"), ..) => match &source["content"] {
                Value::Array(parts) => parts
                    .iter()
                    .filter_map(|part| part["text"].as_str())
                    .collect::<Vec<_>>()
                    .join("\n"),
                text => text.as_str().unwrap_or_default().to_owned(),
            },
            _ => return Ok(None),
        };
        let heading = [self.title.0.as_deref(), source.as_str(), self.context.0.as_deref()];
        let heading: String = heading.iter().flatten().flat_map(|line| [line, "\n"]).collect();
        Ok(Some(if heading.is_empty() { text } else { format!("{heading}{text}\n\n") }))
    }
}
