//! The queue in front of one engine, on its own node: who is admitted next, who waits, who is
//! refused.
//!
//! **Order.** Strict tier first (higher tiers always before lower ones). Within a tier by due time:
//! arrival, minus [`Config::ageing`] per unit of priority, so that waiting raises a request as
//! priority does. The credit or debit of priority is at most half the [`Config::starvation`] bound.
//! Due times are compared in steps of [`Config::step`]; within one step the least uncached work
//! goes first, then the earlier arrival.
//!
//! **Starvation bound.** Within its tier, no request is overtaken by one that arrives more than
//! `starvation + step` later, whatever their priorities and sizes.
//!
//! **Bounds.** At most [`Config::max_waiting`] requests with [`Config::max_waiting_tokens`] uncached
//! tokens wait. Over that, the lowest class (tier, then priority; of equals the latest) is refused
//! with [`Refusal::Busy`]; a newcomer is refused itself unless it is of a higher class. One request
//! larger than the token bound may wait alone.
//!
//! **Time.** A newcomer that would have to wait is refused if its client would leave first, or if the
//! engine is overloaded: see [`overload`].
//!
//! **Conversations.** A cached turn goes before other requests of its class, unless one in the queue
//! starves. While conversations evict each other, uncached requests are held: see [`pacing`].
//!
//! **Prefills.** A guest engine queues what it cannot run yet, where it can no longer be reordered.
//! So with [`Config::prefill_tokens`] only about one step's work is admitted beyond the requests
//! that have their first token: 32 short prompts, and long ones up to that many tokens. Short and
//! long prompts do not wait for each other, and a long one counts as a quarter of the limit at most.
//!
//! **Tokens.** A server that fails all its requests when they outgrow its cache gets no more than
//! [`In::Tokens`] at once. The next in order waits for room, and holds back those after it.
//!
//! **Shares.** A tenant with a [`Share`] that runs less than that part of the window is admitted first,
//! whatever its class; the starvation bound holds among all other admissions. Within its share it is
//! not preempted, and within that part of the bounds it is shed last.
//!
//! **Preemption.** When an admitted request finds no KV slots, a running one of a lower class ends its
//! attempt, one at a time, and goes on later or elsewhere. Until the former has slots, it holds back
//! lower classes, but none for longer than the starvation bound. After a second it also holds back later
//! arrivals of its own class, and after the starvation bound those of its whole tier. Otherwise small
//! prompts would keep a large one out for ever.
//!
//! **Running alone.** When it is the turn of an [`Arrival::alone`], nobody is admitted until the
//! engine is empty, and nobody else until it has ended.

use protocol::event::EngineLoad;
use protocol::id::RequestId;
use protocol::machine::Machine;
use protocol::prompt::{Patience, Refusal};
use protocol::time::{Span, Time};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

pub mod overload;
pub mod pacing;
mod preemption;
mod shares;
#[cfg(test)]
mod tests;

/// Settings of a queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Config {
    /// Requests that may run at once.
    pub window: u32,
    /// See the module's documentation; 0 is no limit.
    pub prefill_tokens: u32,
    /// Requests that may wait.
    pub max_waiting: usize,
    /// Uncached prompt tokens that may wait.
    pub max_waiting_tokens: u64,
    /// Waiting time that one unit of priority is worth.
    pub ageing: Span,
    /// See the module's documentation.
    pub starvation: Span,
    /// Arrivals this close together are ordered by work.
    pub step: Span,
}

impl Default for Config {
    /// 16 at once, 256 waiting with 2 million tokens, one second per unit of priority, a bound of
    /// 60 seconds, steps of 250 ms.
    fn default() -> Self {
        Self {
            window: 16,
            prefill_tokens: 0,
            max_waiting: 256,
            max_waiting_tokens: 2_000_000,
            ageing: Span::secs(1),
            starvation: Span::secs(60),
            step: Span::millis(250),
        }
    }
}

