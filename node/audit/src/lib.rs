//! A node's audit log: a hash chain of JSON lines, and the thread that writes the node's events to it.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::indexing_slicing)] // does I/O

mod chain;
mod files;
#[cfg(test)]
mod tests;

pub use chain::{Check, Head};
pub use files::Page;

use files::Log;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::json;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tiers::Records;
use tokio::sync::broadcast::{self, error::TryRecvError};
use tokio::sync::oneshot;

/// An event is on disk within this time.
const SYNC_EVERY: Duration = Duration::from_secs(1);
const TRIM_EVERY: Duration = Duration::from_secs(3600);
/// Calls that may wait for the disk.
const CALLS_MAX: usize = 256;

/// An event with its time. It serialises to an object whose field `event` names it.
pub type Timed<E> = Arc<(SystemTime, E)>;

/// Answered when all earlier events are written.
enum Call {
    Flush(oneshot::Sender<()>),
    Page(Option<u64>, oneshot::Sender<io::Result<Page>>),
}

/// The running log. Dropping it writes the remaining events.
pub struct Audit {
    calls: mpsc::SyncSender<Call>,
    keep: Arc<Mutex<Duration>>,
    failure: Arc<Mutex<Option<String>>>,
    /// Declared after `calls`, whose end stops the thread.
    _writer: Thread,
}

/// Joined on drop, so that the remaining events are written.
struct Thread(Option<std::thread::JoinHandle<()>>);

impl Drop for Thread {
    fn drop(&mut self) {
        self.0.take().map(std::thread::JoinHandle::join);
    }
}

/// Milliseconds since 1970 as RFC 3339, in UTC.
pub fn time(unix_ms: u64) -> String {
    let time =
        i64::try_from(unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    format!("{:.3}", time.unwrap_or_default())
}

fn time_of(at: SystemTime) -> String {
    time(at.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64))
}

struct Writer<E> {
    log: Log,
    events: broadcast::Receiver<Timed<E>>,
    /// Events that were dropped and that the log does not mention yet.
    lost: u64,
    keep: Arc<Mutex<Duration>>,
    failure: Arc<Mutex<Option<String>>>,
}

impl<E: Serialize> Writer<E> {
    /// Appends the events that have come so far, and syncs.
    fn write(&mut self) -> io::Result<()> {
        for _ in 0..self.events.len() {
            match self.events.try_recv() {
                Ok(_) if self.log.is_full() => self.lost += 1,
                Ok(timed) => self.log.append(timed.0, &timed.1),
                Err(TryRecvError::Lagged(missed)) => self.lost += missed,
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
            }
        }
        if self.lost > 0 && !self.log.is_full() {
            let lost = json!({ "event": "audit_lost", "entries": std::mem::take(&mut self.lost) });
            self.log.append(SystemTime::now(), &lost);
        }
        self.log.sync()
    }

    fn run(mut self, calls: &mpsc::Receiver<Call>) {
        let mut trimmed = None::<Instant>;
        loop {
            let call = calls.recv_timeout(SYNC_EVERY);
            let mut result = self.write();
            if trimmed.is_none_or(|at| at.elapsed() > TRIM_EVERY) {
                self.log.keep = *self.keep.lock();
                (result, trimmed) = (result.and_then(|()| self.log.trim()), Some(Instant::now()));
            }
            let failure = result.as_ref().err().map(|error| {
                format!("the audit log cannot be written ({error}); free up or repair the data folder's disk")
            });
            let before = std::mem::replace(&mut *self.failure.lock(), failure.clone());
            failure.iter().filter(|_| before.is_none()).for_each(|text| tracing::error!("{text}"));
            match call {
                Ok(Call::Flush(reply)) => _ = reply.send(()),
                Ok(Call::Page(file, reply)) => {
                    drop(reply.send(result.and_then(|()| self.log.page(file))));
                }
                Err(mpsc::RecvTimeoutError::Timeout) => {}
                Err(mpsc::RecvTimeoutError::Disconnected) => return,
            }
        }
    }
}

impl Audit {
    /// Opens the log in `dir` and writes all `events` to it. Entries are kept at least for `keep`.
    pub fn start<E: Serialize + Send + Sync + 'static>(
        dir: PathBuf,
        records: Arc<Records>,
        keep: Duration,
        events: broadcast::Receiver<Timed<E>>,
    ) -> io::Result<Self> {
        let (log, failure) = (Log::open(dir, records, keep)?, Arc::<Mutex<_>>::default());
        let keep = Arc::new(Mutex::new(keep));
        let writer = Writer { log, events, lost: 0, keep: keep.clone(), failure: failure.clone() };
        let (calls, asked) = mpsc::sync_channel(CALLS_MAX);
        let thread = std::thread::Builder::new().name("audit".into());
        Ok(Self {
            calls,
            keep,
            failure,
            _writer: Thread(Some(thread.spawn(move || writer.run(&asked))?)),
        })
    }

    /// Changes how long entries are kept.
    pub fn keep_for(&self, keep: Duration) {
        *self.keep.lock() = keep;
    }

    /// Why the log cannot be written now, with the remedy.
    pub fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Writes all earlier events, unless the disk fails or stalls.
    pub async fn flush(&self) {
        let (reply, written) = oneshot::channel();
        if self.calls.try_send(Call::Flush(reply)).is_ok() {
            let _ = written.await;
        }
    }

    /// Writes all earlier events, then reads one file, by default the last.
    pub async fn page(&self, file: Option<u64>) -> Result<Page, String> {
        let (reply, page) = oneshot::channel();
        self.calls
            .try_send(Call::Page(file, reply))
            .map_err(|_| "the audit log is behind; try again")?;
        let page = page.await.map_err(|error| error.to_string())?;
        page.map_err(|error| format!("the audit log cannot be used: {error}"))
    }
}
