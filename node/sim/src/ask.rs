//! Drives [`Ask`], a request on its entry node.

use crate::host::{Role, routing};
use crate::mail::{Event, Mail, Timer};
use crate::net::{Kind, StreamId};
use crate::rim::CONNECT_WITHIN;
use crate::run::{Sink, Ticket};
use crate::world::World;
use protocol::id::{NodeId, RequestId};
use protocol::machine::Machine;
use protocol::prompt::{Prompt, Refusal, StreamItem};
use protocol::time::Span;
use protocol::wire::handshake::VERSION_6;
use protocol::wire::serve::{ServeAnswer, ServeAsk, ServeRequest};
use wiring::request::ask::{In, Out};
use wiring::request::{Ask, Route};

/// Where the answers of an attempt come from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Attempt {
    Here(Ticket),
    There(StreamId),
    /// From a node that does not answer; the number tells it from later attempts.
    Nowhere(u64),
}

/// Who reads a request's answers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reader {
    Client(RequestId),
    /// An entry node, where it or this one is of the last release.
    Older(StreamId),
}

/// A request on its entry node.
#[derive(Debug)]
pub(crate) struct Asking {
    ask: Ask,
    reader: Reader,
    attempt: Option<Attempt>,
    prefill: Option<Attempt>,
    started: bool,
    blocked: bool,
}

impl World {
    fn route(&self, only: Option<NodeId>) -> Route {
        Route { only, ..Route::new(routing().id(), self.key.clone()) }
    }

    fn asking(&mut self, h: usize, id: u64) -> Option<&mut Asking> {
        self.live(h)?.asks.get_mut(&id)
    }

    /// The number under which a client's request runs.
    pub(crate) fn ask_of(&mut self, h: usize, request: RequestId) -> Option<u64> {
        let mut asks = self.live(h)?.asks.iter();
        asks.find(|(_, asking)| asking.reader == Reader::Client(request)).map(|(id, _)| *id)
    }

    /// A prompt arrives at its entry node.
    pub(crate) fn serve(&mut self, h: usize, prompt: Prompt) {
        self.refresh_central();
        let (now, mut route, reader, mut out) =
            (self.now, self.route(None), Reader::Client(prompt.id), Vec::new());
        route.may_split = self.version(h) >= VERSION_6;
        let external = self.external.clone();
        let Some(live) = self.live(h) else { return };
        if let Some(policy) = external {
            let question = live.requests.price(&prompt, &route, &[], now).question(&prompt, now);
            route.chosen = question.and_then(|question| policy.choose(&question));
        }
        let ask = Ask::start(live.requests.clone(), prompt, route, now, &mut out);
        self.begin_ask(h, ask, reader, out);
    }

    /// An attempt arrives in the last release's wire version. A node of that release continues a
    /// preempted answer by itself, and only there.
    pub(crate) fn serve_on_behalf(&mut self, h: usize, stream: StreamId, request: ServeRequest) {
        let only = self.hosts.get(h).filter(|host| host.version < VERSION_6).map(|host| host.id);
        let (now, route, mut out) = (self.now, self.route(only), Vec::new());
        let Some(live) = self.live(h) else { return };
        let ask = Ask::on_behalf(live.requests.clone(), request, route, now, &mut out);
        self.begin_ask(h, ask, Reader::Older(stream), out);
    }

    fn begin_ask(&mut self, h: usize, ask: Ask, reader: Reader, out: Vec<Out>) {
        let Some(live) = self.live(h) else { return };
        let (id, deadline) = (live.next(), ask.deadline());
        live.asks.insert(
            id,
            Asking { ask, reader, attempt: None, prefill: None, started: false, blocked: false },
        );
        if let Reader::Older(stream) = reader {
            live.roles.insert(stream, Role::OnBehalf(id));
        }
        deadline.into_iter().for_each(|at| self.plan_for(h, at, Event::Timer(Timer::Ask(id))));
        self.ask_out(h, id, out);
    }

