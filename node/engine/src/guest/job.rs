//! One job on a server. Closing the connection aborts it there.

mod task;

use super::cache::Placement;
use super::connector::LoanId;
use super::dialect::{Call, Takes, chat};
use super::endpoint;
use super::health::CHANGED;
use super::nixl::{self, Handoff};
use super::reply::{self, Reply};
use super::trouble::Trouble;
use super::{Server, Shared, images, lock};
use crate::api::{Health, Job};
use crate::meter::Step;
use model::Conversation;
use protocol::controls::Task;
use protocol::event::EngineLoad;
use protocol::hash::Token;
use protocol::op::OwnKv;
use protocol::prompt::{Finish, FinishReason, PromptSources, Refusal, Started, StreamItem};
use protocol::time::Span;
use reqwest::{Method, Response};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::mpsc::error::TrySendError;
use tokio::time::timeout;

/// While a client does not read, the engine is taken to make progress so often.
const BLOCKED_EVERY: Duration = Duration::from_millis(100);
/// The TTFT of a shorter prefill is mostly overhead, and tells nothing about its rate.
const MEASURED_TOKENS_MIN: u32 = 256;
/// Longest wait for the body of an error.
const ERROR_WITHIN: Duration = Duration::from_secs(10);
/// A server that fails at every request says so within this time.
const BLAME_WITHIN: Duration = Duration::from_secs(2);
/// Far above any model's. The tokenizer's is no bound, because models pad theirs.
const VOCABULARY_MAX: u32 = 1 << 24;

/// A job while it counts in the engine's load.
pub(super) struct Running {
    shared: Arc<Shared>,
    job: Job,
    kv: OwnKv,
    placement: Placement,
    loan: Option<LoanId>,
    handoff: Option<Handoff>,
    /// The prompt's blocks came by NIXL.
    has_read: bool,
    prompt_tokens: u32,
    /// Tokens of the prompt that the server is expected to compute.
    uncached: u32,
    /// The limit under which it was admitted.
    tokens_max: Option<u64>,
    sent: Instant,
    first: Option<Instant>,
    /// When its last tokens were passed on.
    last: Option<Instant>,
    tokens: u32,
    /// The engine has computed the last of them too, because it ended at a stop token.
    has_stopped: bool,
}

impl Running {
    /// From now on the block manager's operations for the job are understood.
    pub(super) fn new(shared: Arc<Shared>, mut job: Job, mut kv: OwnKv) -> Self {
        let prompt_tokens = job.prompt.len() as u32;
        let placement = lock(&shared.cache).place(&kv, &job.prompt);
        let connector = shared.connector.as_ref().zip(kv.loan.take());
        let loan = connector
            .map(|(connector, grant)| connector.lend(&mut job, &kv, grant, &placement.salt));
        let (uncached, sent) = (prompt_tokens.saturating_sub(kv.cached), Instant::now());
        let part = kv.nixl.take().filter(|_| shared.server.nixl && loan.is_some());
        let handoff = part.as_ref().and_then(Handoff::new);
        lock(&shared.state).handoffs.computed += u64::from(part.is_some() && handoff.is_none());
        let tokens_max = lock(&shared.state).tokens_max;
        let running = Self {
            tokens_max,
            handoff,
            has_read: false,
            shared,
            job,
            kv,
            placement,
            loan,
            prompt_tokens,
            uncached,
            sent,
            first: None,
            last: None,
            tokens: 0,
            has_stopped: false,
        };
        running.count(u32::saturating_add);
        running
    }

    /// Runs the job to its end.
    pub(super) async fn run(mut self) {
        let sink = self.job.sink.clone();
        let work = async {
            let last = match self.answer().await {
                Ok(finish) => StreamItem::Finished(finish),
                Err(Trouble::Refused(refusal)) => StreamItem::Failed(refusal),
                Err(Trouble::Full) => StreamItem::Finished(self.give_way().await),
                Err(Trouble::Broke(refusal)) => {
                    StreamItem::Failed(match self.shared.check().await {
                        Health::Healthy => refusal,
                        Health::Died { reason } if reason == CHANGED => Refusal::Gone,
                        Health::Sick { reason } | Health::Died { reason } => {
                            Refusal::Crashed(reason)
                        }
                    })
                }
            };
            match &last {
                StreamItem::Failed(Refusal::TooLong { .. } | Refusal::Unsupported(_)) => {}
                StreamItem::Failed(refusal) => self.shared.failed(refusal),
                _ => lock(&self.shared.state).failures = 0,
            }
            self.send(last).await;
        };
        tokio::select! {
            () = work => {}
            () = sink.closed() => {}
        }
        self.count(u32::saturating_sub);
        lock(&self.shared.cache).leave(&self.placement);
        {
            let mut state = lock(&self.shared.state);
            state.answering -= u32::from(self.first.is_some());
            self.shared.was_idle.fetch_or(state.load.running == 0, Ordering::Relaxed);
        }
        let Self { shared, job, loan, first, prompt_tokens, tokens, has_stopped, .. } = self;
        if let Some((connector, loan)) = shared.connector.as_ref().zip(loan) {
            drop((job, sink));
            let computed = first.map(|_| prompt_tokens + tokens - u32::from(!has_stopped));
            connector.job_ended(loan, computed.unwrap_or(0)).await;
        }
    }

