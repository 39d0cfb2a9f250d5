//! Drives [`Run`], one attempt on its serving node.

use crate::host::Role;
use crate::mail::{Event, Mail, Timer};
use crate::net::{Frame, Kind, Side, StreamId};
use crate::world::World;
use batch::mock;
use protocol::id::{EngineId, RequestId};
use protocol::machine::Machine;
use protocol::op::{Grant, Kv, LeaseId};
use protocol::prompt::Refusal;
use protocol::time::Time;
use protocol::wire::encode;
use protocol::wire::handshake::VERSION_6;
use protocol::wire::serve::{ServeAnswer, ServeAsk, ServeRequest};
use router::admission;
use wiring::request::run::{self, In, Out};
use wiring::request::{Run, ask};

/// Answers on their way to an entry node before the engine pauses their sequence.
const STREAM_ITEMS: usize = 64;

/// An attempt's name on its serving node.
pub(crate) type Ticket = RequestId;

/// Where an attempt's answers go.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Sink {
    /// To a request on this node.
    Ask(u64),
    /// To a request on this node whose prompt it computes.
    Prefill(u64),
    /// To the entry node.
    Stream(StreamId),
}

/// An attempt on its serving node.
#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) run: Run,
    sink: Sink,
    arrived: Time,
    /// The lease of its job, once the engine has that.
    job: Option<LeaseId>,
    blocked: bool,
}

impl World {
    fn running(&mut self, h: usize, ticket: Ticket) -> Option<&mut Running> {
        self.live(h)?.runs.get_mut(&ticket)
    }

    /// A stream brings an attempt that was placed here.
    pub(crate) fn serve_arrives(&mut self, h: usize, stream: StreamId, bytes: &[u8]) {
        let opener = self.net.stream(stream).map_or(h, |stream| stream.host(Side::Opener).0);
        let version = self.version(h).min(self.version(opener));
        let Ok(ServeAsk { request, .. }) = ServeAsk::decode(bytes, version) else {
            return self.watch.found("wire", h, "a prompt cannot be decoded in the agreed version");
        };
        if version < VERSION_6 {
            return self.serve_on_behalf(h, stream, request);
        }
        match self.start_run(h, request, Sink::Stream(stream), true) {
            Ok(ticket) => {
                self.live(h).map(|live| live.roles.insert(stream, Role::Run(ticket)));
            }
            Err(answer) => self.answer(h, stream, &answer),
        }
    }

    /// Sends an answer to the entry node.
    pub(crate) fn answer(&mut self, h: usize, stream: StreamId, answer: &ServeAnswer) {
        let head = encode(answer).unwrap_or_default();
        self.send(h, stream, Frame::Data { head, body: Vec::new() });
        let waiting = self.net.stream(stream).and_then(|s| Some(s.waiting(s.side_of(h)?.other())));
        if answer.is_last() {
            self.send(h, stream, Frame::Fin);
            self.live(h).map(|live| live.roles.insert(stream, Role::Served));
        } else if waiting.is_some_and(|waiting| waiting >= STREAM_ITEMS) {
            self.block_sender(h, stream, true);
        }
    }

    /// A frame was taken from a stream: a sender that waited for room may go on.
    pub(crate) fn let_sender_go_on(&mut self, stream: StreamId, side: Side) {
        let Some(found) = self.net.stream(stream) else { return };
        if found.kind == Kind::Serve && found.waiting(side) == STREAM_ITEMS / 2 {
            self.block_sender(found.host(side.other()).0, stream, false);
        }
    }

    fn block_sender(&mut self, h: usize, stream: StreamId, blocked: bool) {
        match self.role(h, stream) {
            Some(Role::Run(ticket)) => self.block_run(h, ticket, blocked),
            Some(Role::OnBehalf(id)) => self.block_ask(h, id, blocked),
            _ => {}
        }
    }