    pub(crate) fn ask_in(&mut self, h: usize, id: u64, input: In) {
        let (now, mut out) = (self.now, Vec::new());
        let Some(asking) = self.asking(h, id) else { return };
        asking.ask.handle(now, input, &mut out);
        self.ask_out(h, id, out);
    }

    pub(crate) fn ask_tick(&mut self, h: usize, id: u64) {
        let (now, mut out) = (self.now, Vec::new());
        let Some(asking) = self.asking(h, id) else { return };
        asking.ask.tick(now, &mut out);
        if let Some(at) = asking.ask.deadline() {
            self.plan_for(h, at, Event::Timer(Timer::Ask(id)));
        }
        self.ask_out(h, id, out);
    }

    /// The connection for an attempt could not be made.
    pub(crate) fn unreached(&mut self, h: usize, id: u64, number: u64) {
        let Some(asking) = self.asking(h, id) else { return };
        if asking.attempt == Some(Attempt::Nowhere(number)) {
            self.ask_in(h, id, In::Lost);
        } else if asking.prefill == Some(Attempt::Nowhere(number)) {
            self.ask_in(h, id, In::Prefill(None));
        }
    }

    fn ask_out(&mut self, h: usize, id: u64, out: Vec<Out>) {
        let out = self.plant_ask(out);
        let over = self.asking(h, id).is_some_and(|asking| asking.ask.is_over());
        self.watch_ask(h, id, &out, over);
        let Some(reader) = self.asking(h, id).map(|asking| asking.reader) else { return };
        for effect in out {
            match (effect, reader) {
                (Out::Open(request), _) => self.open_attempt(h, id, *request),
                (Out::Close, _) => {
                    let attempt = self.asking(h, id).and_then(|asking| asking.attempt.take());
                    self.cancel(h, attempt);
                }
                (Out::Prefill(Some(request)), _) => self.open_prefill(h, id, *request),
                (Out::Prefill(None), _) => {
                    let attempt = self.asking(h, id).and_then(|asking| asking.prefill.take());
                    self.cancel(h, attempt);
                }
                (Out::Wake(target), _) => self.wake(h, target),
                (Out::Announce(placed), _) if self.version(h) >= VERSION_6 => {
                    self.mail(h, Mail::Gossip(Box::new(gossip::In::Placed(placed))));
                }
                (Out::Announce(_) | Out::Late(_) | Out::HandoffFailed(_), _) => {}
                (Out::Answer(answer), _) => self.pass_on(h, id, reader, answer),
                (Out::Setback(..), _) => self.watch.figures.replaced += 1,
                (Out::Stuck, Reader::Client(request)) => self.client_cut_off(request),
                (Out::Stuck, Reader::Older(stream)) => self.reset_stream(h, stream),
            }
        }
        if let Some(live) = self.live(h).filter(|_| over) {
            live.asks.remove(&id);
        }
    }

    fn open_attempt(&mut self, h: usize, id: u64, request: ServeRequest) {
        let target = request.placed.plan.prefill.node;
        let here = self.hosts.get(h).is_some_and(|host| host.id == target);
        let version = self.agreed(h, &target);
        let is_older = self.version(h) < VERSION_6;
        let Some(asking) = self.asking(h, id) else { return };
        let (forwarded, blocked) = (asking.ask.is_on_behalf(), asking.blocked);
        if is_older && asking.started && !here {
            // The last release continues no stream on another node.
            return self.ask_in(h, id, In::Stop);
        }
        self.watch_placed(h, &request, if here { VERSION_6 } else { version });
        let attempt = match here {
            true => match self.start_run(h, request, Sink::Ask(id), forwarded) {
                Ok(ticket) => Attempt::Here(ticket),
                Err(answer) => return self.ask_in(h, id, In::Answer(answer)),
            },
            false => self.forward(h, id, request, version, Role::Ask(id)),
        };
        self.asking(h, id).into_iter().for_each(|asking| asking.attempt = Some(attempt));
        if blocked {
            self.block_attempt(h, attempt, true);
        }
    }