/// What can happen to a queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum In {
    /// A request wants to run.
    Arrive(Arrival),
    /// An admitted request found no KV slots.
    Short(RequestId),
    /// It wants to look for them again, which another [`Out::Admit`] answers. From a request that
    /// waits, it only says that time has passed.
    Again(RequestId),
    /// It has them.
    Leased(RequestId),
    /// An admitted request has its first token.
    Started(RequestId),
    /// An admitted request has ended, in whatever way.
    Done(RequestId),
    /// The caller went away: forgotten if it waits, [`In::Done`] if it runs.
    Cancel(RequestId),
    /// Another running limit.
    Window(u32),
    /// A limit for the sum of [`Arrival::tokens`] of those that run.
    Tokens(u64),
}

/// A request that wants to run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Arrival {
    /// The request.
    pub id: RequestId,
    /// Strict tier; higher first.
    pub strict: u32,
    /// Priority; higher sooner, may be negative.
    pub priority: i32,
    /// Prompt tokens that are expected to be computed.
    pub uncached: u32,
    /// The time that this takes on an idle engine.
    pub prefill: Span,
    /// Its place in its conversation.
    pub turn: Turn,
    /// How much longer its client waits.
    pub patience: Patience,
    /// Tokens that it is expected to take in the engine's cache.
    pub tokens: u32,
    /// It must have the engine to itself.
    pub alone: bool,
    /// Its client waits in mid-answer, so it goes to the head of its tier and is shed last there.
    pub resumes: bool,
    /// Its answer can go on in another attempt.
    pub preemptible: bool,
    /// What its tenant is guaranteed.
    pub share: Option<Share>,
}

/// A request's place in its conversation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Turn {
    /// No earlier turn is known.
    First,
    /// Most of its prompt is cached.
    Cached,
    /// Its earlier turns ran here, but must be computed again.
    Evicted,
}

/// A tenant's guaranteed part of an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Share {
    /// Tells tenants apart.
    pub tenant: usize,
    /// 1 to 100.
    pub percent: u8,
}

impl Share {
    fn of(self, whole: u64) -> u64 {
        whole.saturating_mul(self.percent.into()).div_ceil(100)
    }
}

impl Arrival {
    /// With no priority and nothing special.
    pub fn new(id: RequestId, uncached: u32) -> Self {
        Self {
            id,
            strict: 0,
            priority: 0,
            uncached,
            prefill: Span::ZERO,
            turn: Turn::First,
            patience: Patience::default(),
            tokens: uncached,
            alone: false,
            resumes: false,
            preemptible: true,
            share: None,
        }
    }

    fn class(&self) -> (u32, i32) {
        (self.strict, self.priority)
    }

    /// Its priority in the order of admission and of shedding.
    fn rank(&self) -> i32 {
        if self.resumes { i32::MAX } else { self.priority }
    }
}

/// What a queue decides. Every arrival is admitted or refused, unless it is cancelled first.
#[derive(Clone, PartialEq, Debug)]
pub enum Out {
    /// It runs now.
    Admit(RequestId),
    /// It does not.
    Refuse(RequestId, Refusal),
    /// It must end its attempt.
    Preempt(RequestId),
}

/// Order of admission: tier, due step, work, arrival; unique by the number of the arrival.
type Key = (Reverse<u32>, i64, u32, u64);
/// Order of shedding, lowest class first and of equals the latest.
type Class = (u32, i32, Reverse<u64>);

#[derive(Clone, Copy, Debug)]
struct Waiting {
    arrival: Arrival,
    key: Key,
    class: Class,
    arrived: Time,
}

#[derive(Clone, Copy, Debug)]
struct Running {
    arrival: Arrival,
    arrived: Time,
    since: Time,
    /// When its first token came.
    started: Option<Time>,
}

