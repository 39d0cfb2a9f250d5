//! Drives [`Run`], one attempt on this node: connects it to the queue, the block manager and the engine.

use crate::actors::block_manager::BlockManagerRef;
use crate::actors::messages::BlockCall;
use crate::blocks::bucket::Bucket;
use crate::blocks::pools::Pools;
use crate::catalog::Catalog;
use crate::clock::Clock;
use crate::cluster::members::Members;
use crate::drain::DrainState;
use crate::engines::queue::Ticket;
use crate::engines::standby::OnDemand;
use crate::engines::table::{EngineInstance, Engines};
use crate::monitor::Monitor;
use engine::Job;
use futures::future::BoxFuture;
use protocol::machine::Machine;
use protocol::op::{Grant, Kv, LeaseId};
use protocol::prompt::{Refusal, StreamItem};
use protocol::wire::serve::{ServeAnswer, ServeRequest};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};
use wiring::request::run::{self, In, Out};
use wiring::request::{Context, Run};

/// Items between engine and SSE writer; a slower reader pauses its sequence.
pub(crate) const STREAM_ITEMS: usize = 64;

/// What attempts on this node's engines use.
pub(crate) struct Local {
    /// The index and the loads, by which requests are placed.
    pub(crate) context: Arc<Context>,
    pub(crate) members: Arc<Members>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) engines: Arc<Engines>,
    pub(crate) on_demand: Arc<OnDemand>,
    pub(crate) block_manager: BlockManagerRef,
    pub(crate) pools: Arc<Pools>,
    pub(crate) bucket: Option<Arc<Bucket>>,
    pub(crate) drain: Arc<DrainState>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) clock: Clock,
}

/// A job's hold on its batch slot and its lease. The engine drops it when no more write can land.
struct Guard {
    lease: Option<LeaseId>,
    /// Releases go behind the engine's events: blocks sealed in its last step would be lost otherwise.
    releases: mpsc::UnboundedSender<LeaseId>,
    block_manager: BlockManagerRef,
    _ticket: Option<Ticket>,
}

impl Drop for Guard {
    fn drop(&mut self) {
        if let Some(lease) = self.lease
            && self.releases.send(lease).is_err()
        {
            self.block_manager.send(kvstore::In::Released(lease));
        }
    }
}

/// What an attempt waits for.
enum Awaited {
    Nothing,
    Lease(oneshot::Receiver<Result<Grant, Refusal>>),
    Probe(BoxFuture<'static, u32>),
    Items(mpsc::Receiver<StreamItem>),
}

/// An attempt on this node. Dropping it cancels.
pub(crate) struct Running {
    local: Arc<Local>,
    instance: Arc<EngineInstance>,
    /// Kept, because all attempts on the engine would otherwise take one lock for every token.
    ended: BoxFuture<'static, Option<String>>,
    run: Run,
    arrived: Instant,
    ticket: Option<Ticket>,
    /// From the admission queue.
    decisions: Option<mpsc::UnboundedReceiver<In>>,
    awaited: Awaited,
    out: Vec<Out>,
    answers: VecDeque<ServeAnswer>,
}

impl Running {
    /// Takes an attempt or sends it back. `forwarded` says that another node placed it.
    pub(crate) fn start(
        local: &Arc<Local>,
        mut request: ServeRequest,
        forwarded: bool,
    ) -> Result<Self, ServeAnswer> {
        let instance = local.engines.instance(request.placed.plan.prefill.engine);
        let instance = instance.ok_or(ServeAnswer::Refused(Refusal::Gone))?;
        instance.was_used.store(true, std::sync::atomic::Ordering::Relaxed);
        let spec = instance.engine.spec();
        let (prompt, routing) =
            (&request.prompt, local.catalog.namespace_on(spec, &request.prompt.model));
        let ignored = prompt.controls.options.names().filter(|name| !instance.engine.takes(name));
        let engine = run::Engine {
            ignored: ignored.map(str::to_owned).collect(),
            context: spec.context,
            owns_kv: spec.owns_kv,
            shares_kv: spec.shares_kv(),
            load: forwarded.then(|| instance.load()),
            requests: instance.queue.stats().requests(),
            bucket: local.bucket.is_some(),
            draining: local.drain.is_on() || instance.is_stopping(),
            key: local.members.routing_key(&routing, &prompt.tenant, prompt.salt.as_ref()),
        };
        if routing.lora.is_some() {
            request.prompt.controls.lora = Some(request.prompt.model.clone());
        }
        let mut out = Vec::new();
        let run = Run::start(local.context.clone(), request, engine, local.clock.now(), &mut out)?;
        let (local, arrived, awaited) = (local.clone(), Instant::now(), Awaited::Nothing);
        let mut running = Self {
            local,
            ended: Box::pin(instance.clone().ended()),
            instance,
            run,
            arrived,
            ticket: None,
            decisions: None,
            awaited,
            out,
            answers: VecDeque::new(),
        };
        running.perform();
        Ok(running)
    }