    fn open_prefill(&mut self, h: usize, id: u64, request: ServeRequest) {
        self.watch.figures.handoffs += 1;
        let target = request.placed.plan.prefill.node;
        let attempt = if self.hosts.get(h).is_some_and(|host| host.id == target) {
            self.start_run(h, request, Sink::Prefill(id), false)
                .map_or_else(|_| self.nowhere(h, id), Attempt::Here)
        } else {
            let version = self.agreed(h, &target);
            self.forward(h, id, request, version, Role::Prefill(id))
        };
        self.asking(h, id).into_iter().for_each(|asking| asking.prefill = Some(attempt));
    }

    fn forward(
        &mut self,
        h: usize,
        id: u64,
        request: ServeRequest,
        version: u16,
        role: Role,
    ) -> Attempt {
        let target = request.placed.plan.prefill.node;
        let (ask, mut bytes) = (ServeAsk { beginning: None, keep_as: None, request }, Vec::new());
        let encoded = ask.encode_onto(&mut bytes, version);
        let stream = encoded.ok().and_then(|()| self.open(h, Kind::Serve, &target, bytes));
        let Some((stream, live)) = stream.zip(self.live(h)) else { return self.nowhere(h, id) };
        live.roles.insert(stream, role);
        Attempt::There(stream)
    }

    /// A host that runs refuses at once; one that does not is waited for.
    fn nowhere(&mut self, h: usize, id: u64) -> Attempt {
        let number = self.live(h).map_or(0, |live| live.next());
        let after = self.fates.of("unreached").span(Span::millis(1), CONNECT_WITHIN);
        self.timer(h, after, Timer::Unreached(id, number));
        Attempt::Nowhere(number)
    }

    fn cancel(&mut self, h: usize, attempt: Option<Attempt>) {
        match attempt {
            Some(Attempt::Here(ticket)) => self.run_in(h, ticket, wiring::request::run::In::Cancel),
            Some(Attempt::There(stream)) => self.reset_stream(h, stream),
            Some(Attempt::Nowhere(_)) | None => {}
        }
    }

    fn pass_on(&mut self, h: usize, id: u64, reader: Reader, answer: ServeAnswer) {
        self.asking(h, id).into_iter().for_each(|asking| asking.started = true);
        let resumed = matches!(answer, ServeAnswer::Item(StreamItem::Resumed(_)));
        self.watch.figures.resumed += u64::from(resumed);
        match (reader, answer) {
            (Reader::Client(request), ServeAnswer::Item(item)) => {
                self.plant_item(item).into_iter().for_each(|item| self.client_item(request, item));
            }
            (Reader::Client(request), ServeAnswer::Refused(why)) => {
                self.client_refused(request, why);
            }
            (Reader::Client(request), _) => self.client_refused(request, Refusal::Gone),
            (Reader::Older(stream), answer) => {
                let answer = answer.for_version(VERSION_6 - 1);
                answer.into_iter().for_each(|answer| self.answer(h, stream, &answer));
            }
        }
    }

    /// The reader's buffer is full, or has room again.
    pub(crate) fn block_ask(&mut self, h: usize, id: u64, blocked: bool) {
        let Some(asking) = self.asking(h, id).filter(|asking| asking.blocked != blocked) else {
            return;
        };
        asking.blocked = blocked;
        asking.attempt.into_iter().for_each(|attempt| self.block_attempt(h, attempt, blocked));
        self.ask_in(h, id, In::Blocked(blocked));
    }

    fn block_attempt(&mut self, h: usize, attempt: Attempt, blocked: bool) {
        match attempt {
            Attempt::Here(ticket) => self.block_run(h, ticket, blocked),
            Attempt::There(stream) => {
                let Some(side) = self.net.stream(stream).and_then(|s| s.side_of(h)) else { return };
                for _ in 0..self.net.pause(stream, side, blocked) {
                    self.plan_for(h, self.now, Event::Frame { stream, side });
                }
            }
            Attempt::Nowhere(_) => {}
        }
    }
}
