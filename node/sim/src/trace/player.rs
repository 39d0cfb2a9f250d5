//! When each request of a trace is sent: at its recorded time (open loop), or after the answer before it
//! with so many sessions at once (closed loop).

use super::{STARTS_AFTER, Trace, TraceRequest, limits, tokens};
use crate::clients::{Question, Tools};
use crate::mail::Event;
use crate::scenario::Scenario;
use crate::world::World;
use protocol::hash::Token;
use protocol::kv::Stop;
use protocol::time::Span;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Plays a trace as a scenario's workload says. Requests are known by their numbers.
#[derive(Debug)]
pub struct Player {
    scenario: Scenario,
    requests: Vec<TraceRequest>,
    /// The next request of each one's session.
    next: BTreeMap<usize, usize>,
    /// The first requests of the sessions that have not begun.
    firsts: VecDeque<usize>,
    /// The requests that follow a tool call.
    returns: BTreeSet<usize>,
    /// The first request of each session, and those without one.
    openings: BTreeSet<usize>,
}

/// What a request sends.
#[derive(Debug)]
pub struct Turn {
    /// Its session.
    pub session: Option<String>,
    /// Its prompt.
    pub tokens: Vec<Token>,
    /// The length of its answer.
    pub max_tokens: u32,
}

impl Player {
    /// The scenario must have passed [`Scenario::check`].
    pub fn new(trace: &Trace, scenario: &Scenario) -> Self {
        let most = scenario.workload.trace_requests as usize;
        let requests: Vec<_> = trace.requests.iter().take(most).cloned().collect();
        let (mut next, mut firsts, mut lasts) = (BTreeMap::new(), VecDeque::new(), BTreeMap::new());
        for (number, request) in requests.iter().enumerate() {
            let session = request.session.as_ref().filter(|_| scenario.workload.trace_sessions > 0);
            match session.and_then(|session| lasts.insert(session, number)) {
                Some(before) => drop(next.insert(before, number)),
                None => firsts.push_back(number),
            }
        }
        let calls = |last: &usize| requests.get(*last).is_some_and(|it| it.stop == Stop::ToolCalls);
        let returns = next.iter().filter(|(last, _)| calls(last)).map(|(_, next)| *next).collect();
        let mut seen = BTreeSet::new();
        let mut opens =
            |request: &TraceRequest| request.session.clone().is_none_or(|it| seen.insert(it));
        let openings =
            (0..).zip(&requests).filter_map(|(number, it)| opens(it).then_some(number)).collect();
        Self { scenario: scenario.clone(), requests, next, firsts, returns, openings }
    }

    fn scaled(&self, span: Span) -> Span {
        Span::from_ms(span.as_ms() * self.scenario.workload.trace_time_scale)
    }

    /// The requests that wait for no other, each with its time from now.
    pub fn start(&mut self) -> Vec<(Span, usize)> {
        let sessions = self.scenario.workload.trace_sessions as usize;
        if sessions > 0 {
            let firsts = self.firsts.drain(..sessions.min(self.firsts.len()));
            return (0..).map(|n| Span::millis(100) * n).zip(firsts).collect();
        }
        self.firsts.clear();
        self.requests.iter().map(|request| self.scaled(request.at)).zip(0..).collect()
    }

    /// A request has ended: the one that follows, and the pause before it.
    pub fn ended(&mut self, number: usize) -> Option<(Span, usize)> {
        let Some(next) = self.next.remove(&number) else {
            return Some((Span::ZERO, self.firsts.pop_front()?));
        };
        Some((self.pause(number, next)?, next))
    }

    fn pause(&self, last: usize, next: usize) -> Option<Span> {
        let (last, request) = (self.requests.get(last)?, self.requests.get(next)?);
        let pause = request.pause.unwrap_or(Span(request.at.0.saturating_sub(last.at.0)));
        Some(self.scaled(pause).min(Span::millis(self.scenario.workload.pause_max_ms)))
    }

    /// Why a request's answer ends, how long its tools will take, and whether it brings their results.
    fn tools(&self, number: usize) -> Tools {
        let stop = self.requests.get(number).map_or(Stop::Unknown, |request| request.stop);
        let next = self.next.get(&number).filter(|_| stop == Stop::ToolCalls);
        let latency = next.and_then(|next| self.pause(number, *next));
        Tools { stop, latency, returns: self.returns.contains(&number) }
    }

    /// What a request sends.
    pub fn turn(&self, number: usize) -> Option<Turn> {
        let request = self.requests.get(number)?;
        let (room, max_tokens) = limits(&self.scenario, request);
        let mut tokens = tokens(request, self.scenario.workload.trace_shrink);
        tokens.truncate(room as usize);
        Some(Turn { session: request.session.clone(), tokens, max_tokens })
    }
}

impl World {
    /// Begins to play the trace.
    pub(crate) fn start_trace(&mut self, trace: &Trace) {
        let mut player = Player::new(trace, &self.scenario);
        for (after, number) in player.start() {
            self.plan(protocol::time::Time::ZERO + STARTS_AFTER + after, Event::Trace(number));
        }
        self.clients.trace = Some(player);
    }

    pub(crate) fn trace_asks(&mut self, number: usize) {
        let player = self.clients.trace.as_ref().filter(|_| self.stormy);
        let Some(Turn { session, tokens, max_tokens }) = player.and_then(|it| it.turn(number))
        else {
            return;
        };
        let question = Question {
            session: session.as_deref(),
            tokens,
            known: Vec::new(),
            max_tokens,
            pinned: None,
            follows: player.is_some_and(|it| !it.openings.contains(&number)),
            tools: player.map(|it| it.tools(number)).unwrap_or_default(),
        };
        match self.ask(None, None, question).and_then(|id| self.clients.open.get_mut(&id)) {
            Some(open) => open.traced = Some(number),
            None => self.trace_ended(Some(number)),
        }
    }

    pub(crate) fn trace_ended(&mut self, number: Option<usize>) {
        if let Some((after, next)) =
            number.and_then(|number| self.clients.trace.as_mut()?.ended(number))
        {
            self.plan(self.now + after, Event::Trace(next));
        }
    }
}