/// Counters and sizes, for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Stats {
    /// Requests running now.
    pub running: u64,
    /// Requests waiting now.
    pub waiting: u64,
    /// Their uncached tokens.
    pub waiting_tokens: u64,
    /// Those of them that are held so that running conversations stay cached.
    pub held: u64,
    /// Their uncached tokens.
    pub held_tokens: u64,
    /// Admitted so far.
    pub admitted: u64,
    /// Refused so far.
    pub refused: u64,
    /// Cancelled while they waited.
    pub cancelled: u64,
    /// Preempted so far.
    pub preempted: u64,
}

impl Stats {
    /// Requests that run, or wait for their turn.
    pub fn requests(&self) -> u64 {
        self.running + self.waiting - self.held
    }

    /// An engine's load with what waits for it in this queue. Held requests delay no cached turn.
    pub fn add_to(&self, mut load: EngineLoad) -> EngineLoad {
        let add = |own: u32, more: u64| own.saturating_add(more.try_into().unwrap_or(u32::MAX));
        load.waiting = add(load.waiting, self.waiting - self.held);
        load.prefill_tokens = add(load.prefill_tokens, self.waiting_tokens - self.held_tokens);
        load
    }
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Queue {
    config: Config,
    order: BTreeMap<Key, RequestId>,
    classes: BTreeMap<Class, RequestId>,
    waiting: BTreeMap<RequestId, Waiting>,
    running: BTreeMap<RequestId, Running>,
    /// Those of them that lack KV slots, and whether each waits for its turn to look again.
    short: BTreeMap<RequestId, bool>,
    /// The one that was preempted and has not ended yet.
    leaving: Option<RequestId>,
    /// Those that run and have no token yet, and their sums for short and for long prompts.
    prefills: BTreeMap<RequestId, u32>,
    prefill_sums: [u32; 2],
    /// The one that runs must stay alone.
    alone: bool,
    tokens: u64,
    running_tokens_max: Option<u64>,
    arrivals: u64,
    /// Smoothed time that a request runs, milliseconds; 0 before the first has ended.
    runs_ms: f64,
    overload: overload::Overload,
    pacing: pacing::Pacing,
    stats: Stats,
}

impl Queue {
    /// An empty queue.
    pub fn new(config: Config) -> Self {
        Self {
            config,
            order: BTreeMap::new(),
            classes: BTreeMap::new(),
            waiting: BTreeMap::new(),
            running: BTreeMap::new(),
            short: BTreeMap::new(),
            leaving: None,
            prefills: BTreeMap::new(),
            prefill_sums: [0; 2],
            alone: false,
            tokens: 0,
            running_tokens_max: None,
            arrivals: 0,
            runs_ms: 0.0,
            overload: overload::Overload::default(),
            pacing: pacing::Pacing::default(),
            stats: Stats::default(),
        }
    }

    /// Counters and sizes.
    pub fn stats(&self) -> Stats {
        let held = || self.waiting.values().filter(|it| self.pacing.applies_to(&it.arrival));
        Stats {
            held: held().count() as u64,
            held_tokens: held().map(|it| u64::from(it.arrival.uncached)).sum(),
            running: self.running.len() as u64,
            waiting: self.waiting.len() as u64,
            waiting_tokens: self.tokens,
            ..self.stats
        }
    }

    fn key(&self, now: Time, arrival: &Arrival) -> Key {
        let signed = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
        let half = signed(self.config.starvation.0 / 2);
        let credit = i64::from(arrival.rank())
            .saturating_mul(signed(self.config.ageing.0))
            .clamp(-half, half);
        let due = signed(now.0).saturating_sub(credit);
        let step = due.div_euclid(signed(self.config.step.0).max(1));
        (Reverse(arrival.strict), step, arrival.uncached, self.arrivals)
    }