    /// Ends the attempt as preempted, so that its entry node continues it. Later ones are admitted by their tokens.
    async fn give_way(&mut self) -> Finish {
        self.shared.share_slots(self.tokens_max);
        self.start(&Reply::default()).await;
        let (prompt, output_tokens) = (self.with_cached(0, None), self.tokens);
        Finish { reason: FinishReason::ContextFull, prompt, output_tokens }
    }

    /// Adds itself to the load, or takes itself away.
    fn count(&self, change: fn(u32, u32) -> u32) {
        let mut state = lock(&self.shared.state);
        let EngineLoad { running, prefill_tokens, active_blocks, .. } = &mut state.load;
        *running = change(*running, 1);
        *prefill_tokens =
            change(*prefill_tokens, if self.first.is_none() { self.uncached } else { 0 });
        let blocks = self.prompt_tokens.div_ceil(self.shared.spec.storage.block_tokens);
        *active_blocks = change(*active_blocks, blocks);
    }

    async fn send(&mut self, item: StreamItem) {
        let Err(TrySendError::Full(item)) = self.job.sink.try_send(item) else { return };
        let mut sent = std::pin::pin!(self.job.sink.send(item));
        while timeout(BLOCKED_EVERY, &mut sent).await.is_err() {
            self.shared.progress.store(true, Ordering::Relaxed);
        }
    }

    fn max_tokens(&self) -> u32 {
        let (Job { limits, controls, resumed, constraint, .. }, server) =
            (&self.job, &self.shared.server);
        let stops = server.quirks.stops_at_min_tokens
            && server.takes == Takes::Tokens
            && constraint.is_none();
        let least = Some(controls.options.min_tokens.saturating_sub(*resumed))
            .filter(|it| stops && *it > 0);
        least
            .unwrap_or(u32::MAX)
            .min(limits.max_tokens)
            .min(self.shared.spec.context.saturating_sub(self.prompt_tokens))
    }

    fn request(&self) -> Result<reqwest::RequestBuilder, Refusal> {
        let Shared { server, processor, begins, .. } = &*self.shared;
        let (job, loan) = (&self.job, self.loan.map(|loan| loan.to_string()));
        let mut text = String::new();
        if matches!(server.takes, Takes::Text | Takes::Messages) {
            let rest = job.prompt.strip_prefix(begins.as_slice()).filter(|rest| !rest.is_empty());
            let (tokenizer, tokens) = (processor.tokenizer(), rest.unwrap_or(&job.prompt));
            text = if server.takes == Takes::Text {
                tokenizer.source_quoted(tokens)
            } else {
                tokenizer.source(tokens)
            };
        }
        let conversation = match (server.takes == Takes::Messages)
            .then(|| Conversation::read(&text))
        {
            Some(Some(Ok(conversation))) if job.resumed == 0 => Some(conversation),
            Some(Some(_)) => {
                let why =
                    "this model's server renders messages itself, so it cannot continue an answer";
                return Err(Refusal::Unsupported(why.into()));
            }
            _ => None,
        };
        let (options, salt) = (&job.controls.options, &self.placement.salt);
        let blind = || {
            let why = "an engine of this model takes no images; `dynamo-node status` on its node says why";
            Refusal::Unsupported(why.into())
        };
        let call = Call {
            job,
            model: &server.model,
            max_tokens: self.max_tokens().min(server.context),
            context: server.context,
            text: &text,
            conversation: conversation.as_ref(),
            salt,
            rank: server
                .feeds
                .get(self.placement.at)
                .filter(|_| server.ranks() > 1)
                .map(|feed| feed.rank),
            loan: loan.as_deref(),
            handoff: self.handoff.as_ref(),
        };
        let request = match (&options.task, options.images.first()) {
            (_, Some(_)) if !server.dialect.takes_images() => return Err(blind()),
            (Some(Task::Layout), Some(image)) => server
                .dialect
                .layout_request(&server.model, &job.prompt, images::url(image), salt)
                .ok_or_else(blind)?,
            _ => server.dialect.request(&call)?,
        };
        let mut body = request.body.to_string();
        if let Some(field) = request.tokens {
            // Written straight from the tokens: as a JSON value a long prompt takes megabytes.
            let prompt = match &options.images[..] {
                [] => serde_json::to_string(&*job.prompt),
                all => serde_json::to_string(&protocol::image::with_placeholders(&job.prompt, all)),
            };
            let prompt = prompt.unwrap_or_default();
            body = format!("{{\"{field}\":{prompt},{}", &body[1..]);
        }
        let post = server.endpoint.request(Method::POST, request.path);
        let post =
            job.trace.iter().fold(post, |post, it| post.header("traceparent", it.to_string()));
        let post =
            request.header.into_iter().fold(post, |post, (name, value)| post.header(name, value));
        Ok(post.header("content-type", "application/json").body(body))
    }

