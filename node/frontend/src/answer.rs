//! One request's answer as it comes: placing, the token stream, the end, the times.

use crate::cluster::{Cluster, Served};
use crate::error::{ApiError, Dialect};
use crate::journal::Recording;
use crate::misses::Miss;
use crate::nvext::outcome::{CONTROLS, Outcome, Verdict};
use crate::nvext::{Extra, Told};
use crate::prompt::cache::{PrefixCache, Tokenised};
use crate::stream::{Ending, Piece, Reason, Step, Translator, Usage};
use crate::{Ended, Histogram};
use futures::future::BoxFuture;
use model::Processor;
use protocol::id::{NodeId, RequestId};
use protocol::kv::{Order, Stop};
use protocol::prompt::{Prompt, Refusal, StreamItem};
use protocol::time::Span;
use serde_json::Value;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Instant;
use tokio::sync::mpsc;

/// What comes next.
#[derive(Debug)]
pub(crate) enum Next {
    /// Prefill is done; comes before every piece. An answer that is not streamed may begin again.
    Began(Usage),
    Piece(Piece),
    /// The end, with the answer's `nvext`.
    Ended(Ending, Option<Value>),
    /// The end, in failure, and what had been used by then.
    Failed(Refusal, Usage),
}

/// Who served has gone without a word: where an answer is not taken nobody can be told.
const BROKEN: &str = "the response ended early: the client stopped reading for too long, or the \
                      engine failed; retry the request";

const OLD_NODE: &str = "the serving node runs an older release, which lacks some of: penalties, logit \
                        bias, log probabilities, ignore_eos, min_tokens, further samplers; upgrade it";

/// A shorter prompt is not worth a word to its node about why its answer ended.
const WORTH_TELLING: u32 = 256;

/// What is to be told or taken down beside the answer.
pub(crate) struct Untold {
    pub(crate) extra: Extra,
    /// What became of the hints.
    pub(crate) hints: Vec<Outcome>,
    pub(crate) miss: Arc<Miss>,
    /// Takes the generated tokens down for the next turn.
    pub(crate) spoken: Spoken,
    /// See [`crate::Counted::running`].
    pub(crate) running: Option<Arc<dyn Send + Sync>>,
    /// The client has said that it will call again soon, also without a tool call.
    pub(crate) returns: bool,
    pub(crate) recording: Recording,
}

/// A prompt whose answer the next turn may go on from.
pub(crate) struct Spoken {
    pub(crate) cache: Arc<PrefixCache>,
    pub(crate) model: Arc<Processor>,
    pub(crate) prompt: Weak<Tokenised>,
}

impl Spoken {
    /// Remembers an answer that the engine ended: one that was cut short here is not what the
    /// client saw.
    fn ended(&self, ending: &Ending) {
        if !matches!(ending.reason, Reason::StopString(_)) {
            self.cache.answered(&self.model, &self.prompt, &ending.tokens);
        }
    }
}

/// Where items come from.
enum Source {
    Placing(BoxFuture<'static, Result<Served, Refusal>>),
    Live(mpsc::Receiver<StreamItem>),
    Over,
}

/// An answer. Dropping it cancels the request.
pub(crate) struct Answer {
    cluster: Arc<dyn Cluster>,
    request: RequestId,
    source: Source,
    /// An item that was looked at before it was wanted.
    peeked: Option<StreamItem>,
    translator: Translator,
    queue: VecDeque<Next>,
    began: bool,
    controls_applied: bool,
    extra: Extra,
    told: Told,
    miss: Arc<Miss>,
    spoken: Spoken,
    arrived: Instant,
    returns: bool,
    /// Until the answer has ended.
    recording: Option<Recording>,
    last_token: Option<Instant>,
    gaps: Histogram,
    _running: Option<Arc<dyn Send + Sync>>,
}

impl Drop for Answer {
    fn drop(&mut self) {
        self.record(None, self.translator.usage());
    }
}

impl Answer {
    /// Asks the cluster to serve `prompt`; `arrived` is when the request came in.
    pub(crate) fn new(
        cluster: &Arc<dyn Cluster>,
        prompt: Prompt,
        want: crate::Want,
        translator: Translator,
        untold: Untold,
        arrived: Instant,
    ) -> Self {
        let Untold { extra, hints, miss, spoken, running, returns, recording } = untold;
        let prompt_tokens = if extra.prompt_token_ids {
            prompt.tokens.iter().map(|token| token.0).collect()
        } else {
            Vec::new()
        };
        let entry_node = cluster.entry_node();
        let told = Told { entry_node, prompt_tokens, hints, ..Told::default() };
        Self {
            cluster: cluster.clone(),
            request: prompt.id,
            source: Source::Placing(cluster.serve(prompt, want)),
            peeked: None,
            translator,
            queue: VecDeque::new(),
            began: false,
            controls_applied: false,
            extra,
            told,
            miss,
            spoken,
            arrived,
            returns,
            recording: Some(recording),
            last_token: None,
            gaps: Histogram::default(),
            _running: running,
        }
    }

