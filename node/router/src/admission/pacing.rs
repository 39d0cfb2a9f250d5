//! Keeping running conversations cached when they no longer fit in memory.
//!
//! Each uncached prompt then evicts a conversation, whose next turn evicts another, until nothing hits.
//! So once turns come back evicted, uncached prompts get only a part of the engine's time. The others
//! stay cached, and those that are held take their places one by one. No size of a tier enters this,
//! so it also works for an engine that keeps its cache to itself.

use super::{Arrival, Queue, Turn, Waiting};
use protocol::time::{Span, Time};

/// The longest that a request is held.
pub const HOLD_MAX: Span = Span::secs(300);
/// Weight of a new turn in the share of those that come back evicted.
const WEIGHT: f64 = 0.05;
/// Pacing begins at this share, and ends when no turn has come back evicted for so long.
const EVICTED_SHARE: f64 = 0.1;
const PACED_FOR: Span = Span::secs(60);
/// From one uncached prompt to the next, as a multiple of its prefill.
const SPACING: f64 = 4.0;
/// Requests are held only for the sake of cached turns, of which one must have come this recently.
const CACHED_WITHIN: Span = Span::secs(10);

#[derive(Debug, Default)]
pub(super) struct Pacing {
    evicted_share: f64,
    is_on: bool,
    last_evicted: Time,
    last_cached: Time,
    /// When the next uncached prompt may be admitted.
    next: Time,
}

impl Pacing {
    pub(super) fn arrived(&mut self, arrival: &Arrival, now: Time) {
        match arrival.turn {
            Turn::First => {}
            Turn::Cached => {
                self.last_cached = now;
                self.evicted_share *= 1.0 - WEIGHT;
            }
            Turn::Evicted => {
                self.last_evicted = now;
                self.evicted_share += WEIGHT * (1.0 - self.evicted_share);
                self.is_on |= self.evicted_share > EVICTED_SHARE;
            }
        }
        self.is_on &= now.since(self.last_evicted) < PACED_FOR;
    }

    pub(super) fn admitted(&mut self, arrival: &Arrival, now: Time) {
        if self.applies_to(arrival) {
            self.next = now + Span::from_ms(arrival.prefill.as_ms() * SPACING);
        }
    }

    /// Neither an answer under way nor a raised priority is held.
    pub(super) fn applies_to(&self, arrival: &Arrival) -> bool {
        self.is_on && arrival.turn != Turn::Cached && !arrival.resumes && arrival.class() <= (0, 0)
    }
}

impl Queue {
    /// Whether a request is held now. It is let go at half of its client's patience.
    pub(super) fn is_paced(&self, Waiting { arrival, arrived, .. }: &Waiting, now: Time) -> bool {
        let Pacing { next, last_cached, .. } = self.pacing;
        let patience = arrival.patience.first_token.into_iter().chain(arrival.patience.answer);
        let most = patience.map(|it| Span(it.0 / 2)).fold(HOLD_MAX, Span::min);
        let is_cached = |it: &super::Running| it.arrival.turn == Turn::Cached;
        self.pacing.applies_to(arrival)
            && now < next
            && now.since(*arrived) < most
            && (now.since(last_cached) < CACHED_WITHIN || self.running.values().any(is_cached))
    }
}
