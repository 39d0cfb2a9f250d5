//! One job on a server. Closing the connection aborts it there.

use super::reply::{self, Reply};
use super::server::{self, Dialect, SILENCE_MAX, cause};
use super::{Shared, request};
use crate::api::{Health, Job};
use crate::meter::Step;
use protocol::event::{EngineLoad, INDEX_GRANULE};
use protocol::hash::Token;
use protocol::prompt::{Finish, FinishReason, PromptSources, Refusal, Started, StreamItem};
use protocol::time::Span;
use reqwest::{Method, Response, StatusCode};
use serde_json::Value;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::mpsc::Sender;
use tokio::time::timeout;

/// Why a job ends without an answer.
enum Trouble {
    Refused(Refusal),
    /// The server may have crashed over it. If it lives, this is said.
    Broke(Refusal),
}

fn broke(error: &reqwest::Error) -> Trouble {
    tracing::info!(cause = cause(error), "the connection to the engine's server broke");
    if error.is_connect() { Trouble::Refused(Refusal::Gone) } else { Trouble::Broke(Refusal::Gone) }
}

fn silent() -> Trouble {
    let why = format!("its server sent nothing for {} s", SILENCE_MAX.as_secs());
    Trouble::Refused(Refusal::Failed(why))
}

/// A job while it counts in the engine's load.
struct Running {
    shared: Arc<Shared>,
    job: Job,
    prompt_tokens: u32,
    /// Tokens of the prompt that the server is believed not to have.
    uncached: u32,
    sent: Instant,
    first: Option<Instant>,
    tokens: u32,
}

/// Runs a job to its end. `cached` tokens of its prompt are believed to be in the server's cache.
pub(super) async fn run(shared: Arc<Shared>, job: Job, body: Value, cached: u32) {
    let (sink, prompt_tokens) = (job.sink.clone(), job.prompt.len() as u32);
    let (uncached, sent) = (prompt_tokens.saturating_sub(cached), Instant::now());
    let mut running =
        Running { shared, job, prompt_tokens, uncached, sent, first: None, tokens: 0 };
    running.count(u32::saturating_add);
    let work = async {
        let last = match running.stream(body, &sink).await {
            Ok(finish) => StreamItem::Finished(finish),
            Err(Trouble::Refused(refusal)) => StreamItem::Failed(refusal),
            Err(Trouble::Broke(refusal)) => {
                StreamItem::Failed(match running.shared.check().await {
                    Health::Healthy => refusal,
                    Health::Sick { reason } | Health::Died { reason } => Refusal::Crashed(reason),
                })
            }
        };
        match &last {
            StreamItem::Failed(Refusal::TooLong { .. } | Refusal::Unsupported(_)) => {}
            StreamItem::Failed(refusal) => running.shared.failed(refusal),
            _ => running.shared.state().failures = 0,
        }
        let _ = sink.send(last).await;
    };
    tokio::select! {
        () = work => {}
        () = sink.closed() => {}
    }
    running.count(u32::saturating_sub);
}

impl Running {
    /// Adds itself to the load, or takes itself away.
    fn count(&self, change: fn(u32, u32) -> u32) {
        let mut state = self.shared.state();
        let EngineLoad { running, prefill_tokens, active_blocks, .. } = &mut state.load;
        *running = change(*running, 1);
        *prefill_tokens =
            change(*prefill_tokens, if self.first.is_none() { self.uncached } else { 0 });
        *active_blocks = change(*active_blocks, self.prompt_tokens.div_ceil(INDEX_GRANULE));
    }

