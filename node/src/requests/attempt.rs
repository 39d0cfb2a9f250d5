//! Drives [`Run`], one attempt on this node: connects it to the queue, the block manager and the engine.

use crate::actors::dispatch::Dispatcher;
use crate::engines::queue::Ticket;
use crate::engines::table::EngineInstance;
use crate::node::Node;
use engine::Job;
use protocol::machine::Machine;
use protocol::op::{Grant, Kv, LeaseId};
use protocol::prompt::{Refusal, StreamItem};
use protocol::wire::serve::{ServeAnswer, ServeRequest};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};
use wiring::Input;
use wiring::request::Run;
use wiring::request::run::{self, In, Out};

/// Items between engine and SSE writer; a slower reader pauses its sequence.
pub(crate) const STREAM_ITEMS: usize = 64;

/// A job's hold on its batch slot and its lease. The engine drops it when no more write can land.
struct Guard {
    lease: Option<LeaseId>,
    /// Releases go behind the engine's events: blocks sealed in its last step would be lost otherwise.
    releases: mpsc::UnboundedSender<LeaseId>,
    board: Arc<Dispatcher>,
    _ticket: Option<Ticket>,
}

impl Drop for Guard {
    fn drop(&mut self) {
        if let Some(lease) = self.lease
            && self.releases.send(lease).is_err()
        {
            self.board.send(Input::Store(kvstore::In::Released(lease)));
        }
    }
}

/// What an attempt waits for.
enum Awaited {
    Nothing,
    Lease(oneshot::Receiver<Result<Grant, Refusal>>),
    Probe(futures::future::BoxFuture<'static, u32>),
    Items(mpsc::Receiver<StreamItem>),
}

/// An attempt on this node. Dropping it cancels.
pub(crate) struct Running {
    node: Arc<Node>,
    life: Arc<EngineInstance>,
    run: Run,
    arrived: Instant,
    ticket: Option<Ticket>,
    /// From the admission queue.
    decisions: Option<mpsc::UnboundedReceiver<In>>,
    awaited: Awaited,
    out: Vec<Out>,
    answer: Option<ServeAnswer>,
}

impl Running {
    /// Takes an attempt or sends it back. `forwarded` says that another node placed it.
    pub(crate) fn start(
        node: &Arc<Node>,
        mut request: ServeRequest,
        forwarded: bool,
    ) -> Result<Self, ServeAnswer> {
        let life = node.engines.life(request.placed.plan.prefill.engine);
        let life = life.ok_or(ServeAnswer::Refused(Refusal::Gone))?;
        let spec = life.engine.spec();
        let (prompt, routing) = (&request.prompt, node.namespace_on(spec, &request.prompt.model));
        let engine = run::Engine {
            context: spec.context,
            owns_kv: spec.owns_kv,
            shares_kv: spec.shares_kv(),
            load: forwarded.then(|| life.load()),
            bucket: node.bucket.is_some(),
            draining: node.drain.is_on(),
            key: node.key_within(routing, &prompt.tenant, prompt.salt.as_ref()),
        };
        if routing.lora.is_some() {
            request.prompt.controls.lora = Some(request.prompt.model.clone());
        }
        let mut out = Vec::new();
        let run = Run::start(node.requests.clone(), request, engine, node.clock.now(), &mut out)?;
        let (node, arrived, awaited) = (node.clone(), Instant::now(), Awaited::Nothing);
        let mut running = Self {
            node,
            life,
            run,
            arrived,
            ticket: None,
            decisions: None,
            awaited,
            out,
            answer: None,
        };
        running.perform();
        Ok(running)
    }

    /// The next answer; `None` after the last. May be dropped and called again.
    pub(crate) async fn next(&mut self) -> Option<ServeAnswer> {
        while self.answer.is_none() && !self.run.is_over() {
            let pause = self.run.deadline().map(|until| self.node.clock.until(until));
            let input = tokio::select! {
                biased;
                Some(input) = async { self.decisions.as_mut()?.recv().await } => Some(input),
                input = self.awaited.next(pause) => input,
                why = self.life.ended() => Some(why.map_or(In::Stop, In::EngineDied)),
            };
            let now = self.node.clock.now();
            match input {
                Some(input) => self.run.handle(now, input, &mut self.out),
                None => self.run.tick(now, &mut self.out),
            }
            self.perform();
        }
        self.answer.take()
    }