    /// Whether the request has been placed on a node that applies its controls.
    pub(crate) fn controls_applied(&self) -> bool {
        self.controls_applied
    }

    /// Waits for the first item, which the next [`Self::next`] will use. A refusal now can still
    /// become a status code. May be dropped and called again.
    pub(crate) async fn first(&mut self) -> Result<(), Refusal> {
        if self.peeked.is_none() {
            match self.item().await {
                Ok(StreamItem::Failed(refusal)) | Err(refusal) => {
                    self.source = Source::Over;
                    return Err(refusal);
                }
                Ok(item) => self.peeked = Some(item),
            }
        }
        Ok(())
    }

    /// The next event; `Ended` or `Failed` is the last. May be dropped and called again.
    pub(crate) async fn next(&mut self) -> Next {
        loop {
            if let Some(next) = self.queue.pop_front() {
                return next;
            }
            let item = match self.peeked.take() {
                Some(item) => item,
                None => match self.item().await {
                    Ok(item) => item,
                    Err(refusal) => StreamItem::Failed(refusal),
                },
            };
            self.take(item);
        }
    }

    async fn item(&mut self) -> Result<StreamItem, Refusal> {
        if let Source::Placing(placing) = &mut self.source {
            let served = placing.await;
            self.source = Source::Over;
            let served = served?;
            self.told.serving_node = served.serving_node;
            self.told.outcome = served.outcome;
            self.controls_applied = !served.without_controls;
            if served.without_controls {
                self.told.hints.push(Outcome::new(CONTROLS, Verdict::Rejected(OLD_NODE.into())));
            }
            self.source = Source::Live(served.items);
        }
        let item = match &mut self.source {
            Source::Live(items) => items.recv().await,
            Source::Placing(_) | Source::Over => None,
        };
        item.ok_or_else(|| Refusal::Failed(BROKEN.into()))
    }