    async fn post(&mut self) -> Result<Response, Trouble> {
        let request = self.request().map_err(Trouble::Refused)?;
        // A server that was loading may have come back with another model.
        if !self.shared.is_healthy() && matches!(self.shared.check().await, Health::Died { .. }) {
            return Err(Trouble::Refused(Refusal::Gone));
        }
        let response = request.send().await.map_err(|error| Trouble::broke(&error))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let asked = response.headers().get("retry-after").and_then(|it| it.to_str().ok());
        let asked = asked.and_then(|seconds| seconds.parse::<u16>().ok());
        let text = timeout(ERROR_WITHIN, endpoint::text(response)).await;
        let text = text.ok().and_then(Result::ok).unwrap_or_default();
        let Shared { server, .. } = &*self.shared;
        let (message, mut status) =
            (reply::message(&server.endpoint.without_key(&text)), status.as_u16());
        if status == 400
            && server.quirks.blames_clients
            && server.probe(BLAME_WITHIN).await.is_err_and(|error| error.status != 0)
        {
            status = 0;
        }
        Err(match (self.trouble(reply::Error { message, status }), asked) {
            (Trouble::Refused(Refusal::Busy { .. }), Some(seconds)) => {
                Trouble::Refused(Refusal::Busy { retry_after: Span::secs(seconds.into()) })
            }
            (trouble, _) => trouble,
        })
    }

    fn trouble(&self, error: reply::Error) -> Trouble {
        Trouble::of(&self.shared.server, error, self.with_cached(0, None).computed)
    }

    /// Streams the answer. After a read by NIXL has failed, the prompt is sent again to be computed.
    async fn answer(&mut self) -> Result<Finish, Trouble> {
        if self.job.controls.options.task.is_some() {
            return self.perform_task().await;
        }
        if let Some((connector, loan)) = self.shared.connector.as_ref().zip(self.loan) {
            connector.until_fetched(loan).await;
            self.sent = Instant::now();
        }
        let outcome = self.stream().await;
        if let Err(Trouble::Broke(refusal)) = &outcome
            && self.first.is_none()
            && self.handoff.take().is_some_and(|it| it.reads())
        {
            let why = if let Refusal::Failed(why) = refusal {
                why
            } else {
                "the engine gave the request up"
            };
            tracing::warn!("a handoff by NIXL failed, so the prompt is computed: {why}");
            lock(&self.shared.state).handoffs.fail(why.into());
            return self.stream().await;
        }
        outcome
    }