    async fn post(&mut self, mut body: Value) -> Result<Response, Trouble> {
        let Shared { server, processor, begins, .. } = &*self.shared;
        let prompt =
            self.job.prompt.strip_prefix(begins.as_slice()).filter(|rest| !rest.is_empty());
        body["prompt"] = processor.tokenizer().source(prompt.unwrap_or(&self.job.prompt)).into();
        let path =
            if server.dialect == Dialect::Ollama { "/api/generate" } else { "/v1/completions" };
        let request = server.endpoint.request(Method::POST, path).json(&body).send();
        let response = timeout(SILENCE_MAX, request).await.map_err(|_| silent())?;
        let response = response.map_err(|error| broke(&error))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let text = timeout(SILENCE_MAX, server::text(response)).await.unwrap_or_default();
        let message = reply::message(&server.endpoint.without_key(&text));
        let failed = Refusal::Failed(format!("its server answered {status}: {message}"));
        Err(match status {
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                Trouble::Refused(Refusal::Busy { retry_after: Span::secs(1) })
            }
            StatusCode::BAD_REQUEST if message.contains("context") => {
                let tokens = self.prompt_tokens;
                Trouble::Refused(Refusal::TooLong { tokens, limit: tokens.saturating_sub(1) })
            }
            StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY => Trouble::Refused(
                Refusal::Unsupported(format!("the model's server refused the request: {message}")),
            ),
            _ => Trouble::Broke(failed),
        })
    }

    async fn stream(&mut self, body: Value, sink: &Sender<StreamItem>) -> Result<Finish, Trouble> {
        let (mut response, mut reply) = (self.post(body).await?, Reply::default());
        loop {
            let chunk = timeout(SILENCE_MAX, response.chunk()).await.map_err(|_| silent())?;
            let chunk = chunk.map_err(|error| broke(&error))?;
            let read = reply.push(chunk.as_deref().unwrap_or(b"\n"));
            let pieces = reply.pieces.drain(..);
            let tokens: Vec<Token> = pieces.flat_map(|p| self.shared.matcher.tokens(&p)).collect();
            if self.first.is_none() && (!tokens.is_empty() || reply.reason.is_some()) {
                self.start(sink).await;
            }
            // The server may know fewer stop tokens than the model's files name.
            let stops = &self.job.limits.stop_tokens;
            let text: Vec<Token> =
                tokens.iter().copied().take_while(|t| !stops.contains(t)).collect();
            let stop = tokens.get(text.len()).copied();
            self.tokens += text.len() as u32;
            if !text.is_empty() {
                let _ = sink.send(StreamItem::Tokens(text)).await;
            }
            let read = read.map_err(|why| self.shared.server.endpoint.without_key(&why));
            read.map_err(|why| Trouble::Broke(Refusal::Failed(why)))?;
            if stop.is_some() || chunk.is_none() {
                return self.finish(&reply, stop);
            }
        }
    }

    /// Only the end of a stream tells what was cached.
    async fn start(&mut self, sink: &Sender<StreamItem>) {
        self.count(u32::saturating_sub);
        self.first = Some(Instant::now());
        self.count(u32::saturating_add);
        let started = Started {
            serving_node: self.job.serving_node,
            prompt: PromptSources { computed: self.prompt_tokens, ..PromptSources::default() },
            queued: Span((self.sent - self.job.arrived).as_nanos() as u64),
        };
        let _ = sink.send(StreamItem::Started(started)).await;
    }

    fn finish(&self, reply: &Reply, stop: Option<Token>) -> Result<Finish, Trouble> {
        let limits = &self.job.limits;
        let clipped = request::max_tokens(&self.shared.server, &self.job) < limits.max_tokens;
        let reason = match (stop, reply.reason.as_deref()) {
            (Some(stop), _) => FinishReason::Stop(stop),
            (_, None | Some("abort" | "error" | "cancelled")) => {
                return Err(Trouble::Broke(Refusal::Gone));
            }
            (_, Some("length")) if clipped && self.tokens > 0 => FinishReason::ContextFull,
            (_, Some("length")) => FinishReason::Length,
            _ => FinishReason::Stop(limits.stop_tokens.first().copied().unwrap_or(Token(0))),
        };
        let gpu = reply.cached_tokens.unwrap_or(0).min(self.prompt_tokens);
        let prompt =
            PromptSources { gpu, computed: self.prompt_tokens - gpu, ..PromptSources::default() };
        self.measure(reply.cached_tokens.map_or(self.uncached, |_| prompt.computed));
        let seen = self.tokens + u32::from(matches!(reason, FinishReason::Stop(_)));
        Ok(Finish { reason, prompt, output_tokens: reply.output_tokens.unwrap_or(seen) })
    }

    fn measure(&self, computed: u32) {
        let (Some(first), meter) = (self.first, &mut self.shared.state().meter) else { return };
        let (prefill, elapsed) = (computed as usize, first - self.sent);
        meter.step(Step { prefill, decode: 0, context: 0, elapsed });
        if let Some(elapsed) = first.elapsed().checked_div(self.tokens.saturating_sub(1)) {
            meter.step(Step { prefill: 0, decode: 1, context: 0, elapsed });
        }
    }
}
