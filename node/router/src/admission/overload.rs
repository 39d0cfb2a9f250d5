//! Which requests cannot be served in time.
//!
//! A request that would wait longer than its client does is refused. Most clients do not tell, and a
//! batch that arrives at once should be served whole. So the queue is cut short only when it has kept
//! growing for seconds: then arrivals outrun the engine, and waiting would not help.

use super::{Arrival, Out, Queue, Running, Turn, Waiting};
use protocol::id::RequestId;
use protocol::time::{Span, Time};

/// The growth of the queue is counted in periods, up to so many requests in each.
const PERIOD: Span = Span::secs(1);
const GROWTH_MAX: f64 = 8.0;
/// This much growth means overload. At four fifths of the capacity it does not come by chance.
const OVERLOAD_GROWTH: f64 = 20.0;
/// A queue with a shorter wait is no overload, however it grows.
const HARMLESS_WAIT: Span = Span::secs(2);
/// The longest wait during an overload: for a new conversation, and for a running one.
const SHORT_WAIT: Span = Span::secs(1);
const TURN_WAIT: Span = Span::secs(30);
/// An overload ends when nothing has been refused for so long.
const CALM: Span = Span::secs(2);
/// The share of a client's patience that is planned with.
const PLANNED: f64 = 0.9;
/// A smaller batch is kept for so long after an answer was too slow.
const BATCH_LIMIT_FOR: Span = Span::secs(60);

#[derive(Debug, Default)]
pub(super) struct Overload {
    /// When the queue began to grow, and by how much in the periods since.
    growing_since: Time,
    growth: f64,
    /// The start of this period, and its arrivals less its first tokens.
    period: Time,
    surplus: f64,
    until: Time,
    /// A batch in which answers end before their clients leave, and until when it applies.
    batch: Option<(usize, Time)>,
}

impl Overload {
    /// Counts an arrival, and returns whether the queue has kept growing.
    fn grows(&mut self, now: Time) -> bool {
        // Only new growth begins the next overload: agents that wait for their answers keep a queue
        // long, but not growing.
        if now < self.until {
            (self.growth, self.period, self.surplus) = (0.0, now, 0.0);
        }
        let growth = (self.growth + self.surplus.min(GROWTH_MAX)).clamp(0.0, OVERLOAD_GROWTH);
        if now >= self.period + PERIOD {
            (self.growth, self.period, self.surplus) = (growth, now, 0.0);
        }
        self.surplus += 1.0;
        growth >= OVERLOAD_GROWTH
    }

    pub(super) fn started(&mut self) {
        self.surplus -= 1.0;
    }

    /// Steps get slower as the batch grows, so even without a queue all answers can be too late.
    pub(super) fn ended(&mut self, ended: &Running, others: usize, now: Time) {
        let Some(patience) = ended.arrival.patience.answer else { return };
        let share = |since: Time| now.since(since).as_ms() / patience.as_ms().max(1.0);
        self.batch.take_if(|(_, until)| now >= *until);
        if share(ended.arrived) >= 0.95 && share(ended.since) >= 0.5 {
            let known = self.batch.map_or(usize::MAX, |(size, _)| size - 1);
            self.batch = Some((known.min(others).max(1), now + BATCH_LIMIT_FOR));
        } else if let Some((size, _)) = self.batch.as_mut().filter(|_| share(ended.arrived) < 0.7) {
            *size += 1;
        }
    }
}

impl Queue {
    /// Whether it refuses requests because they keep arriving faster than they are served.
    pub fn is_overloaded(&self, now: Time) -> bool {
        now < self.overload.until
    }

    /// How long a request runs. Before the first has ended, at least as long as the oldest has.
    fn run_time(&self, now: Time) -> Span {
        let oldest = || self.running.values().map(|it| now.since(it.since)).max();
        if self.runs_ms > 0.0 { Span::from_ms(self.runs_ms) } else { oldest().unwrap_or_default() }
    }