    /// Takes an attempt or sends it back. `forwarded` says that another node placed it.
    pub(crate) fn start_run(
        &mut self,
        h: usize,
        request: ServeRequest,
        sink: Sink,
        forwarded: bool,
    ) -> Result<Ticket, ServeAnswer> {
        let (now, key, mut out) = (self.now, self.key.clone(), Vec::new());
        let bucket = self.has_bucket(h);
        let mut reports = self.engine_reports(h).into_iter();
        let report = reports.find(|report| report.engine == request.placed.plan.prefill.engine);
        let (report, live) = report.zip(self.live(h)).ok_or(ServeAnswer::Refused(Refusal::Gone))?;
        let engine = run::Engine {
            context: report.context,
            owns_kv: false,
            ignored: Vec::new(),
            shares_kv: true,
            bucket,
            load: forwarded.then_some(report.load),
            // A host's engines share one queue.
            requests: live.admission.stats().requests() / live.engines.len().max(1) as u64,
            draining: live.drain.is_some(),
            key,
        };
        let run = Run::start(live.requests.clone(), request, engine, now, &mut out)?;
        let (ticket, deadline) = (run.ticket(), run.deadline());
        live.runs.insert(ticket, Running { run, sink, arrived: now, job: None, blocked: false });
        self.plan_run(h, ticket, deadline);
        self.run_out(h, ticket, out);
        Ok(ticket)
    }

    pub(crate) fn run_in(&mut self, h: usize, ticket: Ticket, input: In) {
        let (now, mut out) = (self.now, Vec::new());
        let Some(running) = self.running(h, ticket) else { return };
        running.run.handle(now, input, &mut out);
        let deadline = running.run.deadline();
        self.plan_run(h, ticket, deadline);
        self.run_out(h, ticket, out);
    }

    fn plan_run(&mut self, h: usize, ticket: Ticket, deadline: Option<Time>) {
        deadline.into_iter().for_each(|at| self.plan_for(h, at, Event::Timer(Timer::Run(ticket))));
    }

    pub(crate) fn run_tick(&mut self, h: usize, ticket: Ticket) {
        let (now, mut out) = (self.now, Vec::new());
        let Some(running) = self.running(h, ticket) else { return };
        running.run.tick(now, &mut out);
        let deadline = running.run.deadline();
        self.plan_run(h, ticket, deadline);
        self.run_out(h, ticket, out);
    }

    /// Something for the attempt that holds a lease, or asked for it.
    pub(crate) fn lease_in(&mut self, h: usize, lease: LeaseId, input: In) {
        let Some(live) = self.live(h) else { return };
        let ticket = match input {
            In::Leased(Err(_)) => live.leases.remove(&lease),
            _ => live.leases.get(&lease).copied(),
        };
        if let Some(ticket) = ticket {
            self.run_in(h, ticket, input);
        }
    }

    fn run_out(&mut self, h: usize, ticket: Ticket, out: Vec<Out>) {
        let Some(running) = self.running(h, ticket) else { return };
        let (sink, engine, job) = (running.sink, running.run.engine(), running.job);
        if running.run.is_over() {
            self.live(h).map(|live| live.runs.remove(&ticket));
        }
        for effect in out {
            match (effect, sink) {
                (Out::Enqueue(arrival), _) => {
                    self.mail(h, Mail::Admission(admission::In::Arrive(arrival)));
                }
                (Out::Probe(cached, _), _) => self.probe_bucket(h, ticket, cached),
                (Out::Queue(input), _) => self.mail(h, Mail::Admission(input)),
                (Out::Leave(ticket), _) => {
                    self.mail(h, Mail::Admission(admission::In::Cancel(ticket)));
                }
                (Out::Lease(prepare), _) => {
                    self.live(h).map(|live| live.leases.insert(prepare.lease, ticket));
                    self.mail(h, Mail::Store(Box::new(kvstore::In::Prepare(prepare))));
                }
                (Out::Release(lease), _) => {
                    self.release(h, lease);
                }
                (Out::Store(input), _) => self.mail(h, Mail::Store(Box::new(input))),
                (Out::Submit(Kv::Slots(grant)), _) => self.submit(h, ticket, grant),
                (Out::Submit(Kv::Own(_)), _) => {
                    self.watch.found("slots", h, "a job has no lease");
                }
                (Out::Abort, _) => {
                    job.into_iter()
                        .for_each(|job| self.tell_engine(h, engine, mock::In::Gone(job)));
                }
                (Out::Answer(answer), Sink::Ask(id)) => self.ask_in(h, id, ask::In::Answer(answer)),
                (Out::Answer(answer), Sink::Prefill(id)) => {
                    self.ask_in(h, id, ask::In::Prefill(Some(answer)));
                }
                (Out::Answer(answer), Sink::Stream(stream)) => self.answer(h, stream, &answer),
            }
        }
    }

