//! One attempt on its serving node: admission, lease, engine.

use super::crashes::{ALONE_AFTER, REMEMBERED};
use super::{Context, ask, count};
use protocol::event::EngineLoad;
use protocol::hash::RoutingKey;
use protocol::id::{EngineId, RequestId};
use protocol::machine::Machine;
use protocol::op::{Grant, Kv, LeaseId, OwnKv};
use protocol::prompt::{FinishReason, Refusal, StreamItem};
use protocol::time::{Span, Time};
use protocol::wire::serve::{ServeAnswer, ServeRequest};
use router::admission::Arrival;
use std::sync::Arc;

/// Longest wait for slots after admission: as long as others may hold them.
const SLOTS_WITHIN: Span = Span::secs(600);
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
    /// Its node takes no new work.
    pub draining: bool,
    /// The key of the prompt's prefix hashes.
    pub key: RoutingKey,
}

/// What can happen to a [`Run`].
#[derive(Debug)]
pub enum In {
    /// The answer to [`Out::Enqueue`].
    Admitted(Result<(), Refusal>),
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

/// What a [`Run`] wants done.
#[derive(Debug)]
pub enum Out {
    /// Wait in the engine's admission queue.
    Enqueue(Arrival),
    /// Leave the queue, or give up the batch slot that it granted.
    Leave(RequestId),
    /// Ask the block manager for slots.
    Lease(Box<kvstore::Prepare>),
    /// Give up a lease that was asked for, granted or not.
    Release(LeaseId),
    /// For the block manager; not answered.
    Store(kvstore::In),
    /// Give the prompt to the engine. The job takes the batch slot and the lease with it: both end
    /// when the engine is done with it.
    Submit(Kv),
    /// Make the engine drop the job.
    Abort,
    /// For the entry node.
    Answer(ServeAnswer),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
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
    admitted: Time,
    started: bool,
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
        let ServeRequest { prompt, placed, bounced, resumed, crashes } = &mut request;
        let target = placed.plan.prefill;
        let meant = (target.node, target.incarnation) == (context.me, context.incarnation);
        if !meant || engine.draining && !*bounced {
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
        if let Some(load) = engine.load.filter(|l| !*bounced && router::should_bounce(estimate, l))
        {
            return Err(ServeAnswer::Bounced(load));
        }
        let ticket = RequestId(context.number().into());
        out.push(Out::Enqueue(Arrival {
            id: ticket,
            strict: prompt.hints.strict_priority,
            // A client that has seen tokens waits in mid-answer, and a refusal would break its stream.
            priority: if *resumed > 0 { i32::MAX } else { prompt.hints.priority },
            uncached: estimate.computed_tokens,
            alone: *crashes == ALONE_AFTER,
        }));
        let state = State::Queued;
        Ok(Self { context, request, engine, ticket, state, admitted: now, started: false })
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
        let ServeRequest { prompt, placed, .. } = &self.request;
        out.push(Out::Lease(Box::new(kvstore::Prepare {
            lease,
            engine: self.engine(),
            tenant: prompt.tenant.clone(),
            session: prompt.session.clone(),
            key: self.engine.key.clone(),
            prefix: prompt.prefix.clone(),
            prompt_tokens: count(&prompt.tokens),
            max_tokens: prompt.limits.max_tokens,
            sources: placed.plan.sources.clone(),
            claims: prompt.hints.claims.clone(),
            priority: prompt.hints.priority,
        })));
        self.state = State::Leasing(lease);
    }

    fn submit(&mut self, grant: Option<Grant>, out: &mut Vec<Out>) {
        self.state = State::Running(grant.as_ref().map(|grant| grant.lease));
        let ServeRequest { prompt, placed, .. } = &self.request;
        out.push(Out::Submit(match grant {
            Some(grant) if !self.engine.owns_kv => Kv::Slots(grant),
            loan => Kv::Own(OwnKv {
                key: self.engine.key.clone(),
                prefix: prompt.prefix.clone(),
                cached: count(&prompt.tokens).saturating_sub(placed.plan.estimate.computed_tokens),
                loan,
            }),
        }));
    }

    fn item(&mut self, now: Time, item: StreamItem, out: &mut Vec<Out>) {
        let ServeRequest { prompt, resumed, crashes, .. } = &self.request;
        match &item {
            StreamItem::Failed(refusal) => return self.fail(now, refusal.clone(), out),
            StreamItem::Started(_) => self.started = true,
            StreamItem::Finished(finish) => {
                if *crashes > 0 && finish.reason != FinishReason::ContextFull {
                    self.context.crashes.clear(prompt, *resumed);
                }
                self.end(out);
            }
            StreamItem::Tokens(_) | StreamItem::Logprobs(_) | StreamItem::Resumed(_) => {}
        }
        out.push(Out::Answer(ServeAnswer::Item(item)));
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
            State::Over => {}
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
            (State::Queued, In::Admitted(Ok(()))) => {
                self.admitted = now;
                self.lease(out);
            }
            (State::Leasing(_), In::Leased(Ok(grant))) => self.submit(Some(grant), out),
            // A full pool frees slots as others finish.
            (State::Leasing(_), In::Leased(Err(Refusal::Busy { retry_after })))
                if now.since(self.admitted) < SLOTS_WITHIN =>
            {
                self.state = State::Paused(now + retry_after);
            }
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

    fn tick(&mut self, _now: Time, out: &mut Vec<Out>) {
        if let State::Paused(_) = self.state {
            self.lease(out);
        }
    }

    fn deadline(&self) -> Option<Time> {
        let State::Paused(until) = self.state else { return None };
        Some(until)
    }
}