    /// The next answer; `None` after the last. May be dropped and called again.
    pub(crate) async fn next(&mut self) -> Option<ServeAnswer> {
        while self.answers.is_empty() && !self.run.is_over() {
            let pause = self.run.deadline().map(|until| self.local.clock.until(until));
            let input = tokio::select! {
                biased;
                Some(input) = async { self.decisions.as_mut()?.recv().await } => Some(input),
                input = self.awaited.next(pause) => input,
                why = &mut self.ended => Some(why.map_or(In::Stop, In::EngineDied)),
            };
            let now = self.local.clock.now();
            match input {
                Some(input) => self.run.handle(now, input, &mut self.out),
                None => self.run.tick(now, &mut self.out),
            }
            self.perform();
        }
        self.answers.pop_front()
    }

    /// Sends all answers to the entry node.
    pub(crate) async fn forward(mut self, answers: &mpsc::Sender<ServeAnswer>, version: u16) {
        let within = Duration::from_nanos(run::READ_WITHIN.0);
        while let Some(answer) = self.next().await {
            if let Some(answer) = answer.for_version(version)
                && answers.send_timeout(answer, within).await.is_err()
            {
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
                    let (ticket, decisions) = self.instance.queue.enter(arrival);
                    (self.ticket, self.decisions) = (Some(ticket), Some(decisions));
                }
                Out::Queue(input) => self.instance.queue.tell(input),
                Out::Leave(_) => self.ticket = None,
                Out::Lease(prepare) => {
                    self.awaited = Awaited::Lease(
                        self.local.block_manager.ask(|reply| BlockCall::Lease(prepare, reply)),
                    );
                }
                Out::Release(lease) => self.local.block_manager.tell(BlockCall::Release(lease)),
                Out::Store(input) => self.local.block_manager.send(input),
                Out::Submit(kv) => {
                    let submitted = In::Submitted(self.submit(kv));
                    self.run.handle(self.local.clock.now(), submitted, &mut self.out);
                    self.perform();
                }
                Out::Abort => (self.awaited, self.ticket) = (Awaited::Nothing, None),
                Out::Answer(answer) => {
                    let has_fetched = matches!(&answer, ServeAnswer::Item(StreamItem::Started(it)) if it.prompt.peer > 0);
                    let fetches = has_fetched.then(|| {
                        self.local
                            .monitor
                            .fetches
                            .of(&self.run.request().prompt.prefix, self.arrived)
                    });
                    self.answers.push_back(answer);
                    self.answers.extend(fetches.map(StreamItem::Fetched).map(ServeAnswer::Item));
                }
            }
        }
        self.out = effects;
    }

    fn probe(
        &self,
        cached: u32,
        prefill: protocol::time::Span,
    ) -> impl Future<Output = u32> + use<> {
        let (bucket, storage) = (self.local.bucket.clone(), &self.instance.engine.spec().storage);
        let (size, keys) = (storage.block_tokens, self.run.uncached_blocks(storage, cached));
        let bytes = keys.len() as u64 * storage.block_bytes;
        async move {
            let Some(bucket) = bucket else { return 0 };
            (cached / size + bucket.probe(&keys, bytes, prefill).await as u32) * size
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
            releases: self.instance.releases.clone(),
            block_manager: self.local.block_manager.clone(),
            // A guest's batch slot is free when the attempt ends, although its blocks may still be saved.
            _ticket: self.ticket.take_if(|_| matches!(kv, Kv::Slots(_))),
        };
        let ServeRequest { prompt, resumed, .. } = self.run.request();
        self.instance.engine.submit(Job {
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
            serving_node: self.local.members.id,
            trace: prompt.hints.trace,
            sink,
            guard: Box::new(guard),
        })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.run.handle(self.local.clock.now(), In::Cancel, &mut self.out);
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