    fn arrive(&mut self, now: Time, arrival: Arrival, outbox: &mut Vec<Out>) {
        if self.waiting.contains_key(&arrival.id) || self.running.contains_key(&arrival.id) {
            return;
        }
        self.arrivals += 1;
        self.pacing.arrived(&arrival, now);
        let class = (arrival.strict, arrival.rank(), Reverse(self.arrivals));
        let entry = Waiting { arrival, key: self.key(now, &arrival), class, arrived: now };
        self.order.insert(entry.key, arrival.id);
        self.classes.insert(class, arrival.id);
        self.waiting.insert(arrival.id, entry);
        self.tokens += u64::from(arrival.uncached);
        self.refuse_late(now, arrival.id, outbox);
        self.admit(now, outbox);
        self.shed(outbox);
        // One that was shed may have kept others waiting.
        self.admit(now, outbox);
    }

    fn take(&mut self, id: RequestId) -> bool {
        let Some(entry) = self.waiting.remove(&id) else {
            return false;
        };
        self.order.remove(&entry.key);
        self.classes.remove(&entry.class);
        self.tokens -= u64::from(entry.arrival.uncached);
        true
    }

    /// What a prompt counts as against [`Config::prefill_tokens`].
    fn weight(&self, uncached: u32) -> u32 {
        uncached.clamp(self.config.prefill_tokens / 32, self.config.prefill_tokens / 4)
    }

    fn prefill_sum(&mut self, weight: u32) -> &mut u32 {
        let [short, long] = &mut self.prefill_sums;
        if weight > self.config.prefill_tokens / 32 { long } else { short }
    }

    /// The first in order whose prefill has room and that is not held back; before all others, the first
    /// whose tenant runs less than its share.
    fn next(&self, now: Time) -> Option<Waiting> {
        let limit = self.config.prefill_tokens;
        let [short, long] = self.prefill_sums.map(|sum| limit == 0 || sum < limit);
        let fits = |it: &Arrival| it.alone || if it.uncached > limit / 32 { long } else { short };
        let waiting = || {
            self.order.values().filter_map(|id| self.waiting.get(id)).filter(|it| fits(&it.arrival))
        };
        let running = self.running_by_tenant();
        let owed = waiting().find(|it| self.is_within_share(&it.arrival, &running, 1));
        let open = || {
            waiting()
                .filter(|it| !self.is_held(&it.arrival, it.arrived, now) && !self.is_paced(it, now))
        };
        let first = || {
            let first = open().next()?;
            let starves = |it: &Waiting| now.since(it.arrived) >= self.config.starvation;
            let passes = |it: &&Waiting| {
                it.arrival.turn == Turn::Cached && it.arrival.class() == first.arrival.class()
            };
            // One that pacing has let go would otherwise wait twice.
            let stays = first.arrival.resumes
                || self.pacing.applies_to(&first.arrival)
                || open().any(starves);
            Some(open().find(passes).filter(|_| !stays).unwrap_or(first))
        };
        owed.or_else(first).copied()
    }

    fn has_room_for(&self, arrival: &Arrival) -> bool {
        let all = self.running.values().map(|it| &it.arrival).chain([arrival]);
        self.running_tokens_max
            .is_none_or(|max| all.map(|it| u64::from(it.tokens)).sum::<u64>() <= max)
    }

    fn admit(&mut self, now: Time, outbox: &mut Vec<Out>) {
        self.let_short_ones_look(now, outbox);
        while self.running.len() < self.config.window as usize
            && let Some(Waiting { arrival, arrived, .. }) = self.next(now)
        {
            let Arrival { id, alone, uncached, .. } = arrival;
            if (alone || self.alone || !self.has_room_for(&arrival)) && !self.running.is_empty() {
                return;
            }
            self.alone = alone;
            self.take(id);
            self.running.insert(id, Running { arrival, arrived, since: now, started: None });
            if let weight @ 1.. = self.weight(uncached) {
                self.prefills.insert(id, weight);
                *self.prefill_sum(weight) += weight;
            }
            self.pacing.admitted(&arrival, now);
            self.stats.admitted += 1;
            outbox.push(Out::Admit(id));
        }
    }