    fn take(&mut self, item: StreamItem) {
        let before = self.translator.usage().output;
        let has_tokens = matches!(&item, StreamItem::Tokens(_));
        if let StreamItem::Resumed(resumed) = &item {
            if resumed.kept == 0 && self.translator.usage().output > 0 {
                self.translator.restart();
                self.began = false;
            }
            self.told.resumed(resumed, self.translator.usage().output);
        }
        match &item {
            StreamItem::Ignored(names) => {
                let why = "the engine that served the request does not have it";
                self.told.hints.retain(|it| !names.contains(&it.hint));
                self.told.hints.extend(names.iter().map(|name| Outcome::rejected(name, why)));
            }
            StreamItem::PinsEnd(end) => self.told.hints.iter_mut().for_each(|it| it.end_pins(*end)),
            StreamItem::NoPins => self.told.hints.iter_mut().for_each(Outcome::reject_pins),
            _ => {}
        }
        let by_engine = matches!(&item, StreamItem::Finished(_));
        let mut pieces = Vec::new();
        let step = self.translator.push(item, &mut pieces);
        if has_tokens {
            self.time_tokens(self.translator.usage().output.saturating_sub(before));
        }
        if let Step::Began(started) = &step {
            self.told.queue = started.queued;
            self.recording.iter().for_each(|it| _ = it.with(|it| it.prompt = started.prompt));
            self.miss.found(started.prompt, &self.told.serving_node, &self.told.outcome);
        }
        let begins = !self.began && !matches!(step, Step::Failed(_));
        if begins {
            self.began = true;
            self.queue.push_back(Next::Began(self.translator.usage()));
        }
        self.queue.extend(pieces.into_iter().map(Next::Piece));
        match step {
            Step::More | Step::Began(_) => {}
            Step::Ended(mut ending) => {
                // The engine stops now, not when the client has read everything.
                self.source = Source::Over;
                self.told.total = self.elapsed();
                ending.took = self.told.total;
                if by_engine {
                    self.spoken.ended(&ending);
                }
                self.tell_ending(&ending);
                let finish = match ending.reason {
                    Reason::Stop | Reason::StopString(_) => "stop",
                    Reason::ToolCalls => "tool_calls",
                    Reason::Length | Reason::ContextFull => "length",
                };
                self.recording.iter().for_each(|it| _ = it.with(|it| it.finish = Some(finish)));
                self.record(Some(Ended::Ok), ending.usage);
                self.told.sources = ending.usage.sources;
                if let Reason::StopString(text) = &ending.reason {
                    self.told.stop_reason = Some(text.clone());
                }
                if self.extra.completion_token_ids {
                    self.told.completion_tokens = ending.tokens.iter().map(|t| t.0).collect();
                }
                self.queue.push_back(Next::Ended(ending, self.told.envelope(self.extra)));
            }
            Step::Failed(refusal) => {
                self.source = Source::Over;
                let error = ApiError::from(refusal.clone());
                self.recording
                    .iter()
                    .for_each(|it| _ = it.with(|it| it.cause = Some(error.kind.name())));
                let status = error.status(Dialect::OpenAi).as_u16();
                self.record(
                    Some(if self.began { Ended::Failed } else { Ended::of_error(status) }),
                    self.translator.usage(),
                );
                self.queue.push_back(Next::Failed(refusal, self.translator.usage()));
            }
        }
    }

    /// Tokens that come together share the time since the last one.
    fn time_tokens(&mut self, count: u32) {
        let now = Instant::now();
        match self.last_token {
            Some(_) if count == 0 => return,
            Some(last) => self.gaps.observe(now - last, count.into()),
            None => {
                self.told.ttft = Some(self.elapsed());
                self.recording
                    .iter()
                    .for_each(|it| _ = it.with(|it| it.ttft = it.ttft.or(Some(now - it.arrived))));
            }
        }
        self.last_token = Some(now);
    }

    /// Adds the answer to its request's record, once. A request with several choices ends as its worst one.
    fn record(&mut self, ended: Option<Ended>, usage: Usage) {
        let Some(recording) = self.recording.take() else { return };
        recording.with(|it| {
            it.gaps.add(&self.gaps);
            (it.ended, it.output) = (it.ended.max(ended), it.output.saturating_add(usage.output));
            it.prompt = if self.began { usage.sources } else { it.prompt };
        });
    }

    /// Only the frontend knows whether an answer calls tools, and so when its blocks are needed again.
    fn tell_ending(&self, ending: &Ending) {
        let calls = ending.reason == Reason::ToolCalls;
        let stop = if calls || self.returns { Stop::ToolCalls } else { Stop::EndTurn };
        // Templates keep reasoning between tool calls, and drop it at the next user message.
        let reasoning = !calls && ending.usage.reasoning > 0;
        let node =
            NodeId::parse(&self.told.serving_node).filter(|_| ending.usage.prompt >= WORTH_TELLING);
        if node.is_some() {
            tokio::spawn(
                self.cluster.order(node, Order::Ended { request: self.request, stop, reasoning }),
            );
        }
    }

    fn elapsed(&self) -> Span {
        Span(u64::try_from(self.arrived.elapsed().as_nanos()).unwrap_or(u64::MAX))
    }
}