    async fn stream(&mut self) -> Result<Finish, Trouble> {
        let (mut response, shared, mut stop) = (self.post().await?, self.shared.clone(), None);
        let writer = (shared.server.takes == Takes::Messages).then(|| chat::Writer::new(&self.job));
        let mut reply = Reply::new(shared.matcher.clone(), writer.unwrap_or_default());
        loop {
            let patience =
                self.handoff.as_ref().filter(|_| self.first.is_none()).and_then(Handoff::patience);
            let chunk = match patience {
                Some(patience) => timeout(patience, response.chunk()).await,
                None => Ok(response.chunk().await),
            };
            let late =
                |_| Trouble::Broke(Refusal::Failed("its blocks did not come in time".into()));
            let chunk = chunk.map_err(late)?.map_err(|error| Trouble::broke(&error))?;
            let read = reply.push(chunk.as_deref().unwrap_or(b"\n"), &*shared.server.dialect);
            let is_cut = self.hold_to_limits(&mut reply)?;
            let (tokens, ended) = (std::mem::take(&mut reply.tokens), reply.has_ended());
            if std::mem::take(&mut reply.is_moving) || ended || !tokens.is_empty() {
                shared.progress.store(true, Ordering::Relaxed);
            }
            if stop.is_none() && (ended || !tokens.is_empty()) {
                stop = self.pass_on(tokens, &mut reply).await?;
            }
            read.map_err(|error| self.trouble(error))?;
            // The server may know fewer stop tokens than the model's files name. If it has stopped
            // too, its usage follows.
            if chunk.is_none() || is_cut || stop.is_some() && !ended {
                return self.finish(&reply, stop).await;
            }
        }
    }

    /// Refuses ids that no model has, and cuts an answer that is longer than was asked for. Returns whether it did so.
    fn hold_to_limits(&self, reply: &mut Reply) -> Result<bool, Trouble> {
        if let Some(Token(id)) = reply.tokens.iter().find(|it| it.0 >= VOCABULARY_MAX) {
            let why =
                format!("its server sent {id} as a token; check that --engine-url leads to it");
            return Err(Trouble::Broke(Refusal::Failed(why)));
        }
        // Text is tokenised again here, perhaps into more tokens.
        let room = self.max_tokens().saturating_sub(self.tokens) as usize;
        let is_cut = self.shared.server.takes == Takes::Tokens && reply.tokens.len() > room;
        if is_cut {
            reply.tokens.truncate(room);
            reply.reason = Some("length".into());
        }
        Ok(is_cut)
    }

    /// Passes on the tokens before the first stop token, and returns that.
    async fn pass_on(
        &mut self,
        mut tokens: Vec<Token>,
        reply: &mut Reply,
    ) -> Result<Option<Token>, Trouble> {
        self.start(reply).await;
        let stops = &self.job.limits.stop_tokens;
        let length = tokens.iter().take_while(|token| !stops.contains(token)).count();
        let stop = tokens.get(length).copied();
        tokens.truncate(length);
        self.tokens += length as u32;
        let mut logprobs = std::mem::take(&mut reply.logprobs);
        if let (Some(top), 1..) = (self.job.controls.logprobs, length) {
            if logprobs.len() < length {
                let why = "the model's server returns no log probabilities; upgrade it";
                return Err(Trouble::Refused(Refusal::Unsupported(why.into())));
            }
            logprobs.truncate(length);
            logprobs.iter_mut().for_each(|entry| entry.top.truncate(top.into()));
            self.send(StreamItem::Logprobs(logprobs)).await;
        }
        if length > 0 {
            self.measure_gap((length as u32).div_ceil(self.shared.scale()));
            if let Some((connector, loan)) = self.shared.connector.as_ref().zip(self.loan) {
                connector.answered(loan, &tokens);
            }
            self.send(StreamItem::Tokens(tokens)).await;
            self.last = Some(Instant::now());
        }
        Ok(stop)
    }

    /// Where the prompt's tokens came from, if the connector or the server has told that yet.
    fn sources(&self, reply: &Reply) -> Option<PromptSources> {
        let connector = self.shared.connector.as_ref().zip(self.loan);
        let told =
            connector.and_then(|(connector, loan)| connector.sources(loan)).or_else(|| {
                let all = self.with_cached(reply.cached_tokens?, reply.prompt_tokens);
                let dram = reply.offloaded_tokens[0].min(all.gpu);
                let nvme = reply.offloaded_tokens[1].min(all.gpu - dram);
                Some(PromptSources { gpu: all.gpu - dram - nvme, dram, nvme, ..all })
            })?;
        let peer = self.prompt_tokens.saturating_sub(told.gpu + 1);
        Some(if self.has_read {
            PromptSources { peer, computed: 1, ..self.with_cached(told.gpu, None) }
        } else {
            told
        })
    }

    /// A server that renders messages has `counted` the prompt itself, or else that is estimated.
    fn with_cached(&self, cached: u32, counted: Option<u32>) -> PromptSources {
        let counted = counted.filter(|_| self.shared.server.takes == Takes::Messages);
        let total = counted.unwrap_or(self.prompt_tokens.div_ceil(self.shared.scale()));
        let gpu = cached.min(total);
        PromptSources { gpu, computed: total - gpu, ..PromptSources::default() }
    }

