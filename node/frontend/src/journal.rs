//! Makes a [`Record`] of each request for a model, reports it once when it has ended, and keeps the latest.

use crate::error::Kind;
use crate::record::{Ended, Record, SharedRecord};
use axum::extract::{Request, State};
use axum::http::{HeaderValue, Method};
use axum::middleware::Next;
use axum::response::Response;
use parking_lot::Mutex;
use protocol::id::{RequestId, TenantId};
use protocol::kv::Blocks;
use protocol::trace::TraceParent;
use serde_json::{Map, Value, json};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// The paths whose requests are recorded.
const ROUTES: [&str; 7] = [
    "/v1/chat/completions",
    "/v1/messages",
    "/v1/responses",
    "/v1/completions",
    "/v1/embeddings",
    "/v1/rerank",
    "/v1/responses/compact",
];
/// Requests that can be asked about, and for how long.
const KEPT: usize = 4096;
const KEPT_FOR: Duration = Duration::from_secs(3600);
/// Fewest digits of an id that name a request.
const PREFIX_MIN: u32 = 8;
/// Longest id of a client, as in OpenAI's API.
const CLIENT_ID_MAX: usize = 512;

/// The requests that have entered at a node.
pub struct Journal {
    latest: Mutex<VecDeque<SharedRecord>>,
    report: Box<dyn Fn(&SharedRecord) + Send + Sync>,
}

impl Default for Journal {
    fn default() -> Self {
        Self::new(|_| {})
    }
}

impl Journal {
    /// `report` is called on the request's own task.
    pub fn new(report: impl Fn(&SharedRecord) + Send + Sync + 'static) -> Self {
        Self { latest: Mutex::default(), report: Box::new(report) }
    }

    /// Up to so many with an accepted key, the newest first.
    pub fn latest(&self, most: usize) -> Vec<SharedRecord> {
        let latest = self.latest.lock();
        let is_kept =
            |it: &&SharedRecord| it.with(|it| it.arrived.elapsed() < KEPT_FOR) == Some(true);
        latest.iter().rev().take(most).filter(is_kept).cloned().collect()
    }

    /// The answer of `why-miss` about the request with this id, ours or its client's. Without a tenant it is for an
    /// admin, who may ask about all requests. Only a tenant is shown text, and only if `shows_text`.
    pub fn explain(&self, id: &str, tenant: Option<&TenantId>, shows_text: bool) -> Option<Value> {
        let digits = Some(id.len() as u32).filter(|it| (PREFIX_MIN..=32).contains(it));
        let prefix = digits.zip(u128::from_str_radix(id, 16).ok());
        let explain = |it: &mut Record| {
            let begins = |(own, (digits, prefix)): (RequestId, (u32, u128))| {
                own.0 >> (128 - 4 * digits) == prefix
            };
            let is_named =
                it.id.zip(prefix).is_some_and(begins) || it.client_id.as_deref() == Some(id);
            (is_named && (tenant.is_none() || it.tenant.as_ref() == tenant))
                .then(|| explanation(it, shows_text && tenant.is_some()))
        };
        self.latest(KEPT).iter().find_map(|it| it.with(explain)?)
    }

    pub(crate) fn forget(&self, purged: &Blocks) {
        let is_purged = |it: &mut Record| {
            it.tenant
                .as_ref()
                .is_some_and(|tenant| crate::misses::covers(purged, tenant, it.session.as_ref()))
        };
        self.latest.lock().retain(|it| it.with(is_purged) == Some(false));
    }
}

fn explanation(record: &Record, shows_text: bool) -> Value {
    let outcome = record.ended.map_or("running", Ended::name);
    let mut all =
        record.miss.as_ref().map_or(json!({"verdict": "It has no prompt that is cached."}), |it| {
            it.to_json(shows_text)
        });
    if record.ended > Some(Ended::Ok) {
        let cause = record.cause.map_or(String::new(), |it| format!(" ({it})"));
        let cached =
            all["verdict"].as_str().filter(|_| record.ttft.is_some()).unwrap_or("It got no token.");
        all["verdict"] = format!("The request's outcome is {outcome}{cause}. {cached}").into();
    }
    let ms = |time: Duration| json!(time.as_micros() as f64 / 1e3);
    let times: Map<_, _> =
        record.times().into_iter().map(|(name, time)| (name.into(), ms(time))).collect();
    let moves = record
        .attempts
        .iter()
        .filter_map(|it| Some(json!({"from": it.node.to_string(), "cause": it.cause?.name()})));
    for (name, value) in [
        ("request", json!(record.id.map(|it| it.to_string()))),
        ("client_request", json!(record.client_id)),
        ("tenant", json!(record.tenant)),
        ("outcome", json!(outcome)),
        ("time_ms", times.into()),
        ("moves", moves.collect()),
    ] {
        all[name] = value;
    }
    all
}

/// A request under way. It ends when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Recording(Arc<Open>);

struct Open {
    record: SharedRecord,
    journal: Arc<Journal>,
}

impl Drop for Open {
    fn drop(&mut self) {
        self.record.with(|it| {
            it.duration = Some(it.arrived.elapsed());
            it.ended.get_or_insert(Ended::Cancelled);
        });
        (self.journal.report)(&self.record);
    }
}

impl std::ops::Deref for Recording {
    type Target = SharedRecord;

    fn deref(&self) -> &SharedRecord {
        &self.0.record
    }
}

impl Recording {
    /// Keeps it from now on. Requests without a key must not displace the others.
    pub(crate) fn admitted(&self, id: RequestId, tenant: &TenantId) {
        self.with(|it| (it.id, it.tenant) = (Some(id), Some(tenant.clone())));
        let mut latest = self.0.journal.latest.lock();
        let oldest = if latest.len() == KEPT { latest.pop_front() } else { None };
        latest.push_back(self.0.record.clone());
        drop((latest, oldest));
    }
}

/// The outermost layer of the API. A handler takes the request's [`Recording`] from its extensions.
pub(crate) async fn record(
    State(journal): State<Arc<Journal>>,
    mut request: Request,
    next: Next,
) -> Response {
    let route = ROUTES.into_iter().find(|it| *it == request.uri().path());
    let Some(route) = route.filter(|_| request.method() == Method::POST) else {
        return next.run(request).await;
    };
    let headers = request.headers();
    let text = |name| {
        headers.get(name)?.to_str().ok().filter(|it| (1..=CLIENT_ID_MAX).contains(&it.len()))
    };
    let echoed = text("x-request-id").and_then(|it| HeaderValue::from_str(it).ok());
    let client_id = text("x-request-id").or(text("x-client-request-id")).map(String::from);
    let record = Record::new(route, client_id, text("traceparent").and_then(TraceParent::parse));
    let recording = Recording(Arc::new(Open {
        record: SharedRecord(Some(Arc::new(Mutex::new(record)))),
        journal,
    }));
    request.extensions_mut().insert(recording.clone());
    let mut response = next.run(request).await;
    let (status, is_streaming) = (response.status().as_u16(), Arc::strong_count(&recording.0) > 1);
    let named =
        || u128::from_str_radix(response.headers().get("request-id")?.to_str().ok()?, 16).ok();
    recording.with(|it| {
        it.cause = it.cause.or(response.extensions().get().copied().map(Kind::name));
        (it.status, it.id) = (status, it.id.or_else(|| named().map(RequestId)));
        it.ended = if status >= 400 {
            Some(Ended::of_error(status))
        } else {
            it.ended.or((!is_streaming).then_some(Ended::Ok))
        };
    });
    echoed.map(|id| response.headers_mut().insert("x-request-id", id));
    response
}