    fn end_prefill(&mut self, id: RequestId) {
        if let Some(weight) = self.prefills.remove(&id) {
            *self.prefill_sum(weight) -= weight;
        }
    }

    fn is_over(&self) -> bool {
        self.waiting.len() > self.config.max_waiting
            || (self.tokens > self.config.max_waiting_tokens && self.waiting.len() > 1)
    }

    fn shed(&mut self, outbox: &mut Vec<Out>) {
        while self.is_over()
            && let Some(id) = self.first_to_shed()
        {
            self.refuse(id, self.retry_after(), outbox);
        }
    }

    fn refuse(&mut self, id: RequestId, retry_after: Span, outbox: &mut Vec<Out>) {
        self.take(id);
        self.stats.refused += 1;
        outbox.push(Out::Refuse(id, Refusal::Busy { retry_after }));
    }

    /// When those who wait now will have been admitted, at the measured pace; from 0.1 to 60 s.
    fn retry_after(&self) -> Span {
        let pace = if self.runs_ms > 0.0 { self.runs_ms } else { 1_000.0 };
        let turns = self.waiting.len() as f64 / f64::from(self.config.window.max(1));
        Span::from_ms((pace * turns).clamp(100.0, 60_000.0))
    }

    fn done(&mut self, now: Time, id: RequestId, outbox: &mut Vec<Out>) {
        let Some(ended) = self.running.remove(&id) else {
            return;
        };
        self.overload.ended(&ended, self.running.len(), now);
        self.short.remove(&id);
        self.leaving.take_if(|leaving| *leaving == id);
        self.end_prefill(id);
        let took = now.since(ended.since).as_ms();
        self.runs_ms = if self.runs_ms > 0.0 { self.runs_ms * 0.9 + took * 0.1 } else { took };
        self.admit(now, outbox);
    }

    /// Ids of those who wait, in the order in which they would be admitted.
    pub fn waiting(&self) -> impl Iterator<Item = RequestId> + '_ {
        self.order.values().copied()
    }

    /// Whether the books agree: for tests and the simulator's checkers.
    pub fn is_consistent(&self) -> bool {
        let tokens = self.waiting.values().map(|w| u64::from(w.arrival.uncached)).sum::<u64>();
        let (order, classes): (BTreeSet<_>, BTreeSet<_>) =
            (self.order.values().collect(), self.classes.values().collect());
        tokens == self.tokens
            && order == classes
            && order.into_iter().eq(self.waiting.keys())
            && !self.waiting.keys().any(|id| self.running.contains_key(id))
            && !self.is_over()
    }
}

impl Machine for Queue {
    type In = In;
    type Out = Out;

    fn handle(&mut self, now: Time, input: In, outbox: &mut Vec<Out>) {
        match input {
            In::Arrive(arrival) => self.arrive(now, arrival, outbox),
            In::Short(id) => self.short(now, id, outbox),
            In::Again(id) => {
                self.short.entry(id).and_modify(|waits| *waits = true);
                self.admit(now, outbox);
            }
            In::Leased(id) => {
                if self.short.remove(&id).is_some() {
                    self.admit(now, outbox);
                }
            }
            In::Started(id) => {
                self.running.entry(id).and_modify(|running| running.started = Some(now));
                self.overload.started();
                self.end_prefill(id);
                self.admit(now, outbox);
            }
            In::Done(id) => self.done(now, id, outbox),
            In::Cancel(id) => {
                if self.take(id) {
                    self.stats.cancelled += 1;
                    self.admit(now, outbox);
                } else {
                    self.done(now, id, outbox);
                }
            }
            In::Tokens(tokens) => {
                self.running_tokens_max = Some(tokens);
                self.admit(now, outbox);
            }
            In::Window(window) => {
                self.config.window = window;
                self.admit(now, outbox);
            }
        }
    }

    fn tick(&mut self, _now: Time, _outbox: &mut Vec<Out>) {}

    fn deadline(&self) -> Option<Time> {
        None
    }
}