    async fn start(&mut self, reply: &Reply) {
        if self.first.is_some() {
            return;
        }
        self.count(u32::saturating_sub);
        self.first = Some(Instant::now());
        lock(&self.shared.state).answering += 1;
        if let Some((connector, loan)) = self.shared.connector.as_ref().zip(self.loan) {
            connector.started(loan, reply.cached_tokens.unwrap_or(0), reply.offloaded_tokens[1]);
        }
        if let Some(handoff) = self.handoff.as_ref().filter(|it| it.reads()) {
            let counts = &mut lock(&self.shared.state).handoffs;
            self.has_read = handoff.has_read();
            *(if self.has_read { &mut counts.read } else { &mut counts.computed }) += 1;
        }
        self.count(u32::saturating_add);
        // SGLang's events have ids of its own for images.
        let is_untold = self.shared.server.kind == super::GuestKind::Sglang
            && !self.job.controls.options.images.is_empty();
        lock(&self.shared.cache).started(&mut self.placement, &self.kv, is_untold);
        let started = Started {
            serving_node: self.job.serving_node,
            prompt: self
                .sources(reply)
                .unwrap_or(self.with_cached(self.placement.cached, reply.prompt_tokens)),
            queued: Span((self.sent - self.job.arrived).as_nanos() as u64),
        };
        self.send(StreamItem::Started(started)).await;
    }

    async fn finish(&mut self, reply: &Reply, stop: Option<Token>) -> Result<Finish, Trouble> {
        let limits = &self.job.limits;
        let Server { quirks, takes, .. } = &self.shared.server;
        let can_go_on = self.tokens > 0 && *takes != Takes::Messages;
        let clipped = can_go_on && self.max_tokens() < limits.max_tokens;
        let can_go_on = can_go_on && self.job.constraint.is_none();
        let reason = match (stop, reply.reason.as_deref()) {
            (Some(stop), _) => FinishReason::Stop(stop),
            (_, None) if quirks.cuts_repeats && can_go_on => FinishReason::ContextFull,
            (_, None) if quirks.cuts_repeats => FinishReason::Length,
            (_, None) if self.tokens == 0 => {
                let why = "its server answered without tokens or a finish reason; check that \
                           --engine-url leads to it";
                return Err(Trouble::Broke(Refusal::Failed(why.into())));
            }
            _ if !reply.has_ended() => return Err(Trouble::Broke(Refusal::Gone)),
            (_, Some("length")) if clipped => FinishReason::ContextFull,
            (_, Some("length")) => FinishReason::Length,
            _ => FinishReason::Stop(limits.stop_tokens.first().copied().unwrap_or(Token(0))),
        };
        self.start(reply).await;
        if let Some(params) =
            reply.held.as_ref().filter(|_| self.handoff.as_ref().is_some_and(|it| !it.reads()))
        {
            lock(&self.shared.state).handoffs.held += 1;
            self.send(StreamItem::Held(nixl::held(params))).await;
        }
        let told = self.sources(reply);
        let prompt = told.unwrap_or(self.with_cached(self.placement.cached, reply.prompt_tokens));
        let exact = told.filter(|_| self.shared.scale() == 1);
        self.measure(exact.map_or(self.uncached, |told| told.computed));
        lock(&self.shared.cache).finished(prompt.total() - prompt.gpu, self.sent);
        self.has_stopped = matches!(reason, FinishReason::Stop(_));
        let seen = self.tokens.div_ceil(self.shared.scale()) + u32::from(self.has_stopped);
        let output_tokens = reply.output_tokens.unwrap_or(seen).min(self.job.limits.max_tokens);
        Ok(Finish { reason, prompt, output_tokens })
    }

    fn measure(&self, computed: u32) {
        let (Some(first), meter) = (self.first, &mut lock(&self.shared.state).meter) else {
            return;
        };
        let (prefill, elapsed) = (computed as usize, first - self.sent);
        if computed >= MEASURED_TOKENS_MIN {
            meter.step(Step { prefill, decode: 0, context: 0, elapsed });
        }
    }

    /// Routers pair the time of a step with the load in the same report, so it is measured as tokens come.
    fn measure_gap(&self, tokens: u32) {
        let (Some(last), state) = (self.last, &mut *lock(&self.shared.state)) else { return };
        // They price the delay by prefills themselves.
        if state.load.prefill_tokens == 0 {
            state.meter.gap(last.elapsed(), tokens, state.load.running);
        }
    }
}
