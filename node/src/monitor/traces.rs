//! Sends traces to an OTLP collector over HTTP. A slow one loses traces, and holds up no request.

use super::spans::{self, Batch};
use crate::config::{LiveConfig, OtlpConfig};
use frontend::{Record, SharedRecord};
use parking_lot::Mutex;
use protocol::id::NodeId;
use protocol::trace::TraceParent;
use serde_json::Value;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Most traces that wait, and of one request to the collector, which then has about 1 MB.
const WAITING_MAX: usize = 8192;
const BATCH_MAX: usize = 400;
/// How long traces are collected for a batch.
const GATHER: Duration = Duration::from_millis(200);
const SEND_WITHIN: Duration = Duration::from_secs(10);
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// What a node that stops spends on its last traces.
const LAST_WITHIN: Duration = Duration::from_secs(1);

const CHECK_ENDPOINT: &str = "check that otlp.endpoint names its HTTP port, usually 4318";

pub(crate) struct Exporter {
    config: LiveConfig,
    node: NodeId,
    waiting: Mutex<VecDeque<SharedRecord>>,
    offered: Notify,
    /// Traces that were sent and dropped.
    pub(crate) counts: [AtomicU64; 2],
    /// Why the last batch was not sent.
    failure: Mutex<Option<String>>,
}

/// The error, and whether to try again.
type Failure = (String, bool);

impl Exporter {
    pub(crate) fn new(config: LiveConfig, node: NodeId) -> Self {
        let (waiting, offered, counts, failure) = Default::default();
        Self { config, node, waiting, offered, counts, failure }
    }

    /// A request's own span, if it is traced. A client's decision wins.
    fn span_of(&self, record: &Record) -> Option<TraceParent> {
        let OtlpConfig { endpoint, sample_percent, .. } = &self.config.load().otlp;
        let root = spans::root(record).filter(|_| !endpoint.is_empty())?;
        let is_drawn = ((root.span % 1_000_000) as f64) < sample_percent * 1e4;
        record.parent.map_or(is_drawn, |it| it.sampled).then_some(root)
    }

    /// The span under which an engine records its own.
    pub(crate) fn parent_for_engine(&self, record: &Record) -> Option<TraceParent> {
        self.span_of(record).or(record.parent)
    }

    pub(super) fn offer(&self, record: &Record, shared: &SharedRecord) {
        if self.span_of(record).is_none() {
            return;
        }
        let mut waiting = self.waiting.lock();
        if waiting.len() >= WAITING_MAX {
            self.counts[1].fetch_add(1, Ordering::Relaxed);
            return;
        }
        if waiting.is_empty() {
            self.offered.notify_one();
        }
        waiting.push_back(shared.clone());
    }

    pub(crate) fn warning(&self) -> Option<String> {
        let why =
            self.failure.lock().clone().filter(|_| !self.config.load().otlp.endpoint.is_empty())?;
        Some(format!("traces are not exported: {why}"))
    }

    pub(crate) async fn run(&self, stop: CancellationToken) {
        let mut client = None;
        let exporting = async {
            loop {
                self.offered.notified().await;
                tokio::time::sleep(GATHER).await;
                self.flush(&mut client).await;
            }
        };
        stop.run_until_cancelled(exporting).await;
        let _ = tokio::time::timeout(LAST_WITHIN, self.flush(&mut client)).await;
    }

    async fn flush(&self, client: &mut Option<reqwest::Client>) {
        loop {
            let records: Vec<_> = self.waiting.lock().iter().take(BATCH_MAX).cloned().collect();
            if records.is_empty() {
                return;
            }
            let sent = self.send(client, &records).await;
            let why = sent.as_ref().err().map(|it| it.0.clone());
            if std::mem::replace(&mut *self.failure.lock(), why).is_none() {
                self.warning().inspect(|warning| tracing::warn!("{warning}"));
            }
            if let Err((_, true)) = sent {
                tokio::time::sleep(RETRY_AFTER).await;
                continue;
            }
            self.counts[usize::from(sent.is_err())]
                .fetch_add(records.len() as u64, Ordering::Relaxed);
            self.waiting.lock().drain(..records.len());
            if records.len() < BATCH_MAX {
                tokio::time::sleep(GATHER).await;
            }
        }
    }

    async fn send(
        &self,
        client: &mut Option<reqwest::Client>,
        records: &[SharedRecord],
    ) -> Result<(), Failure> {
        let config = self.config.load().otlp.clone();
        let url = config.url().map_err(|why| (why, false))?;
        let client = match client {
            Some(client) => client,
            None => client
                .insert(crate::engines::external::client().map_err(|error| (error.line(), false))?),
        };
        let mut batch = Batch::new(self.node);
        for some in records.chunks(32) {
            some.iter().for_each(|it| _ = it.with(|record| batch.add(record)));
            tokio::task::yield_now().await;
        }
        let mut request =
            client.post(url).header("content-type", "application/json").timeout(SEND_WITHIN);
        if let Some(key) = config.key().map_err(|why| (why, true))? {
            request = request.bearer_auth(&*key);
        }
        let unreached = |error: reqwest::Error| {
            match error.is_timeout() {
            true => ("the collector does not answer in time; check its load, or lower otlp.sample_percent".into(), true),
            false => (format!("the collector cannot be reached; {CHECK_ENDPOINT}"), true),
        }
        };
        let mut answer = request.body(batch.finish()).send().await.map_err(unreached)?;
        let (status, body) =
            (answer.status(), answer.chunk().await.ok().flatten().unwrap_or_default());
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let rejected = body["partialSuccess"]["rejectedSpans"].to_string();
        let (remedy, retries) = match status.as_u16() {
            200..300 if !rejected.contains(|it| matches!(it, '1'..='9')) => return Ok(()),
            200..300 => ("it rejects some spans, and its log says why", false),
            401 | 403 => ("put its token in otlp.key_file", false),
            429 | 502..=504 => ("check its load", true),
            _ => (CHECK_ENDPOINT, false),
        };
        Err((format!("the collector answers {status}; {remedy}"), retries))
    }
}
