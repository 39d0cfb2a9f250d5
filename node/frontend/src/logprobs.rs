//! Log probabilities of the tokens in an answer's text.
//!
//! The parsers hold text back and drop markup, reasoning and calls from it. So each token waits
//! here with its position until a piece of text covers it.

use crate::stream::Piece;
use model::Tokenizer;
use protocol::controls::Logprobs;
use protocol::hash::Token;
use serde_json::{Map, Value, json};
use std::collections::VecDeque;
use std::ops::Range;

/// JSON has no infinity; OpenAI's API reports this for impossible tokens.
const FLOOR: f32 = -9999.0;

#[derive(Clone, Debug, PartialEq)]
struct Candidate {
    bytes: Vec<u8>,
    logprob: f32,
}

impl Candidate {
    fn new(tokenizer: &Tokenizer, token: Token, logprob: f32) -> Self {
        let bytes = match tokenizer.is_special(token) {
            true => tokenizer.spelling(token).map(String::into_bytes),
            false => tokenizer.bytes(token),
        };
        let bytes = bytes.unwrap_or_else(|| tokenizer.decode(&[token]).into_bytes());
        Self { bytes, logprob: logprob.max(FLOOR) }
    }

    /// Parts of a character are escaped, so that different tokens have different texts.
    fn text(&self) -> String {
        let escaped = |_| format!("bytes:{}", self.bytes.escape_ascii());
        std::str::from_utf8(&self.bytes).map_or_else(escaped, str::to_owned)
    }

    fn to_json(&self) -> Value {
        json!({ "token": self.text(), "logprob": self.logprob, "bytes": self.bytes })
    }
}

/// A generated token and its likeliest alternatives.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Scored {
    chosen: Candidate,
    top: Vec<Candidate>,
    /// Characters generated before it.
    offset: usize,
}

/// The scored tokens of a whole answer; `None` if the engine reported none.
pub(crate) fn of(pieces: &[Piece]) -> Option<Vec<Scored>> {
    let mut all: Option<Vec<Scored>> = None;
    for piece in pieces {
        if let Piece::Logprobs(tokens) = piece {
            all.get_or_insert_default().extend_from_slice(tokens);
        }
    }
    all
}

/// The form of Responses.
pub(crate) fn list(tokens: &[Scored]) -> Value {
    let entry = |token: &Scored| {
        let mut entry = token.chosen.to_json();
        entry["top_logprobs"] = token.top.iter().map(Candidate::to_json).collect();
        entry
    };
    tokens.iter().map(entry).collect()
}

/// The form of Chat Completions.
pub(crate) fn chat(tokens: &[Scored]) -> Value {
    Value::from_iter([("content", list(tokens)), ("refusal", Value::Null)])
}

/// The form of Completions, where the alternatives include the chosen token.
pub(crate) fn completions(tokens: &[Scored]) -> Value {
    let column = |cell: fn(&Scored) -> Value| tokens.iter().map(cell).collect::<Value>();
    let top = |token: &Scored| {
        let all = token.top.iter().chain([&token.chosen]);
        all.map(|one| (one.text(), one.logprob.into())).collect::<Map<_, _>>().into()
    };
    json!({
        "tokens": column(|token| token.chosen.text().into()),
        "token_logprobs": column(|token| token.chosen.logprob.into()),
        "top_logprobs": column(top),
        "text_offset": column(|token| token.offset.into()),
    })
}

/// Matches the engine's log probabilities with the pieces of text.
#[derive(Default)]
pub(crate) struct Aligner {
    /// For the tokens that come next.
    announced: VecDeque<Logprobs>,
    /// Tokens that no piece has covered, with their byte ranges in the generated text.
    waiting: VecDeque<(Range<usize>, Scored)>,
    bytes: usize,
    chars: usize,
    /// What the markup parser has been given.
    parsed: String,
    /// Bytes of that which pieces have covered.
    covered: usize,
}

impl Aligner {
    pub(crate) fn announce(&mut self, batch: Vec<Logprobs>) {
        self.announced = batch.into();
    }

    /// Takes a token and the text that it completes.
    pub(crate) fn token(&mut self, tokenizer: &Tokenizer, token: Token, text: &str) {
        let hidden = text.is_empty() && tokenizer.is_special(token);
        if let Some(Logprobs { chosen, top }) = self.announced.pop_front().filter(|_| !hidden) {
            let candidate = |(token, logprob)| Candidate::new(tokenizer, token, logprob);
            let top = top.into_iter().map(candidate).collect();
            let scored = Scored { chosen: candidate((token, chosen)), top, offset: self.chars };
            // A token that completes no character belongs to the next one.
            self.waiting.push_back((self.bytes..self.bytes + text.len().max(1), scored));
        }
        self.bytes += text.len();
        self.chars += text.chars().count();
    }

    /// Passes on the pieces that parsing `input` gave, with log probabilities before each text.
    pub(crate) fn align(&mut self, input: &str, pieces: Vec<Piece>, out: &mut Vec<Piece>) {
        let before = self.parsed.len();
        self.parsed.push_str(input);
        for piece in pieces {
            match &piece {
                Piece::Text(text) => out.push(Piece::Logprobs(self.cover(text))),
                Piece::Reasoning(text) => drop(self.cover(text)),
                _ => self.covered = self.covered.max(before),
            }
            out.push(piece);
        }
    }

    /// Takes the tokens of `text`, and drops those of the markup before it.
    fn cover(&mut self, text: &str) -> Vec<Scored> {
        let rest = self.parsed.get(self.covered..).unwrap_or_default();
        let locate = |text: &str| {
            let at = if rest.starts_with(text) { 0 } else { rest.rfind(text)? };
            Some((at, text.len()))
        };
        // The parser can join text across markup, so it is not always found.
        let found = locate(text).or_else(|| locate(text.trim_start()));
        let (at, length) = found.unwrap_or((0, rest.len()));
        let start = self.covered + at;
        self.covered = start + length;
        let count = self.waiting.partition_point(|(range, _)| range.start < self.covered);
        let within = self.waiting.drain(..count).filter(|(range, _)| range.end > start);
        within.map(|(_, token)| token).collect()
    }
}
