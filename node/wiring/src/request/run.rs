//! One attempt on its serving node: admission, lease, engine. Before these it may wait for a source
//! that is still computing. It holds no batch slot and no KV slot then, so waits cannot form a cycle.

use super::crashes::{ALONE_AFTER, REMEMBERED};
use super::{Context, ask, count, fallbacks};
use protocol::block::{BlockKey, StorageNamespace};
use protocol::event::{EngineLoad, Holder, INDEX_GRANULE, MemberState};
use protocol::hash::RoutingKey;
use protocol::id::{EngineId, RequestId};
use protocol::machine::Machine;
use protocol::op::{Grant, Kv, LeaseId, OwnKv};
use protocol::plan::Source;
use protocol::prompt::{Finish, FinishReason, PromptSources, Refusal, StreamItem};
use protocol::time::{Span, Time};
use protocol::wire::serve::{ServeAnswer, ServeRequest};
use router::admission::{self, Arrival, Turn};
use std::sync::Arc;

/// Longest wait for slots after admission: as long as others may hold them.
const SLOTS_WITHIN: Span = Span::secs(600);
/// For fewer uncached tokens the object store is not asked.
const PROBE_TOKENS: u32 = 256;
/// The block manager hears of a prompt of this length while it waits for admission.
const QUEUED_TOKENS: usize = 1024;
/// An answer counts as at most so many tokens at its admission, because most clients set no limit.
const ANSWER_TOKENS: u32 = 1024;
/// Between two looks at a source that is computing, and the shortest pause before a look for slots.
const LOOK_EVERY: Span = Span::millis(10);
/// The queue has no timer, so an attempt that waits there reminds it so often.
const REMIND_EVERY: Span = Span::secs(1);
/// Longest wait for the entry node to take an answer. It gives its client up before that, and this
/// is for one that does not.
pub const READ_WITHIN: Span = Span(ask::TAKEN_WITHIN.0 + Span::secs(30).0);

/// The engine that an attempt was placed on, as it is when the attempt arrives.
#[derive(Clone, Debug)]
pub struct Engine {
    /// Longest prompt plus answer, in tokens.
    pub context: u32,
    /// It manages its KV cache itself.
    pub owns_kv: bool,
    /// It takes blocks from DRAM, so its jobs need a lease.
    pub shares_kv: bool,
    /// Its load, if the attempt was placed by another node, which may not have known it.
    pub load: Option<EngineLoad>,
    /// Attempts in its admission queue, running or waiting. Unlike the load, this is never behind.
    pub requests: u64,
    /// Its node takes no new work.
    pub draining: bool,
    /// Its node has an object store.
    pub bucket: bool,
    /// The prompt's options that it lacks.
    pub ignored: Vec<String>,
    /// The key of the prompt's prefix hashes.
    pub key: RoutingKey,
}

/// What can happen to a [`Run`].
#[derive(Debug)]
pub enum In {
    /// The answer to [`Out::Enqueue`], or to [`admission::In::Again`].
    Admitted(Result<(), Refusal>),
    /// The answer to [`Out::Probe`]: the object store has the prompt up to so many tokens.
    Probed(u32),
    /// A higher class needs its KV slots.
    Preempted,
    /// The answer to [`Out::Lease`].
    Leased(Result<Grant, Refusal>),
    /// The answer to [`Out::Submit`].
    Submitted(Result<(), Refusal>),
    /// An item from the engine.
    Item(StreamItem),
    /// The engine died or was given up, for this reason.
    EngineDied(String),
    /// The node stops.
    Stop,
    /// The entry node closed the attempt.
    Cancel,
}

impl In {
    /// What a decision of the admission queue means, and for which attempt.
    pub fn from_queue(decision: admission::Out) -> (RequestId, Self) {
        match decision {
            admission::Out::Admit(ticket) => (ticket, Self::Admitted(Ok(()))),
            admission::Out::Refuse(ticket, refusal) => (ticket, Self::Admitted(Err(refusal))),
            admission::Out::Preempt(ticket) => (ticket, Self::Preempted),
        }
    }
}

