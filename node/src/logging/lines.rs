//! Writes the log on a thread of its own, so that a reader that stops holds up no request.

use parking_lot::{Condvar, Mutex, MutexGuard};
use std::io::Write;
use std::time::Duration;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// Bytes that may wait. Further lines are dropped, and counted.
const WAITING_MAX: usize = 4 << 20;
/// How long frequent lines are collected for one write.
const GATHER: Duration = Duration::from_millis(20);
/// Longest wait for any other line to be written.
const WRITE_WITHIN: Duration = Duration::from_millis(200);

struct Queue {
    text: Vec<u8>,
    dropped: u64,
    /// Lines that were taken, written, and last waited for.
    taken: u64,
    written: u64,
    awaited: u64,
    /// A wait has timed out, and nothing was written since.
    is_stuck: bool,
}

static QUEUE: Mutex<Queue> = Mutex::new(Queue {
    text: Vec::new(),
    dropped: 0,
    taken: 0,
    written: 0,
    awaited: 0,
    is_stuck: false,
});
static TAKEN: Condvar = Condvar::new();
static WRITTEN: Condvar = Condvar::new();

pub(super) fn run() {
    let mut queue = QUEUE.lock();
    loop {
        TAKEN.wait_while(&mut queue, |it| it.written == it.taken);
        TAKEN.wait_while_for(&mut queue, |it| it.awaited <= it.written, GATHER);
        let (text, dropped, taken) =
            (std::mem::take(&mut queue.text), std::mem::take(&mut queue.dropped), queue.taken);
        MutexGuard::unlocked(&mut queue, || {
            let _ = std::io::stderr().write_all(&text);
            if dropped > 0 {
                tracing::warn!(target: "log", dropped, "lines of the log were dropped, because stderr was not read");
            }
        });
        (queue.written, queue.is_stuck) = (taken, false);
        WRITTEN.notify_all();
    }
}

/// Waits until all lines are written, unless the reader has stopped.
pub(crate) fn flush() {
    let mut queue = QUEUE.lock();
    let awaited = queue.taken;
    queue.awaited = awaited;
    TAKEN.notify_one();
    let is_waiting = |it: &mut Queue| it.written < awaited && !it.is_stuck;
    queue.is_stuck |= WRITTEN.wait_while_for(&mut queue, is_waiting, WRITE_WITHIN).timed_out();
}

/// Takes one line.
pub(super) struct Lines {
    /// Rare lines are written before their code goes on, so that a crash loses none.
    pub(super) waits: bool,
}

impl MakeWriter<'_> for Lines {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        Self { waits: self.waits }
    }

    fn make_writer_for(&self, line: &Metadata<'_>) -> Self {
        Self { waits: *line.level() <= Level::INFO && !["request", "log"].contains(&line.target()) }
    }
}

impl Write for Lines {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        let mut queue = QUEUE.lock();
        match queue.text.len() {
            WAITING_MAX.. => queue.dropped += 1,
            _ => queue.text.extend(line),
        }
        queue.taken += 1;
        if queue.text.len() == line.len() {
            TAKEN.notify_one();
        }
        drop(queue);
        self.waits.then(flush);
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
