//! Progress of a download: a bar on a terminal, a log line every few seconds elsewhere.

use super::fetch::Remote;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use std::time::{Duration, Instant};

const LOG_EVERY: Duration = Duration::from_secs(5);
const STYLE: &str = "{msg} {wide_bar} {decimal_bytes} of {decimal_total_bytes}, {decimal_bytes_per_sec}, {eta} left";

/// The bar is cleared on drop.
pub(super) struct Progress<'a> {
    file: &'a Remote,
    bar: ProgressBar,
    logged: Instant,
}

impl<'a> Progress<'a> {
    /// Starts at the bytes that an earlier attempt left.
    pub(super) fn new(file: &'a Remote, bytes: u64) -> Self {
        let bar = match (file.size, ProgressStyle::with_template(STYLE)) {
            (Some(size), Ok(style)) => ProgressBar::new(size).with_style(style),
            _ => ProgressBar::hidden(),
        };
        let bar = bar.with_message(file.path.clone()).with_position(bytes);
        // Keeps those bytes out of the rate.
        bar.tick();
        bar.reset_eta();
        Self { file, bar: bar.with_finish(ProgressFinish::AndClear), logged: Instant::now() }
    }

    pub(super) fn set(&mut self, bytes: u64) {
        self.bar.set_position(bytes);
        if self.bar.is_hidden() && self.logged.elapsed() > LOG_EVERY {
            self.logged = Instant::now();
            let mb = |bytes: u64| bytes / 1_000_000;
            let of = self.file.size.map(mb);
            tracing::info!(file = self.file.path, mb = mb(bytes), of, "downloading");
        }
    }
}