/// What a [`Run`] wants done.
#[derive(Debug)]
pub enum Out {
    /// Ask the object store how far it has the prompt beyond so many tokens, if reading these is
    /// quicker than this time for computing them all.
    Probe(u32, Span),
    /// Wait in the engine's admission queue.
    Enqueue(Arrival),
    /// Tell the queue how far it has come.
    Queue(admission::In),
    /// Leave the queue, or give up the batch slot that it granted.
    Leave(RequestId),
    /// Ask the block manager for slots.
    Lease(Box<kvstore::Prepare>),
    /// Give up a lease that was asked for, granted or not.
    Release(LeaseId),
    /// For the block manager; not answered.
    Store(kvstore::In),
    /// Give the prompt to the engine. The job takes the lease with it, and the batch slot unless the engine
    /// is a guest: they end when the engine is done with it.
    Submit(Kv),
    /// Make the engine drop the job.
    Abort,
    /// For the entry node.
    Answer(ServeAnswer),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// Looks at its source again then. It has asked for so many tokens of it.
    Awaiting(Time, u32),
    Probing,
    Queued,
    /// Waits for this lease.
    Leasing(LeaseId),
    /// Asks for slots again then.
    Paused(Time),
    Running(Option<LeaseId>),
    Over,
}

/// One attempt on its serving node.
#[derive(Debug)]
pub struct Run {
    context: Arc<Context>,
    request: ServeRequest,
    engine: Engine,
    /// Its name in the queue. A request can come back while its last attempt still has a batch slot.
    ticket: RequestId,
    state: State,
    arrived: Time,
    remind_at: Time,
    /// When it first found no slots.
    short_since: Option<Time>,
    started: bool,
    pins_end: Option<u32>,
}

impl Run {
    /// Takes an attempt, or sends it back.
    pub fn start(
        context: Arc<Context>,
        mut request: ServeRequest,
        engine: Engine,
        now: Time,
        out: &mut Vec<Out>,
    ) -> Result<Self, ServeAnswer> {
        let ServeRequest { prompt, placed, bounced, resumed, crashes, .. } = &mut request;
        let target = placed.plan.prefill;
        let meant = (target.node, target.incarnation) == (context.me, context.incarnation);
        // Its entry node may not have heard of a binding yet.
        let is_foreign = !context.may_hold(&context.me, &prompt.tenant);
        if !meant || is_foreign || engine.draining && !*bounced {
            return Err(ServeAnswer::Refused(Refusal::Gone));
        }
        let tokens = count(&prompt.tokens);
        if tokens >= engine.context || tokens <= *resumed {
            let limit = engine.context.saturating_sub(1);
            return Err(ServeAnswer::Refused(Refusal::TooLong { tokens, limit }));
        }
        let known = context.crashes.of(prompt, *resumed, now).map_err(ServeAnswer::Refused)?;
        *crashes = known.max(*crashes).min(ALONE_AFTER);
        let estimate = &placed.plan.estimate;
        if let Some(load) = engine.load.filter(|_| !*bounced)
            && (router::lacks_a_slot(estimate, &load, engine.requests)
                || router::should_bounce(estimate, &load)
                    && !context.prefills.overlap(&prompt.prefix, estimate.computed_tokens))
        {
            return Err(ServeAnswer::Bounced(load));
        }
        context.prefills.add(&prompt.prefix, estimate.computed_tokens);
        let ticket = RequestId(context.number().into());
        let (state, arrived, short_since) = (State::Awaiting(now, 0), now, None);
        let mut run = Self {
            context,
            request,
            engine,
            ticket,
            state,
            arrived,
            remind_at: now + REMIND_EVERY,
            short_since,
            started: false,
            pins_end: None,
        };
        run.await_source(now, 0, out);
        Ok(run)
    }