    fn probe_bucket(&mut self, h: usize, ticket: Ticket, cached: u32) {
        let storage = crate::host::spec(&self.scenario, EngineId(0)).storage;
        let keys = self.running(h, ticket).map(|it| it.run.uncached_blocks(&storage, cached));
        let (found, size) =
            (self.search_bucket(h, &keys.unwrap_or_default()) as u32, storage.block_tokens);
        self.run_in(h, ticket, In::Probed((cached / size + found) * size));
    }

    fn submit(&mut self, h: usize, ticket: Ticket, grant: Grant) {
        let Some(running) = self.running(h, ticket) else { return };
        running.job = Some(grant.lease);
        let (engine, blocked, lease) = (running.run.engine(), running.blocked, grant.lease);
        let ServeRequest { prompt, placed, resumed, .. } = running.run.request();
        let job = mock::Job {
            grant,
            prompt: prompt.tokens.clone(),
            sampling: prompt.sampling,
            limits: prompt.limits.clone(),
            priority: prompt.hints.priority,
            arrived: running.arrived,
            serving_node: placed.plan.prefill.node,
            state: mock::Answer::default(),
            resumed: *resumed,
        };
        self.tell_engine(h, engine, mock::In::Submit(Box::new(job)));
        if blocked {
            self.tell_engine(h, engine, mock::In::Blocked(lease, true));
        }
        self.run_in(h, ticket, In::Submitted(Ok(())));
    }

    fn release(&mut self, h: usize, lease: LeaseId) -> Option<Ticket> {
        self.mail(h, Mail::Store(Box::new(kvstore::In::Released(lease))));
        self.live(h)?.leases.remove(&lease)
    }

    /// The engine can write to no slot of the job any more: its lease and its batch slot end.
    pub(crate) fn job_done(&mut self, h: usize, lease: LeaseId) {
        if let Some(ticket) = self.release(h, lease) {
            self.mail(h, Mail::Admission(admission::In::Cancel(ticket)));
        }
    }

    /// The requests whose attempts were handed to an engine.
    pub(crate) fn requests_in(&mut self, h: usize, engine: EngineId) -> Vec<RequestId> {
        let runs = self.live(h).into_iter().flat_map(|live| live.runs.values());
        let inside = runs.filter(|it| it.job.is_some() && it.run.engine() == engine);
        inside.map(|it| it.run.request().prompt.id).collect()
    }

    /// Tells the attempts on an engine that it died.
    pub(crate) fn end_runs(&mut self, h: usize, engine: EngineId, why: &str) {
        let Some(live) = self.live(h) else { return };
        let on_it = live.runs.iter().filter(|(_, running)| running.run.engine() == engine);
        for ticket in on_it.map(|(ticket, _)| *ticket).collect::<Vec<Ticket>>() {
            self.run_in(h, ticket, In::EngineDied(why.to_owned()));
        }
    }

    /// An attempt's reader is slow, or reads again.
    pub(crate) fn block_run(&mut self, h: usize, ticket: Ticket, blocked: bool) {
        let Some(running) = self.running(h, ticket).filter(|run| run.blocked != blocked) else {
            return;
        };
        running.blocked = blocked;
        let (engine, job) = (running.run.engine(), running.job);
        job.into_iter()
            .for_each(|job| self.tell_engine(h, engine, mock::In::Blocked(job, blocked)));
    }

    pub(crate) fn admission_in(&mut self, h: usize, input: admission::In) {
        let now = self.now;
        self.watch_admission_in(h, &input);
        let Some(live) = self.live(h) else { return };
        let mut out = Vec::new();
        live.admission.handle(now, input, &mut out);
        for effect in self.plant_admission(h, out) {
            self.watch_admission_out(h, &effect);
            self.mail(h, Mail::Decided(effect));
        }
    }
}
