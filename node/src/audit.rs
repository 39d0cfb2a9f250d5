//! The node's audit log: pins, priorities, purges, what left the cache and why, and admin calls.
//! It names tenants, sessions and API keys, and holds no text and no token of a prompt.

pub(crate) mod chain;
mod files;

use crate::clock::Clock;
use crate::node::Node;
use common::CliError;
use protocol::prompt::{Prompt, RangeClaim};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};
use tiers::Records;
use tokio::sync::oneshot;

/// Entries that may wait for the disk.
const WAITING_MAX: usize = 65_536;
/// An entry is on disk within this time.
const SYNC_EVERY: Duration = Duration::from_secs(1);
const TRIM_EVERY: Duration = Duration::from_secs(3600);
/// Between two entries about the blocks that have left.
const REMOVALS_EVERY: Duration = Duration::from_secs(60);

enum Work {
    Note(u64, &'static str, Value),
    /// Write all, then read a file.
    Read(Option<u64>, oneshot::Sender<std::io::Result<Value>>),
}

pub(crate) struct Audit {
    work: mpsc::SyncSender<Work>,
    /// Entries that were dropped; the log says so when it can.
    lost: Arc<AtomicU64>,
    /// The counts of blocks that had left at the last entry about them.
    removals: Mutex<BTreeMap<String, u64>>,
    failure: Arc<Mutex<Option<String>>>,
    /// After `work`, whose end it waits for.
    _writer: Writer,
}

/// The thread has the node's records, and RocksDB must be closed before the process ends.
struct Writer(Option<std::thread::JoinHandle<()>>);

impl Drop for Writer {
    fn drop(&mut self) {
        self.0.take().map(std::thread::JoinHandle::join);
    }
}

/// RFC 3339, in UTC.
pub(crate) fn time(unix_ms: u64) -> String {
    let time =
        i64::try_from(unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    format!("{:.3}", time.unwrap_or_default())
}

fn write(
    mut log: files::Log,
    work: &mpsc::Receiver<Work>,
    lost: &AtomicU64,
    failure: &Mutex<Option<String>>,
) {
    let (mut synced, mut trimmed) = (Instant::now(), None::<Instant>);
    loop {
        let reader = match work.recv_timeout(SYNC_EVERY.saturating_sub(synced.elapsed())) {
            Ok(Work::Note(..)) if log.is_full() => {
                lost.fetch_add(1, Ordering::Relaxed);
                None
            }
            Ok(Work::Note(unix_ms, event, fields)) => {
                log.append(unix_ms, event, fields);
                None
            }
            Ok(Work::Read(file, reader)) => Some((file, reader)),
            Err(mpsc::RecvTimeoutError::Timeout) => None,
            Err(mpsc::RecvTimeoutError::Disconnected) => return drop(log.sync()),
        };
        if reader.is_none() && synced.elapsed() < SYNC_EVERY {
            continue;
        }
        if !log.is_full() && lost.load(Ordering::Relaxed) > 0 {
            log.append(
                Clock::unix_ms(),
                "audit_lost",
                json!({ "entries": lost.swap(0, Ordering::Relaxed) }),
            );
        }
        let mut result = log.sync();
        if trimmed.is_none_or(|at| at.elapsed() > TRIM_EVERY) {
            (result, trimmed) = (result.and_then(|()| log.trim()), Some(Instant::now()));
        }
        let now = result.as_ref().err().map(|error| {
            format!("the audit log cannot be written ({error}); free up or repair the data folder's disk")
        });
        let mut known = failure.lock().unwrap_or_else(PoisonError::into_inner);
        now.iter().filter(|_| known.is_none()).for_each(|text| tracing::error!("{text}"));
        (*known, synced) = (now, Instant::now());
        drop(known);
        if let Some((file, reader)) = reader {
            let _ = reader.send(result.and_then(|()| log.page(file)));
        }
    }
}

impl Audit {
    pub(crate) fn start(
        data_dir: &Path,
        records: Arc<Records>,
        keep_days: u32,
    ) -> Result<Self, CliError> {
        let (dir, keep) =
            (data_dir.join("audit"), Duration::from_secs(u64::from(keep_days) * 86_400));
        let unusable = |error| {
            CliError::new(
                format!("cannot use {}: {error}", dir.display()),
                "check the folder and its disk",
            )
        };
        let log = files::Log::open(dir.clone(), records, keep).map_err(unusable)?;
        let ((work, inbox), lost) = (mpsc::sync_channel(WAITING_MAX), Arc::<AtomicU64>::default());
        let failure = Arc::<Mutex<_>>::default();
        let (counted, told) = (lost.clone(), failure.clone());
        let thread = std::thread::Builder::new().name("audit".into());
        let thread = thread.spawn(move || write(log, &inbox, &counted, &told)).map_err(unusable)?;
        Ok(Self { work, lost, removals: Mutex::default(), failure, _writer: Writer(Some(thread)) })
    }

    /// Why it cannot be written now, for people.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn note(&self, event: &'static str, fields: Value) {
        if self.work.try_send(Work::Note(Clock::unix_ms(), event, fields)).is_err() {
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Notes a request that has a priority, a pin, a ranked range or a `max_age`.
    pub(crate) fn request(&self, prompt: &Prompt, key: &str) {
        let hints = &prompt.hints;
        let special = |it: &&RangeClaim| {
            it.claim.ttl.or(it.claim.max_age).is_some() || it.claim.priority != hints.priority
        };
        let claim = |RangeClaim { start, end, claim }: &RangeClaim| {
            let [ttl_ms, max_age_ms] =
                [claim.ttl, claim.max_age].map(|span| span.map(|it| it.0 / 1_000_000));
            let end = (*end as usize).min(prompt.tokens.len());
            json!({ "start": start, "end": end, "priority": claim.priority, "ttl_ms": ttl_ms, "max_age_ms": max_age_ms })
        };
        let claims: Vec<Value> = hints.claims.iter().filter(special).map(claim).collect();
        if hints.priority != 0 || hints.strict_priority != 0 || !claims.is_empty() {
            self.note("request", json!({
                "request": prompt.id.to_string(), "tenant": prompt.tenant, "key": key, "session": prompt.session,
                "priority": hints.priority, "strict_priority": hints.strict_priority, "claims": claims,
            }));
        }
    }

    /// See [`files::Log::page`]. All earlier entries are on disk then.
    pub(crate) async fn page(&self, file: Option<u64>) -> Result<Value, String> {
        let (reader, page) = oneshot::channel();
        self.work
            .try_send(Work::Read(file, reader))
            .map_err(|_| "the audit log is behind; try again")?;
        let page = page.await.map_err(|error| error.to_string())?;
        page.map_err(|error| format!("the audit log cannot be used: {error}"))
    }
}

impl Node {
    /// Notes the blocks that have left since the last time, and the pins that found no budget.
    pub(crate) async fn audit_removals(&self) {
        let (mut totals, stores) =
            (BTreeMap::<String, u64>::new(), crate::admin::status::store_stats(self).await);
        let tiers = || stores.iter().flat_map(|stats| &stats.tiers);
        for tier in tiers() {
            let counts = kvstore::Removal::ALL
                .into_iter()
                .zip(tier.removed)
                .chain([("pin_refused", tier.pins_refused)]);
            for (why, count) in counts {
                *totals
                    .entry(format!("{}_{why}", crate::admin::metrics::tier_name(tier.tier)))
                    .or_default() += count;
            }
        }
        let mut before = self.audit.removals.lock().unwrap_or_else(PoisonError::into_inner);
        let since = |(what, total): (String, u64)| {
            let more = total.saturating_sub(before.insert(what.clone(), total).unwrap_or(0));
            (more > 0).then_some((what, more))
        };
        let blocks: BTreeMap<_, _> = totals.into_iter().filter_map(since).collect();
        if !blocks.is_empty() {
            let late_ms = tiers().map(|tier| tier.overdue).max().unwrap_or_default().as_ms();
            self.audit.note("retention", json!({ "blocks": blocks, "max_age_late_ms": late_ms }));
        }
    }
}

pub(crate) async fn watch_removals(node: Arc<Node>) {
    loop {
        tokio::time::sleep(REMOVALS_EVERY).await;
        node.audit_removals().await;
    }
}
