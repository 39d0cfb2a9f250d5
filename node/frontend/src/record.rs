//! What is known of one request for a model, for metrics, the log, traces and `why-miss`. Times count from its arrival.

mod stages;

use crate::histogram::Histogram;
use crate::misses::Miss;
use parking_lot::Mutex;
use protocol::id::{NodeId, RequestId, SessionId, TenantId};
use protocol::prompt::{Cause, PromptSources};
use protocol::trace::{Fetch, TraceParent};
pub use stages::Stage;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How a request has ended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Ended {
    /// It was answered to the end.
    Ok,
    /// Its client left.
    Cancelled,
    /// It was wrong, or its model unknown.
    Invalid,
    /// Its key, host or origin was not accepted.
    Denied,
    /// Its tenant was over a quota.
    Limited,
    /// No engine had room, or none was there.
    Unavailable,
    /// An engine or a node failed.
    Failed,
}

impl Ended {
    /// All, in order.
    pub const ALL: [Self; 7] = [
        Self::Ok,
        Self::Cancelled,
        Self::Invalid,
        Self::Denied,
        Self::Limited,
        Self::Unavailable,
        Self::Failed,
    ];

    pub(crate) fn of_error(status: u16) -> Self {
        match status {
            401 | 403 => Self::Denied,
            429 => Self::Limited,
            503 | 529 => Self::Unavailable,
            500.. => Self::Failed,
            _ => Self::Invalid,
        }
    }

    /// As metrics and the log have it.
    pub fn name(self) -> &'static str {
        ["ok", "cancelled", "invalid", "denied", "limited", "unavailable", "failed"][self as usize]
    }

    /// Whether the cluster is to blame.
    pub fn is_error(self) -> bool {
        self >= Self::Unavailable
    }
}

/// A request's stay on one engine.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// The serving node.
    pub node: NodeId,
    /// It only computes the prompt, for another attempt.
    pub is_prefill: bool,
    /// When it was sent.
    pub opened: Duration,
    /// When its first token came, and how long it waited for its engine.
    pub started: Option<(Duration, Duration)>,
    /// What its node has fetched for it.
    pub fetches: Vec<Fetch>,
    /// When it ended, if before the request.
    pub closed: Option<Duration>,
    /// Why, if it was cut short.
    pub cause: Option<Cause>,
}

/// One request.
pub struct Record {
    /// `None` until its key is accepted.
    pub id: Option<RequestId>,
    /// The client's own id.
    pub client_id: Option<String>,
    /// The client's span.
    pub parent: Option<TraceParent>,
    /// Its path.
    pub route: &'static str,
    /// When its head had come.
    pub arrived: Instant,
    /// `None` until its key is accepted.
    pub tenant: Option<TenantId>,
    /// As its client names it.
    pub session: Option<SessionId>,
    /// A served model's name, or empty.
    pub model: String,
    /// One of `placement.classes` or `default`; empty until it is placed.
    pub class: String,
    /// Its longest TTFT and mean ITL, in milliseconds.
    pub targets: [Option<f64>; 2],
    /// When its prompt was ready.
    pub prepared: Option<Duration>,
    /// In the order in which they were opened.
    pub attempts: Vec<Attempt>,
    /// When its first token came.
    pub ttft: Option<Duration>,
    /// The times between its tokens.
    pub gaps: Histogram,
    /// Its prompt's tokens.
    pub prompt: PromptSources,
    /// Generated tokens.
    pub output: u32,
    /// Why its answer ended, in OpenAI's words.
    pub finish: Option<&'static str>,
    /// Of its response; 499 if the client left before one.
    pub status: u16,
    /// `None` while it runs.
    pub ended: Option<Ended>,
    /// The kind of its error. The message is not kept, because it may quote the request.
    pub cause: Option<&'static str>,
    /// `None` while it runs.
    pub duration: Option<Duration>,
    pub(crate) miss: Option<Arc<Miss>>,
}

impl Record {
    pub(crate) fn new(
        route: &'static str,
        client_id: Option<String>,
        parent: Option<TraceParent>,
    ) -> Self {
        let (id, tenant, session, model, class, targets, prepared, attempts) = Default::default();
        let (ttft, gaps, prompt, output, finish, ended, cause, duration, miss) = Default::default();
        let (arrived, status) = (Instant::now(), 499);
        Self {
            id,
            client_id,
            parent,
            route,
            arrived,
            tenant,
            session,
            model,
            class,
            targets,
            prepared,
            attempts,
            ttft,
            gaps,
            prompt,
            output,
            finish,
            status,
            ended,
            cause,
            duration,
            miss,
        }
    }

    /// Its last attempt that answers.
    pub fn serving(&self) -> Option<&Attempt> {
        self.attempts.iter().rfind(|it| !it.is_prefill)
    }

    /// How long it waited until an engine took it.
    pub fn queued(&self) -> Option<Duration> {
        let mut answering = self.attempts.iter().filter(|it| !it.is_prefill);
        let taken = answering.find_map(|it| Some(it.opened + it.started?.1))?;
        Some(taken.saturating_sub(self.prepared?))
    }

    /// Whether it has met its targets. `None` without any, or if its client ended it in time.
    pub fn has_met_targets(&self) -> Option<bool> {
        let ([ttft, itl], ended) = (self.targets, self.ended?);
        ttft.or(itl)?;
        let first_ms = self.ttft.or(self.duration)?.as_secs_f64() * 1e3;
        let gap_ms = self.gaps.sum * 1e3 / self.gaps.count().max(1) as f64;
        let is_late =
            ttft.is_some_and(|most| first_ms > most) || itl.is_some_and(|most| gap_ms > most);
        (is_late || ended.is_error() || ended == Ended::Ok)
            .then_some(!is_late && ended == Ended::Ok)
    }

    /// Why its prompt was not all cached, in a few words and without its text.
    pub fn miss(&self) -> Option<String> {
        self.miss.as_ref()?.cause()
    }
}

/// A record that the parts on its request's path fill in. The default one keeps nothing.
#[derive(Clone, Default)]
pub struct SharedRecord(pub(crate) Option<Arc<Mutex<Record>>>);

impl SharedRecord {
    /// Reads or changes it.
    pub fn with<T>(&self, work: impl FnOnce(&mut Record) -> T) -> Option<T> {
        self.0.as_ref().map(|it| work(&mut it.lock()))
    }
}

/// Requests that ask for the same are equal, wherever they are recorded.
impl PartialEq for SharedRecord {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl std::fmt::Debug for SharedRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SharedRecord")
    }
}