    /// Fetches what its source has by now. It joins the queue when that is all, or when no more will come.
    fn await_source(&mut self, now: Time, asked: u32, out: &mut Vec<Out>) {
        let ServeRequest { prompt, placed, wait, .. } = &self.request;
        let (Context { index, loads, .. }, computed) =
            (&*self.context, placed.plan.estimate.computed_tokens);
        let awaited =
            placed.plan.sources.last().filter(|_| self.engine.shares_kv && *wait > Span::ZERO);
        let Some(source) = awaited.cloned() else { return self.probe(out) };
        let held = index.held(&prompt.prefix, count(&prompt.tokens), loads.forms());
        let run = held
            .iter()
            .rfind(|run| (run.lane.node, run.lane.holder) == (source.node, Holder::Dram));
        let has = run.map_or(0, |run| run.tokens);
        let whole = run.is_some_and(|run| match run.lane.storage.has_checkpoints() {
            true => run.usable >= source.end,
            false => has.saturating_add(INDEX_GRANULE) > source.end,
        });
        let lends = loads.node(&source.node).is_some_and(|node| {
            matches!(node.view.state, MemberState::Alive | MemberState::Draining)
        });
        let hopeless = !lends
            || loads.doubted(now).contains(&source.node)
            || now.since(self.arrived) >= (*wait).min(SLOTS_WITHIN);
        if hopeless || whole {
            let missing = source.end.saturating_sub(has.max(source.start));
            if hopeless {
                self.request.placed.plan.sources.clear();
            }
            return self.enqueue(computed.saturating_add(if hopeless { missing } else { 0 }), out);
        }
        if has > asked {
            let sources = vec![Source { start: 0, end: has, ..source }];
            let prepare =
                kvstore::Prepare { sources, ..self.prepare(LeaseId(self.context.number())) };
            out.push(Out::Store(kvstore::In::Pull(Box::new(prepare))));
        }
        self.state = State::Awaiting(now + LOOK_EVERY, has.max(asked));
    }

    /// The blocks to ask the object store for, if so many tokens are `cached`.
    pub fn uncached_blocks(&self, storage: &StorageNamespace, cached: u32) -> Vec<BlockKey> {
        let (prompt, size, id) =
            (&self.request.prompt, storage.block_tokens as usize, storage.id());
        let usable = prompt.tokens.len().saturating_sub(1) / size;
        let names = prompt
            .prefix
            .chunks_exact(size / protocol::hash::GRANULE)
            .take(usable)
            .skip(cached as usize / size);
        names.filter_map(|names| Some(BlockKey { prefix: *names.last()?, storage: id })).collect()
    }

    /// The tokens that the plan finds in the cluster, and the time for computing the others.
    fn planned(&self) -> (u32, Span) {
        let estimate = self.request.placed.plan.estimate;
        let cached = count(&self.request.prompt.tokens).saturating_sub(estimate.computed_tokens);
        (cached, Span::from_ms(estimate.prefill_ms.into()))
    }

    /// The object store is in no index, so it is asked for what the cluster lacks.
    fn probe(&mut self, out: &mut Vec<Out>) {
        let computed = self.request.placed.plan.estimate.computed_tokens;
        if !(self.engine.bucket && self.engine.shares_kv) || computed < PROBE_TOKENS {
            return self.enqueue(computed, out);
        }
        let (cached, prefill) = self.planned();
        self.state = State::Probing;
        out.push(Out::Probe(cached, prefill));
    }

    fn probed(&mut self, end: u32, out: &mut Vec<Out>) {
        let (start, prefill) = self.planned();
        if end > start {
            let deadline = prefill.max(Span::secs(1));
            self.request.placed.plan.sources.push(Source {
                node: protocol::kv::BUCKET,
                start,
                end,
                deadline,
            });
        }
        self.enqueue(count(&self.request.prompt.tokens).saturating_sub(start.max(end)), out);
    }

    fn enqueue(&mut self, uncached: u32, out: &mut Vec<Out>) {
        let ServeRequest { prompt, resumed, crashes, placed, .. } = &self.request;
        self.state = State::Queued;
        if self.engine.shares_kv && prompt.tokens.len() >= QUEUED_TOKENS {
            out.push(Out::Store(kvstore::In::Queued(Box::new(self.prepare(LeaseId(0))))));
        }
        // An answer that cannot be continued needs room for all of it.
        let answer = if prompt.constraint.is_some() { u32::MAX } else { ANSWER_TOKENS };
        let (estimate, is_cached) = (placed.plan.estimate, uncached <= count(&prompt.tokens) / 2);
        let per_token_ms =
            f64::from(estimate.prefill_ms) / f64::from(estimate.computed_tokens.max(1));
        out.push(Out::Enqueue(Arrival {
            prefill: Span::from_ms(per_token_ms * f64::from(uncached)),
            turn: match (prompt.hints.follows, is_cached) {
                (false, _) => Turn::First,
                (true, true) => Turn::Cached,
                (true, false) => Turn::Evicted,
            },
            patience: prompt.hints.patience,
            tokens: count(&prompt.tokens).saturating_add(prompt.limits.max_tokens.min(answer)),
            id: self.ticket,
            strict: prompt.hints.strict_priority,
            priority: prompt.hints.priority,
            uncached,
            alone: *crashes == ALONE_AFTER,
            resumes: *resumed > 0,
            // A guest preempts by itself.
            preemptible: !self.engine.owns_kv,
            share: self.context.share(&prompt.tenant),
        }));
    }

