//! The token stream of a request to the neutral pieces of its answer.
//!
//! tokens → text (whole characters) → stop strings → reasoning and calls. Everything is counted
//! token by token, so that the result does not depend on how the tokens were batched.

use crate::format::Format;
use crate::logprobs::{Aligner, Scored};
use crate::markup::{Markup, Opening};
use crate::stop::{Patterns, Scanned, StopScanner};
use crate::tools::Tools;
use model::{DecodeStream, Tokenizer};
use protocol::hash::Token;
use protocol::prompt::{FinishReason, PromptSources, Refusal, Started, StreamItem};
use protocol::time::Span;

/// A piece of an answer; all dialects and both forms (stream and unary) are made of these.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Piece {
    /// The tokens of the next `Text`.
    Logprobs(Vec<Scored>),
    Text(String),
    Reasoning(String),
    /// A call begins; its arguments follow before any other piece.
    CallStart {
        index: u32,
        name: String,
    },
    /// More of its arguments: together the JSON text of an object.
    CallArguments {
        index: u32,
        fragment: String,
    },
}

/// How an answer ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ending {
    pub(crate) reason: Reason,
    pub(crate) usage: Usage,
    /// Ids of the generated tokens, the stop token left out.
    pub(crate) tokens: Vec<Token>,
    /// Since the request arrived; set by whoever has a clock.
    pub(crate) took: Span,
}

/// Why an answer ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// The model ended its turn.
    Stop,
    /// A stop string came.
    StopString(String),
    /// The model waits for the results of its calls.
    ToolCalls,
    /// As many tokens as were asked for.
    Length,
    /// The context is full.
    ContextFull,
}

impl Reason {
    /// Whether the model had more to say.
    pub(crate) fn is_limit(&self) -> bool {
        matches!(self, Self::Length | Self::ContextFull)
    }
}

/// Tokens of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) struct Usage {
    /// Length of the prompt.
    pub(crate) prompt: u32,
    /// Where it came from.
    pub(crate) sources: PromptSources,
    /// Generated tokens.
    pub(crate) output: u32,
    /// Generated tokens of reasoning.
    pub(crate) reasoning: u32,
}

impl Usage {
    /// Cached prompt tokens; never more than the prompt has.
    pub(crate) fn cached(&self) -> u32 {
        self.sources.cached().min(self.prompt)
    }
}

/// What shapes the answer of one request.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    pub(crate) prompt_tokens: u32,
    /// So many tokens of the stream count as one. Above 1, counts are estimates until the server tells them.
    pub(crate) scale: u32,
    /// How the model writes reasoning and calls.
    pub(crate) format: Format,
    /// The tools that may be called.
    pub(crate) tools: Tools,
    pub(crate) parallel_calls: bool,
    pub(crate) opening: Opening,
    pub(crate) stop: Vec<String>,
    /// The token limit is the context's, not the client's.
    pub(crate) limit_is_context: bool,
    pub(crate) text: TextOptions,
    /// Comes before the answer's own text.
    pub(crate) echo: Option<String>,
}

/// How tokens become the text of an answer. The default is what the vendors do.
#[derive(Clone, Debug, PartialEq, Default)]
pub(crate) struct TextOptions {
    /// The answer ends where its text matches one of these.
    pub(crate) stop_patterns: Option<Patterns>,
    /// Stop strings and patterns do not count within so many tokens.
    pub(crate) min_tokens: u32,
    /// The stop string stays in the text.
    pub(crate) keeps_stop: bool,
    /// Control tokens are spelt out.
    pub(crate) keeps_special: bool,
    pub(crate) hides_reasoning: bool,
}

/// What one stream item led to, beside pieces.
#[derive(Debug, PartialEq)]
pub(crate) enum Step {
    More,
    /// Prefill is done.
    Began(Started),
    Ended(Ending),
    Failed(Refusal),
}

/// The translator of one request's stream.
pub(crate) struct Translator {
    tokenizer: Tokenizer,
    decoder: Option<DecodeStream>,
    stop: StopScanner,
    markup: Markup,
    /// Present once the engine has reported log probabilities.
    aligner: Option<Aligner>,
    shape: Shape,
    usage: Usage,
    tokens: Vec<Token>,
}

impl Translator {
    pub(crate) fn new(tokenizer: &Tokenizer, shape: Shape) -> Self {
        let (tools, opening) = (shape.tools.clone(), shape.opening.clone());
        Self {
            tokenizer: tokenizer.clone(),
            decoder: Some(tokenizer.decode_stream()),
            stop: StopScanner::new(shape.stop.clone()).with(shape.text.stop_patterns.clone()),
            markup: Markup::new(shape.format, tools, shape.parallel_calls, opening),
            usage: Usage { prompt: shape.prompt_tokens, ..Usage::default() },
            aligner: None,
            shape,
            tokens: Vec::new(),
        }
    }

    /// Forgets the answer so far.
    pub(crate) fn restart(&mut self) {
        let sources = self.usage.sources;
        *self = Self::new(&self.tokenizer, self.shape.clone());
        self.usage.sources = sources;
    }

    /// Counts so far.
    pub(crate) fn usage(&self) -> Usage {
        let Usage { output, reasoning, .. } = self.usage;
        let [output, reasoning] = [output, reasoning].map(|it| it.div_ceil(self.shape.scale));
        Usage { output, reasoning, ..self.usage }
    }