    /// The time until a batch slot is free and the prompts before it are computed, and how many wait before it.
    fn expected_wait(&self, entry: &Waiting, now: Time) -> (Span, usize) {
        let own = &entry.arrival;
        let is_passed = |it: &Arrival| {
            own.turn == Turn::Cached && it.turn != Turn::Cached && it.class() == own.class()
        };
        let before = self.order.range(..entry.key).filter_map(|(_, id)| self.waiting.get(id));
        let before = before.map(|it| &it.arrival).filter(|it| !is_passed(it));
        let prefilling = self.running.values().filter(|it| it.started.is_none());
        // Engines share their steps between prompts, so a long one does not hold up a short one.
        let prefills = before.clone().chain(prefilling.map(|it| &it.arrival));
        let prefills: f64 = prefills.map(|it| it.prefill.min(own.prefill).as_ms()).sum();
        let (before, window) = (before.count(), self.config.window.max(1) as usize);
        let lacking = (self.running.len() + before + 1).saturating_sub(window);
        let slot = self.run_time(now).as_ms() * lacking as f64 / window as f64;
        (Span::from_ms(slot.max(prefills)), before + self.prefilling().saturating_sub(1))
    }

    fn prefilling(&self) -> usize {
        self.running.values().filter(|it| it.started.is_none()).count()
    }

    /// Whether its client would leave before it is served.
    fn outlasts_patience(&self, arrival: &Arrival, wait: Span, now: Time) -> bool {
        let exceeds = |patience: Option<Span>, then: Span| {
            let limit = patience.map_or(f64::INFINITY, |it| it.as_ms() * PLANNED);
            wait > Span::ZERO && (wait + then).as_ms() > limit
        };
        let batch = self.overload.batch.filter(|(_, until)| now < *until);
        let others = self.running.len() + self.waiting.len() - 1;
        let crowds = |(size, _)| size < self.config.window as usize && others >= size;
        exceeds(arrival.patience.first_token, arrival.prefill)
            || exceeds(arrival.patience.answer, self.run_time(now).max(arrival.prefill))
            || arrival.patience.answer.is_some() && batch.is_some_and(crowds)
    }

    /// Whether its wait is bounded at all: not in mid-answer, and not within its tenant's share.
    fn may_refuse(&self, arrival: &Arrival) -> bool {
        let same = |it: &&Waiting| it.arrival.share == arrival.share;
        let waiting = || self.waiting.values().filter(same).count() as u64;
        let is_owed = || self.is_within_share(arrival, &self.running_by_tenant(), waiting());
        !(arrival.resumes || arrival.share.is_some() && is_owed())
    }

    /// Refuses a newcomer that cannot be served in time. At the start of an overload, it also refuses
    /// those that have just queued up.
    pub(super) fn refuse_late(&mut self, now: Time, id: RequestId, outbox: &mut Vec<Out>) {
        let Some(entry) = self.waiting.get(&id).copied() else { return };
        let (wait, before) = self.expected_wait(&entry, now);
        if self.waiting.len() == 1 && wait < SHORT_WAIT {
            let Overload { until, batch, .. } = self.overload;
            self.overload =
                Overload { growing_since: now, period: now, until, batch, ..Default::default() };
        }
        if self.overload.grows(now) && wait > HARMLESS_WAIT && !self.is_overloaded(now) {
            self.overload.until = now + CALM;
            let since = self.overload.growing_since;
            let others =
                self.waiting.values().filter(|it| it.arrived >= since && it.arrival.id != id);
            for other in others.copied().collect::<Vec<_>>() {
                let (wait, before) = self.expected_wait(&other, now);
                self.cut(&other.arrival, wait + now.since(other.arrived), before, now, outbox);
            }
            return self.refuse_late(now, id, outbox);
        }
        if self.outlasts_patience(&entry.arrival, wait, now) && self.may_refuse(&entry.arrival) {
            self.refuse(id, wait.max(SHORT_WAIT), outbox);
        } else if self.is_overloaded(now) {
            self.cut(&entry.arrival, wait, before, now, outbox);
        }
    }

    /// Refuses a request that would wait too long for an overload. A negative priority says that it can wait.
    fn cut(
        &mut self,
        arrival: &Arrival,
        wait: Span,
        before: usize,
        now: Time,
        outbox: &mut Vec<Out>,
    ) {
        let most = if arrival.turn == Turn::First { SHORT_WAIT } else { TURN_WAIT };
        // One in line keeps even a slow engine busy.
        let is_late = wait > most && before > 0 && arrival.priority >= 0;
        if is_late && !self.pacing.applies_to(arrival) && self.may_refuse(arrival) {
            let turnover = self.run_time(now).as_ms() / f64::from(self.config.window.max(1));
            self.overload.until = now + CALM.max(Span::from_ms(2.0 * turnover));
            self.refuse(arrival.id, wait, outbox);
        }
    }
}