    /// Sends all answers to the entry node.
    pub(crate) async fn forward(mut self, answers: &mpsc::Sender<ServeAnswer>) {
        let within = Duration::from_nanos(run::READ_WITHIN.0);
        while let Some(answer) = self.next().await {
            if answers.send_timeout(answer, within).await.is_err() {
                return;
            }
        }
    }

    fn perform(&mut self) {
        let mut effects = std::mem::take(&mut self.out);
        for effect in effects.drain(..) {
            match effect {
                Out::Probe(cached, prefill) => {
                    self.awaited = Awaited::Probe(Box::pin(self.probe(cached, prefill)));
                }
                Out::Enqueue(arrival) => {
                    let (ticket, decisions) = self.life.queue.enter(arrival);
                    (self.ticket, self.decisions) = (Some(ticket), Some(decisions));
                }
                Out::Queue(input) => self.life.queue.tell(input),
                Out::Leave(_) => self.ticket = None,
                Out::Lease(prepare) => {
                    self.awaited = Awaited::Lease(self.node.board.lease(prepare));
                }
                Out::Release(lease) => self.node.board.release(lease),
                Out::Store(input) => self.node.board.send(Input::Store(input)),
                Out::Submit(kv) => {
                    let submitted = In::Submitted(self.submit(kv));
                    self.run.handle(self.node.clock.now(), submitted, &mut self.out);
                    self.perform();
                }
                Out::Abort => self.awaited = Awaited::Nothing,
                Out::Answer(answer) => self.answer = Some(answer),
            }
        }
        self.out = effects;
    }

    fn probe(
        &self,
        cached: u32,
        prefill: protocol::time::Span,
    ) -> impl Future<Output = u32> + use<> {
        let (node, storage, prompt) =
            (self.node.clone(), &self.life.engine.spec().storage, &self.run.request().prompt);
        let (size, id) = (storage.block_tokens as usize, storage.id());
        let (first, usable) =
            (cached as usize / size, prompt.tokens.len().saturating_sub(1) / size);
        let names =
            prompt.prefix.chunks_exact(size / protocol::hash::GRANULE).take(usable).skip(first);
        let keys: Vec<_> = names
            .map(|names| protocol::block::BlockKey { prefix: names[names.len() - 1], storage: id })
            .collect();
        let bytes = keys.len() as u64 * storage.block_bytes;
        async move {
            let Some(bucket) = &node.bucket else { return 0 };
            ((first + bucket.probe(&node, &keys, bytes, Duration::from_nanos(prefill.0)).await)
                * size) as u32
        }
    }

    fn submit(&mut self, kv: Kv) -> Result<(), Refusal> {
        let (sink, items) = mpsc::channel(STREAM_ITEMS);
        self.awaited = Awaited::Items(items);
        let guard = Guard {
            lease: match &kv {
                Kv::Slots(grant) => Some(grant.lease),
                Kv::Own(own) => own.loan.as_ref().map(|grant| grant.lease),
            },
            releases: self.life.releases.clone(),
            board: self.node.board.clone(),
            _ticket: self.ticket.take(),
        };
        let ServeRequest { prompt, resumed, .. } = self.run.request();
        self.life.engine.submit(Job {
            request: prompt.id,
            kv,
            prompt: prompt.tokens.clone(),
            resumed: *resumed,
            sampling: prompt.sampling,
            controls: prompt.controls.clone(),
            limits: prompt.limits.clone(),
            constraint: prompt.constraint.clone(),
            priority: prompt.hints.priority,
            arrived: self.arrived,
            serving_node: self.node.id,
            sink,
            guard: Box::new(guard),
        })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.run.handle(self.node.clock.now(), In::Cancel, &mut self.out);
        self.perform();
    }
}

impl Awaited {
    /// `None` at the end of the `pause`.
    async fn next(&mut self, pause: Option<Duration>) -> Option<In> {
        let input = match self {
            Self::Nothing => {
                tokio::time::sleep(pause.unwrap_or(Duration::MAX)).await;
                return None;
            }
            Self::Probe(end) => In::Probed(end.await),
            Self::Lease(lease) => In::Leased(lease.await.unwrap_or(Err(Refusal::Gone))),
            Self::Items(items) => {
                let dropped = || In::EngineDied("it dropped the request".into());
                return Some(items.recv().await.map_or_else(dropped, In::Item));
            }
        };
        *self = Self::Nothing;
        Some(input)
    }
}