    /// Takes one item. After `Ended` or `Failed` nothing more may be pushed.
    pub(crate) fn push(&mut self, item: StreamItem, out: &mut Vec<Piece>) -> Step {
        match item {
            StreamItem::Started(started) => {
                self.usage.sources = started.prompt;
                out.extend(self.shape.echo.clone().map(Piece::Text));
                Step::Began(started)
            }
            StreamItem::Tokens(tokens) => {
                tokens.into_iter().find_map(|token| self.token(token, out)).unwrap_or(Step::More)
            }
            StreamItem::Finished(finish) => {
                self.usage.sources = finish.prompt;
                let Usage { output, reasoning, .. } = self.usage;
                self.usage.output = finish.output_tokens.max(output);
                if std::mem::replace(&mut self.shape.scale, 1) > 1 {
                    let share = u64::from(finish.output_tokens) * u64::from(reasoning);
                    self.usage.reasoning = (share / u64::from(output.max(1))) as u32;
                    (self.usage.prompt, self.usage.output) =
                        (finish.prompt.total(), finish.output_tokens);
                }
                self.finish(finish.reason, out)
            }
            StreamItem::Logprobs(batch) => {
                if self.aligner.is_none() {
                    // An answer without text gets an empty list.
                    out.push(Piece::Logprobs(Vec::new()));
                }
                self.aligner.get_or_insert_default().announce(batch);
                Step::More
            }
            StreamItem::Failed(refusal) => Step::Failed(refusal),
            StreamItem::Resumed(_)
            | StreamItem::Ignored(_)
            | StreamItem::Output(_)
            | StreamItem::Fetched(_)
            | StreamItem::PinsEnd(_)
            | StreamItem::NoPins
            | StreamItem::Held(_) => Step::More,
        }
    }

    fn token(&mut self, token: Token, out: &mut Vec<Piece>) -> Option<Step> {
        self.tokens.push(token);
        self.usage.output = self.usage.output.saturating_add(1);
        if self.markup.is_thinking() {
            self.usage.reasoning = self.usage.reasoning.saturating_add(1);
        }
        let text = self.text_of(token);
        if let Some(aligner) = &mut self.aligner {
            aligner.token(&self.tokenizer, token, text.as_deref().unwrap_or_default());
        }
        self.text(&text?, out)
    }

    /// The text a token completes. Vocabularies make marks control tokens, which decoding leaves
    /// out: the format's own are read by their spelling.
    fn text_of(&mut self, token: Token) -> Option<String> {
        if self.tokenizer.is_special(token) {
            let is_kept =
                |text: &String| self.shape.text.keeps_special || self.markup.has_mark(text);
            return self.tokenizer.spelling(token).filter(is_kept);
        }
        self.decoder.as_mut()?.push(token)
    }

    /// Takes text; an answer ends early at a stop string, or after the one call that is wanted.
    fn text(&mut self, text: &str, out: &mut Vec<Piece>) -> Option<Step> {
        let mut scanned = match self.usage().output > self.shape.text.min_tokens {
            true => self.stop.push(text),
            false => Scanned { text: text.into(), stop: None },
        };
        scanned.text.extend(
            scanned.stop.as_deref().filter(|_| self.shape.text.keeps_stop && self.stop.has_cut()),
        );
        self.parse(Some(&scanned.text), out);
        if self.markup.is_done() {
            return Some(self.ended(Reason::ToolCalls));
        }
        let stop = scanned.stop?;
        self.parse(None, out);
        let called = self.markup.calls() > 0;
        Some(self.ended(if called { Reason::ToolCalls } else { Reason::StopString(stop) }))
    }

    /// Gives the markup parser more text, or `None` at the end.
    fn parse(&mut self, text: Option<&str>, out: &mut Vec<Piece>) {
        let before = out.len();
        match text {
            Some(text) => self.markup.push(text, out),
            None => self.markup.finish(out),
        }
        if let Some(aligner) = &mut self.aligner {
            aligner.align(text.unwrap_or_default(), out.split_off(before), out);
        }
        if self.shape.text.hides_reasoning {
            out.retain(|piece| !matches!(piece, Piece::Reasoning(_)));
        }
    }

    fn finish(&mut self, reason: FinishReason, out: &mut Vec<Piece>) -> Step {
        // A character cut by the end of the answer is left out.
        let rest = self.decoder.take().map(DecodeStream::finish).unwrap_or_default();
        let ended = self.text(rest.trim_end_matches('\u{fffd}'), out);
        if let Some(ended) = ended {
            return ended;
        }
        let held = self.stop.finish();
        self.parse(Some(&held), out);
        self.parse(None, out);
        let reason = match reason {
            FinishReason::Stop(_) if self.markup.calls() > 0 => Reason::ToolCalls,
            FinishReason::Stop(_) => Reason::Stop,
            FinishReason::Length if self.shape.limit_is_context => Reason::ContextFull,
            FinishReason::Length => Reason::Length,
            FinishReason::ContextFull => Reason::ContextFull,
            FinishReason::Cancelled => {
                return Step::Failed(Refusal::Failed("the request was cancelled".into()));
            }
        };
        self.ended(reason)
    }

    fn ended(&mut self, reason: Reason) -> Step {
        let tokens = std::mem::take(&mut self.tokens);
        Step::Ended(Ending { reason, usage: self.usage(), tokens, took: Span(0) })
    }
}

#[cfg(test)]
mod tests;
