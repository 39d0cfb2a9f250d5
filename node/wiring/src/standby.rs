//! When the engines that run on demand start and stop: `engine.idle_s` and `engine.group`.
//!
//! Each node decides for its own. An engine starts because a request asks for it, or because its model has a lasting
//! queue and it is the first in an order that all nodes of the site compute alike.

#[cfg(test)]
mod tests;

use protocol::event::{MemberState, MemberView};
use protocol::id::{EngineId, NodeId};
use protocol::plan::StandbyState;
use protocol::time::{Span, Time};
use std::collections::BTreeMap;

/// A waiting request repeats its call so often. Its demand lasts for three of these, so it ends with the request.
pub const WAKE_EVERY: Span = Span::secs(1);
const DEMAND: Span = Span::secs(3);
/// An engine that started on demand keeps its group for so long, and for twice as long as its start took.
pub const STAY_MIN: Span = Span::secs(10);
/// A start is given up after ten times as long as the last one took, but not before this.
const START_WITHIN_MIN: Span = Span::secs(120);
/// The pauses after failed starts double from the first to the longest.
const PAUSE_FIRST: Span = Span::secs(10);
const PAUSE_LONGEST: Span = Span::secs(300);
/// Loads are half a second old, so a shorter queue may be none.
const QUEUE_MIN: Span = Span::secs(2);

/// What the configuration says of an engine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Settings {
    /// It stops after so long without a request.
    pub idle: Option<Span>,
    /// Of the engines of one group only one runs at a time.
    pub group: Option<String>,
}

/// What can happen to an engine.
#[derive(Debug)]
pub enum In {
    /// It is new, and starts once to learn its model.
    Add(Settings),
    /// It has stopped for good.
    Remove,
    /// A request waits for it.
    Wake,
    /// It has requests, or had some since this was last said.
    Used,
    /// What [`is_next`] says now.
    Next(bool),
    /// After [`Out::Start`]: it serves.
    Started,
    /// It has given up its GPU: after [`Out::Stop`], or because its start failed.
    Stopped,
}

/// What is to be done with an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Out {
    /// Start it.
    Start,
    /// Give up its start, or let its requests end and stop it.
    Stop,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Stopped,
    /// Since then. False once it is given up.
    Starting(Time, bool),
    /// It keeps its group until then.
    Running(Time),
    Stopping,
}

#[derive(Debug)]
struct Engine {
    settings: Settings,
    phase: Phase,
    /// How long its last start took; `None` before the first.
    start: Option<Span>,
    used: Time,
    /// When requests began to wait for it, and when the last one said so.
    demand: Option<(Time, Time)>,
    next_since: Option<Time>,
    /// The last pause after a failed start, and its end.
    pause: (Span, Time),
}

impl Engine {
    /// Since when it should run, and whether it may stop an engine that is in use.
    fn claim(&self, now: Time) -> Option<(Time, bool)> {
        if now < self.pause.1 {
            return None;
        }
        let Some(start) = self.start else { return Some((Time::ZERO, true)) };
        let asked = self.demand.filter(|(_, last)| now.since(*last) < DEMAND);
        let queued = self.next_since.filter(|since| now.since(*since) >= start.max(QUEUE_MIN));
        asked.map(|(since, _)| (since, true)).or(queued.map(|since| (since, false)))
    }

    fn is_in_use(&self, now: Time) -> bool {
        match self.phase {
            Phase::Stopped | Phase::Stopping => false,
            Phase::Starting(..) => true,
            Phase::Running(stay) => now < stay || now.since(self.used) < STAY_MIN,
        }
    }
}

/// The engines of one node that run on demand. It has no timer: [`In::Next`] comes a few times a second.
#[derive(Debug, Default)]
pub struct Scheduler(BTreeMap<EngineId, Engine>);

impl Scheduler {
    /// The other engines of an engine's group.
    fn mates(&self, id: EngineId) -> impl Iterator<Item = (EngineId, &Engine)> {
        let group = self.0.get(&id).and_then(|it| it.settings.group.as_ref());
        let all = self.0.iter().map(|(id, it)| (*id, it));
        all.filter(move |(other, it)| {
            *other != id && group.is_some() && it.settings.group.as_ref() == group
        })
    }

    /// What other nodes are told of an engine that has run before: its state, and how long it takes to start.
    pub fn state(&self, id: EngineId, now: Time) -> Option<(StandbyState, Span)> {
        let engine = self.0.get(&id)?;
        let state = match engine.phase {
            Phase::Running(_) => StandbyState::Running,
            Phase::Starting(..) => StandbyState::Starting,
            _ if now < engine.pause.1 => StandbyState::Failed,
            _ if engine.claim(now).is_some() => StandbyState::Starting,
            _ if self.mates(id).any(|(_, it)| it.is_in_use(now)) => StandbyState::Blocked,
            _ => StandbyState::Stopped,
        };
        Some((state, engine.start?))
    }

