//! Progress of a download: a bar on a terminal, a log line every few seconds elsewhere.

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use std::time::{Duration, Instant};

const LOG_EVERY: Duration = Duration::from_secs(5);
const STYLE: &str = "{msg} {wide_bar} {decimal_bytes} of {decimal_total_bytes}, {decimal_bytes_per_sec}, {eta} left";

/// The bar is cleared on drop.
pub(super) struct Progress {
    path: String,
    size: Option<u64>,
    bar: ProgressBar,
    logged: Instant,
}

impl Progress {
    /// Starts at the bytes that an earlier attempt left.
    pub(super) fn new(path: &str, size: Option<u64>, bytes: u64) -> Self {
        let bar = match (size, ProgressStyle::with_template(STYLE)) {
            (Some(size), Ok(style)) => ProgressBar::new(size).with_style(style),
            _ => ProgressBar::hidden(),
        };
        let bar = bar.with_message(path.to_owned()).with_position(bytes);
        // Keeps those bytes out of the rate.
        bar.tick();
        bar.reset_eta();
        Self {
            path: path.to_owned(),
            size,
            bar: bar.with_finish(ProgressFinish::AndClear),
            logged: Instant::now(),
        }
    }

    pub(super) fn set(&mut self, bytes: u64) {
        self.bar.set_position(bytes);
        if self.bar.is_hidden() && self.logged.elapsed() > LOG_EVERY {
            self.logged = Instant::now();
            let mb = |bytes: u64| bytes / 1_000_000;
            let of = self.size.map(mb);
            tracing::info!(file = self.path, mb = mb(bytes), of, "downloading");
        }
    }
}
