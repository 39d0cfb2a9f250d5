//! When an engine that died is started again.

use protocol::time::Span;

const FIRST: Span = Span::millis(100);
const LONGEST: Span = Span::secs(10);
/// An engine that ran for so long has recovered.
const RECOVERED_AFTER: Span = Span::secs(60);

/// The waits before the restarts of one engine. They double while it keeps dying.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backoff(Span);

impl Backoff {
    /// The wait after an engine ran for `ran`.
    pub fn after(&mut self, ran: Span) -> Span {
        self.0 = if ran >= RECOVERED_AFTER { FIRST } else { (self.0 * 2).clamp(FIRST, LONGEST) };
        self.0
    }

    /// The wait after a start that failed in `took`. Asking an absent server costs next to nothing, and
    /// loading a model does not.
    pub fn after_failed_start(took: Span) -> Span {
        (took * 10).clamp(Span::secs(1), LONGEST)
    }
}