    fn step(&self, id: EngineId, engine: &Engine, now: Time) -> Option<Phase> {
        let claim = |it: &Engine| it.claim(now).filter(|_| it.phase == Phase::Stopped);
        let mut claims = self.mates(id).filter_map(|(id, it)| Some((claim(it)?, id)));
        match engine.phase {
            Phase::Stopped => {
                let own = (claim(engine)?, id);
                let is_free = self.mates(id).all(|(_, it)| it.phase == Phase::Stopped);
                (is_free && claims.all(|other| own < other)).then_some(Phase::Starting(now, true))
            }
            Phase::Starting(since, true) => {
                let is_late = now.since(since) >= (engine.start? * 10).max(START_WITHIN_MIN);
                is_late.then_some(Phase::Starting(since, false))
            }
            Phase::Running(stay) => {
                let is_idle = engine.settings.idle.is_some_and(|it| now.since(engine.used) >= it);
                let yields =
                    now >= stay && claims.any(|((_, asked), _)| asked || !engine.is_in_use(now));
                (is_idle || yields).then_some(Phase::Stopping)
            }
            Phase::Starting(_, false) | Phase::Stopping => None,
        }
    }

    /// Takes an input about an engine.
    pub fn handle(&mut self, now: Time, id: EngineId, input: In, out: &mut Vec<(EngineId, Out)>) {
        match (input, self.0.get_mut(&id)) {
            (In::Add(settings), _) => {
                let (start, demand, next_since, pause) = Default::default();
                let (phase, used) = (Phase::Stopped, now);
                self.0
                    .insert(id, Engine { settings, phase, start, used, demand, next_since, pause });
            }
            (In::Remove, _) => drop(self.0.remove(&id)),
            (_, None) => {}
            (In::Wake, Some(engine)) => {
                let waits = engine.demand.filter(|(_, last)| now.since(*last) < DEMAND);
                let is_running = matches!(engine.phase, Phase::Running(_));
                engine.demand = (!is_running).then(|| (waits.map_or(now, |it| it.0), now));
                engine.used = now;
            }
            (In::Used, Some(engine)) => engine.used = now,
            (In::Next(is_next), Some(engine)) => {
                engine.next_since = is_next.then(|| engine.next_since.unwrap_or(now));
            }
            (In::Started, Some(engine)) => match engine.phase {
                Phase::Starting(since, true) => {
                    let took = now.since(since);
                    let stay = engine.start.map_or(Span::ZERO, |_| (took * 2).max(STAY_MIN));
                    (engine.phase, engine.start) = (Phase::Running(now + stay), Some(took));
                    (engine.demand, engine.next_since, engine.pause) = Default::default();
                    engine.used = now;
                }
                _ => engine.phase = Phase::Stopping,
            },
            (In::Stopped, Some(engine)) => {
                if let Phase::Starting(..) = std::mem::replace(&mut engine.phase, Phase::Stopped) {
                    let pause = (engine.pause.0 * 2).clamp(PAUSE_FIRST, PAUSE_LONGEST);
                    (engine.pause, engine.next_since) = ((pause, now + pause), None);
                }
            }
        }
        for id in self.0.keys().copied().collect::<Vec<_>>() {
            let next = self.0.get(&id).and_then(|engine| self.step(id, engine, now));
            let Some((phase, engine)) = next.zip(self.0.get_mut(&id)) else { continue };
            engine.phase = phase;
            let starts = matches!(phase, Phase::Starting(_, true));
            out.push((id, if starts { Out::Start } else { Out::Stop }));
        }
    }
}

/// Whether requests wait for an engine's model in its site, and it is the one to start for them: the quickest of
/// those that can start at once, while none is starting.
pub fn is_next<'a>(
    own: &MemberView,
    engine: EngineId,
    members: impl Iterator<Item = &'a MemberView> + Clone,
) -> bool {
    let Some(offer) = own.profile.standby.iter().find(|it| it.report.engine == engine) else {
        return false;
    };
    let routing = offer.report.routing;
    let site =
        members.filter(|it| it.state == MemberState::Alive && it.contact.site == own.contact.site);
    let mut running = site.clone().flat_map(|it| &it.engines).filter(|it| it.routing == routing);
    let ranks = site.flat_map(|view| {
        let all = view.profile.standby.iter();
        let all =
            all.filter(|it| it.report.routing == routing && it.state != StandbyState::Running);
        all.map(|it| (it.state, it.start, view.node, it.report.engine))
    });
    let is_own = |(state, _, node, id): (_, _, NodeId, _)| {
        state <= StandbyState::Stopped && (node, id) == (own.node, engine)
    };
    running.any(|it| it.load.waiting > 0) && ranks.min().is_some_and(is_own)
}