    /// What it runs.
    pub fn request(&self) -> &ServeRequest {
        &self.request
    }

    /// Its name in the admission queue.
    pub fn ticket(&self) -> RequestId {
        self.ticket
    }

    /// The engine that it runs on.
    pub fn engine(&self) -> EngineId {
        self.request.placed.plan.prefill.engine
    }

    /// Whether it has nothing more to say.
    pub fn is_over(&self) -> bool {
        self.state == State::Over
    }

    fn lease(&mut self, out: &mut Vec<Out>) {
        let lease = LeaseId(self.context.number());
        let sources = fallbacks::sources(&self.context, &self.request, self.engine.bucket);
        out.push(Out::Lease(Box::new(kvstore::Prepare { sources, ..self.prepare(lease) })));
        self.state = State::Leasing(lease);
    }

    fn prepare(&self, lease: LeaseId) -> kvstore::Prepare {
        let ServeRequest { prompt, placed, .. } = &self.request;
        kvstore::Prepare {
            lease,
            request: prompt.id,
            tool_latency: prompt.hints.tool_latency,
            engine: self.engine(),
            tenant: prompt.tenant.clone(),
            session: prompt.session.clone(),
            parent: prompt.hints.parent.clone(),
            key: self.engine.key.clone(),
            prefix: prompt.prefix.clone(),
            prompt_tokens: count(&prompt.tokens),
            max_tokens: prompt.limits.max_tokens,
            sources: placed.plan.sources.clone(),
            claims: prompt.hints.claims.clone(),
            priority: prompt.hints.priority,
        }
    }

    fn submit(&mut self, grant: Option<Grant>, out: &mut Vec<Out>) {
        self.state = State::Running(grant.as_ref().map(|grant| grant.lease));
        out.extend(self.short_since.map(|_| Out::Queue(admission::In::Leased(self.ticket))));
        let ServeRequest { prompt, placed, .. } = &self.request;
        let pins = prompt.hints.claims.iter().any(|it| it.claim.ttl.is_some());
        self.pins_end = grant.as_ref().map_or(pins.then_some(0), |grant| grant.pins_end);
        out.push(Out::Submit(match grant {
            Some(grant) if !self.engine.owns_kv => Kv::Slots(grant),
            loan => Kv::Own(OwnKv {
                key: self.engine.key.clone(),
                prefix: prompt.prefix.clone(),
                cached: count(&prompt.tokens).saturating_sub(placed.plan.estimate.computed_tokens),
                loan,
                nixl: self.request.nixl.clone(),
            }),
        }));
    }

    fn item(&mut self, now: Time, item: StreamItem, out: &mut Vec<Out>) {
        let ServeRequest { prompt, resumed, crashes, .. } = &self.request;
        match &item {
            StreamItem::Failed(refusal) => return self.fail(now, refusal.clone(), out),
            StreamItem::Started(_) => {
                self.started = true;
                out.push(Out::Queue(admission::In::Started(self.ticket)));
            }
            StreamItem::Finished(finish) => {
                if *crashes > 0 && finish.reason != FinishReason::ContextFull {
                    self.context.crashes.clear(prompt, *resumed);
                }
                self.end(out);
            }
            _ => {}
        }
        let starts = matches!(item, StreamItem::Started(_));
        let pins_end = self.pins_end.take_if(|_| starts).map(StreamItem::PinsEnd);
        let ignored = (starts && !self.engine.ignored.is_empty())
            .then(|| StreamItem::Ignored(self.engine.ignored.clone()));
        let items = [item].into_iter().chain(pins_end).chain(ignored);
        out.extend(items.map(|item| Out::Answer(ServeAnswer::Item(item))));
    }

    fn fail(&mut self, now: Time, mut refusal: Refusal, out: &mut Vec<Out>) {
        if let Refusal::Crashed(_) = refusal {
            let ServeRequest { prompt, resumed, crashes, .. } = &self.request;
            self.context.crashes.note(prompt, *resumed, crashes + 1, now, REMEMBERED);
            if *crashes == ALONE_AFTER {
                refusal = Refusal::Banned { retry_after: REMEMBERED };
            }
        }
        self.end(out);
        out.push(Out::Answer(match self.started {
            true => ServeAnswer::Item(StreamItem::Failed(refusal)),
            false => ServeAnswer::Refused(refusal),
        }));
    }

    /// Gives back all that it holds.
    fn end(&mut self, out: &mut Vec<Out>) {
        match std::mem::replace(&mut self.state, State::Over) {
            State::Over | State::Awaiting(..) | State::Probing => {}
            State::Queued | State::Paused(_) => out.push(Out::Leave(self.ticket)),
            State::Leasing(lease) => out.extend([Out::Release(lease), Out::Leave(self.ticket)]),
            State::Running(_) => {
                out.push(Out::Abort);
                let prompt = &self.request.prompt;
                if let (true, Some(session)) = (prompt.hints.session_final, &prompt.session) {
                    let (tenant, session) = (prompt.tenant.clone(), session.clone());
                    out.push(Out::Store(kvstore::In::SessionFinal { tenant, session }));
                }
            }
        }
    }
}

impl Machine for Run {
    type In = In;
    type Out = Out;

    fn handle(&mut self, now: Time, input: In, out: &mut Vec<Out>) {
        match (self.state, input) {
            (State::Over, _) => {}
            (_, In::Cancel) => self.end(out),
            (State::Queued, In::Admitted(Ok(()))) if !self.engine.shares_kv => {
                self.submit(None, out);
            }
            (State::Queued, In::Admitted(Ok(()))) => self.lease(out),
            (State::Leasing(_), In::Leased(Ok(grant))) => self.submit(Some(grant), out),
            // A full pool frees slots as others finish.
            (State::Leasing(_), In::Leased(Err(Refusal::Busy { retry_after })))
                if self.short_since.is_none_or(|since| now.since(since) < SLOTS_WITHIN) =>
            {
                let waited = now.since(*self.short_since.get_or_insert(now));
                self.state =
                    State::Paused(now + Span(waited.0 / 8).max(LOOK_EVERY).min(retry_after));
                out.push(Out::Queue(admission::In::Short(self.ticket)));
            }
            // As the engine says it when its pool is full. The entry node keeps the real counts.
            (State::Running(_), In::Preempted) => {
                self.request.prompt.hints.session_final = false;
                let (reason, prompt) = (FinishReason::ContextFull, PromptSources::default());
                self.item(
                    now,
                    StreamItem::Finished(Finish { reason, prompt, output_tokens: 0 }),
                    out,
                );
            }
            (State::Probing, In::Probed(end)) => self.probed(end, out),
            (_, In::Preempted | In::Probed(_)) => {}
            (State::Running(Some(lease)), In::Submitted(Ok(()))) => {
                out.push(Out::Store(kvstore::In::Submitted(lease)));
            }
            (State::Running(_), In::Item(item)) => self.item(now, item, out),
            (State::Running(_), In::EngineDied(why)) => self.fail(now, Refusal::Crashed(why), out),
            (_, In::EngineDied(_) | In::Stop) => self.fail(now, Refusal::Gone, out),
            (_, In::Admitted(Err(why)) | In::Leased(Err(why)) | In::Submitted(Err(why))) => {
                self.fail(now, why, out);
            }
            (_, In::Admitted(Ok(())) | In::Leased(Ok(_)) | In::Submitted(Ok(())) | In::Item(_)) => {
            }
        }
    }

    fn tick(&mut self, now: Time, out: &mut Vec<Out>) {
        match self.state {
            State::Awaiting(_, asked) => self.await_source(now, asked, out),
            State::Paused(_) => {
                self.state = State::Queued;
                out.push(Out::Queue(admission::In::Again(self.ticket)));
            }
            State::Queued => {
                self.remind_at = now + REMIND_EVERY;
                out.push(Out::Queue(admission::In::Again(self.ticket)));
            }
            _ => {}
        }
    }

    fn deadline(&self) -> Option<Time> {
        match self.state {
            State::Awaiting(at, _) | State::Paused(at) => Some(at),
            State::Queued if self.short_since.is_none() => Some(self.remind_at),
            _ => None,
        }
    }
}
