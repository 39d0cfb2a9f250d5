//! A request on its entry node. It opens an attempt at the best place and passes the items on. When
//! the attempt ends early, it opens the next one from the prompt and the tokens so far. Sampling
//! depends only on the position, so the client gets the same answer.

mod budget;
mod prefill;
mod setbacks;
mod wake;

use super::{Context, Route, count};
use prefill::{Handoff, Prefill};
use protocol::controls::Logprobs;
use protocol::hash::{PrefixHash, Token};
use protocol::id::{NodeId, Target};
use protocol::machine::Machine;
use protocol::plan::{Announcement, Placed};
use protocol::prompt::{
    Cause, Finish, FinishReason, Patience, Prompt, PromptSources, Refusal, Resumed, StreamItem,
};
use protocol::time::{Span, Time};
use protocol::wire::handshake::VERSION_6;
use protocol::wire::serve::{ServeAnswer, ServeRequest};
use router::{Answering, InFlight, Placement};
use std::sync::Arc;

/// Between two looks at the serving node, at other places, or at a client that does not read.
const LOOK_EVERY: Span = Span::millis(100);
/// Looks for a place after a setback: ten seconds, in which an engine or a node can restart.
const LOOKS_MAX: u32 = 100;
/// The same for a new request: a heartbeat, which may tell of a node that is back. After a second
/// the frontend would begin the stream and could no longer answer 503.
const FIRST_LOOKS_MAX: u32 = 6;
/// Longest wait for a client to take an item. All buffers between it and the engine are full by
/// then, and its request holds a batch slot and KV slots. A socket tells of room only when much of
/// its send buffer is free, so a client that reads a few kB/s looks like one that reads nothing.
pub const TAKEN_WITHIN: Span = Span::secs(60);
/// The same while others wait for a batch slot.
const TAKEN_WITHIN_WHILE_WANTED: Span = Span::secs(10);

/// What can happen to an [`Ask`].
#[derive(Debug)]
pub enum In {
    /// From the open attempt.
    Answer(ServeAnswer),
    /// The open attempt's node cannot be reached, or its stream broke.
    Lost,
    /// From the attempt that computes the prompt; `None` if that is lost.
    Prefill(Option<ServeAnswer>),
    /// The client's buffer is full (`true`), or has room again. Meanwhile the attempt is not read.
    Blocked(bool),
    /// The node stops.
    Stop,
    /// The client went away.
    Cancel,
}

/// What an [`Ask`] wants done.
#[derive(Debug)]
pub enum Out {
    /// Open an attempt. None is open.
    Open(Box<ServeRequest>),
    /// Close the open attempt and pass on no more of its answers.
    Close,
    /// Open an attempt that computes the prompt for the open one, or close it (`None`).
    Prefill(Option<Box<ServeRequest>>),
    /// Tell this engine on standby that a request waits for it. Repeated while it does.
    Wake(Target),
    /// For the other nodes of the site.
    Announce(Box<Announcement>),
    /// For the log: this engine's first tokens come much later than its node's reports imply.
    Late(Target),
    /// For `nvext.route`: the blocks that this node was to compute did not come.
    HandoffFailed(NodeId),
    /// For the client: one refusal, or the items of one stream.
    Answer(ServeAnswer),
    /// For logs and metrics: the attempt on this node ended early.
    Setback(NodeId, Cause),
    /// The client has not read for too long. The request is over, and it is told nothing more.
    Stuck,
}

#[derive(Debug)]
struct Attempt {
    placed: Placed,
    /// Counts the prefill against its target until it is done.
    flight: Option<InFlight>,
    /// Counts the answer against it.
    answering: Option<Answering>,
    /// Tokens that earlier attempts answered.
    resumed: u32,
    /// Held until their tokens come, which may never be.
    logprobs: Option<Vec<Logprobs>>,
    /// Looks in a row at which its node seemed gone and it had been silent.
    silent: u8,
    /// Its target was lost before and has not answered since. One death is one loss.
    retry: bool,
}

/// A request on its entry node.
#[derive(Debug)]
pub struct Ask {
    context: Arc<Context>,
    prompt: Prompt,
    route: Route,
    arrived: Time,
    attempt: Option<Attempt>,
    prefill: Option<Prefill>,
    handoff: Option<Handoff>,
    answered: Vec<Token>,
    /// Where the prompt's tokens came from, once the client has been told.
    sources: Option<PromptSources>,
    on_behalf: bool,
    /// What to tell the client if no other attempt follows the last one.
    refusal: Option<Refusal>,
    /// The stream has left the attempt that began it.
    moved: bool,
    /// Why it left its last place, until it goes on.
    cause: Option<Cause>,
    /// The next target may not send the attempt back.
    bounced: bool,
    /// Nodes that are used only if there is no other, that are left out until the next look, and
    /// that are left out for good.
    busy: Vec<NodeId>,
    tried: Vec<NodeId>,
    failed: Vec<NodeId>,
    /// The target of each loss.
    losses: Vec<Target>,
    crashes: u8,
    restarts: u8,
    /// Looks for a place since the last token.
    looks: u32,
    look_at: Time,
    /// When it last asked for an engine on standby.
    woke: Option<Time>,
    blocked_since: Option<Time>,
    over: bool,
}

impl Ask {
    fn new(context: Arc<Context>, prompt: Prompt, route: Route, now: Time) -> Self {
        Self {
            context,
            prompt,
            route,
            arrived: now,
            attempt: None,
            prefill: None,
            handoff: None,
            answered: Vec::new(),
            sources: None,
            on_behalf: false,
            refusal: None,
            moved: false,
            cause: None,
            bounced: false,
            busy: Vec::new(),
            tried: Vec::new(),
            failed: Vec::new(),
            losses: Vec::new(),
            crashes: 0,
            restarts: 0,
            looks: 0,
            look_at: now + LOOK_EVERY,
            woke: None,
            blocked_since: None,
            over: false,
        }
    }

    /// Takes a client's request.
    pub fn start(
        context: Arc<Context>,
        prompt: Prompt,
        route: Route,
        now: Time,
        out: &mut Vec<Out>,
    ) -> Self {
        let mut ask = Self::new(context, prompt, route, now);
        let Prompt { hints, tenant, .. } = &mut ask.prompt;
        let target =
            Patience { first_token: ask.route.needs.ttft_ms.map(Span::from_ms), answer: None };
        hints.patience = hints.patience.min(target).min(ask.context.leaves.patience(tenant, now));
        match ask.context.crashes.of(&ask.prompt, 0, now) {
            Ok(crashes) => {
                ask.crashes = crashes;
                ask.go_on(now, out);
            }
            Err(refusal) => ask.fail(refusal, out),
        }
        ask
    }

    /// Takes an attempt from an entry node of wire version 5, which cannot continue a stream.
    pub fn on_behalf(
        context: Arc<Context>,
        request: ServeRequest,
        route: Route,
        now: Time,
        out: &mut Vec<Out>,
    ) -> Self {
        let ServeRequest { prompt, placed, bounced, .. } = request;
        let mut ask = Self { on_behalf: true, bounced, ..Self::new(context, prompt, route, now) };
        ask.open(ask.prompt.clone(), placed.into(), now, out);
        ask
    }

    /// Whether it has nothing more to say.
    pub fn is_over(&self) -> bool {
        self.over
    }

    /// Whether the entry node of an older release still deals with setbacks itself.
    pub fn is_on_behalf(&self) -> bool {
        self.on_behalf && self.sources.is_none()
    }

    /// The prompt as it runs, which is without its controls if only older nodes could take it.
    pub fn prompt(&self) -> &Prompt {
        &self.prompt
    }

    /// The prompt with the answer so far.
    fn continued(&self) -> Prompt {
        let mut prompt = self.prompt.clone();
        if !self.answered.is_empty() {
            let answered = count(&self.answered);
            let tokens = [prompt.tokens.as_slice(), &self.answered].concat();
            prompt.prefix = Arc::new(self.route.key.chain(&prompt.prefix, &tokens));
            prompt.tokens = Arc::new(tokens);
            prompt.limits.max_tokens = prompt.limits.max_tokens.saturating_sub(answered).max(1);
            prompt.hints.osl = prompt.hints.osl.map(|osl| osl.saturating_sub(answered).max(1));
        }
        prompt
    }

    /// The nodes that it cannot run on.
    fn barred(&self) -> Vec<NodeId> {
        let mut barred = self.failed.clone();
        if let Some(only) = self.route.only {
            barred.extend(self.context.loads.nodes().keys().filter(|node| **node != only));
        }
        barred
    }

    /// The best place that is not in `avoid`. May remove the prompt's controls, but not in mid-answer.
    fn place(
        &self,
        prompt: &mut Prompt,
        avoid: &[NodeId],
        now: Time,
    ) -> Result<Placement, Refusal> {
        let Context { loads, seed, .. } = &*self.context;
        let mut avoid = [avoid, &self.tried, &self.barred()].concat();
        let mut fallbacks = [self.busy.clone(), loads.doubted(now)].concat();
        if self.sources.is_some() {
            // An older node takes the answer so far for a part of the prompt.
            let matters = prompt.constraint.is_some() || prompt.controls.version() >= VERSION_6;
            let older = loads.older_than(VERSION_6);
            if matters { avoid.extend(older) } else { fallbacks.extend(older) }
        }
        let seed = seed.wrapping_add(self.context.number());
        router::place_with_fallbacks(loads, prompt, &avoid, &fallbacks, |prompt, avoid| {
            self.context.price(prompt, &self.route, avoid, now).place(seed, self.route.chosen)
        })
    }

    /// Counts an attempt against its target, here and on the other nodes.
    fn count_in(
        &self,
        placed: &Placed,
        prefix: &[PrefixHash],
        now: Time,
        out: &mut Vec<Out>,
    ) -> InFlight {
        let (flight, announcement) = self.context.loads.placed(placed, prefix, now);
        out.extend(announcement.map(Box::new).map(Out::Announce));
        flight
    }

    fn open(&mut self, mut prompt: Prompt, placement: Placement, now: Time, out: &mut Vec<Out>) {
        prompt.hints.follows &= placement.is_known();
        prompt.hints.patience = match self.sources {
            None => prompt.hints.patience.after(now.since(self.arrived)),
            Some(_) => Patience::default(),
        };
        let (Placement { placed, wait, prefill, .. }, resumed) =
            (placement.clone(), count(&self.answered));
        // Once it is under way, a request is not refused for its time targets.
        (self.route.chosen, self.route.needs.refuse) = (None, false);
        self.handoff.take_if(|it| !it.broken || self.sources.is_some());
        let prefill = prefill.map(|theirs| self.begin_prefill(&prompt, theirs, &placed, now, out));
        // While it waits for a source it is not in the engine, so an equal prompt could not follow it there.
        let prefix = if wait > Span::ZERO { &[] } else { prompt.prefix.as_slice() };
        let flight = self.count_in(&placed, prefix, now, out);
        let (answering, flight) = (Some(flight.answer(&placement, now)), Some(flight));
        self.prompt.controls.clone_from(&prompt.controls);
        let retry = self.losses.contains(&placed.plan.prefill) && self.looks < LOOKS_MAX;
        self.attempt = Some(Attempt {
            placed: placed.clone(),
            flight,
            answering,
            resumed,
            logprobs: None,
            silent: 0,
            retry,
        });
        let (bounced, crashes) = (self.bounced, self.crashes);
        let request =
            Box::new(ServeRequest { prompt, placed, bounced, resumed, crashes, wait, nixl: None });
        match prefill {
            Some(prefill) => self.open_both(prefill, request, now, out),
            None => out.push(Out::Open(request)),
        }
    }

    /// Opens the next attempt, waits for a place, or ends the request.
    fn go_on(&mut self, now: Time, out: &mut Vec<Out>) {
        let mut prompt = self.continued();
        let placed = self.place(&mut prompt, &[], now);
        if matches!(placed, Err(Refusal::NoTarget { .. })) && self.wake(&prompt, now, out) {
            return;
        }
        match (placed, self.refusal.clone()) {
            (Ok(placed), _) => self.open(prompt, placed, now, out),
            (Err(Refusal::NoTarget { .. }), None) if self.looks < FIRST_LOOKS_MAX => {}
            (Err(refusal), None) => self.fail(refusal, out),
            (Err(Refusal::TooLong { .. }), _) if self.sources.is_some() => {
                self.finish(FinishReason::ContextFull, count(&self.answered), out);
            }
            // What the last place said is more telling than that no other is left.
            (Err(_), Some(last @ Refusal::Failed(_))) => self.fail(last, out),
            (Err(_), Some(last @ Refusal::Busy { .. })) if self.sources.is_none() => {
                self.fail(last, out);
            }
            (Err(_), Some(last)) if self.looks >= LOOKS_MAX => self.fail(last, out),
            (Err(_), Some(_)) => {}
        }
    }

    fn item(&mut self, item: StreamItem, now: Time, out: &mut Vec<Out>) {
        let item = self.with_handed_over(item, out);
        let Some(attempt) = &mut self.attempt else { return };
        (attempt.silent, attempt.retry) = (0, false);
        if let StreamItem::Started(_) = item {
            let Some(flight) = attempt.flight.take() else { return };
            out.extend(flight.started(now).map(Out::Late));
        }
        let mut pass = |item| out.push(Out::Answer(ServeAnswer::Item(item)));
        match item {
            StreamItem::Started(started) => match self.cause.take() {
                Some(cause) => {
                    let (outcome, kept) = (attempt.placed.outcome.clone(), attempt.resumed);
                    pass(StreamItem::Resumed(Box::new(Resumed { cause, kept, started, outcome })));
                }
                // It goes on after its reasoning was closed.
                None if self.sources.is_some() => {}
                None => {
                    self.context.leaves.stayed(&self.prompt.tenant, now.since(self.arrived), false);
                    self.sources = Some(started.prompt);
                    pass(StreamItem::Started(started));
                }
            },
            StreamItem::Logprobs(logprobs) => attempt.logprobs = Some(logprobs),
            StreamItem::Tokens(tokens) => {
                attempt.logprobs.take().map(StreamItem::Logprobs).into_iter().for_each(&mut pass);
                let new = self.answered.len();
                self.answered.extend(&tokens);
                pass(StreamItem::Tokens(tokens));
                (self.looks, self.bounced) = (0, false);
                self.busy.clear();
                self.tried.clear();
                self.enforce_budget(new, now, out);
            }
            StreamItem::Ignored(_) | StreamItem::Output(_) | StreamItem::Fetched(_) => pass(item),
            StreamItem::Finished(Finish { reason: FinishReason::ContextFull, .. })
                if self.sources.is_some() =>
            {
                self.preempted(now, out);
            }
            StreamItem::Finished(Finish { reason, prompt, output_tokens }) => {
                let output_tokens = output_tokens.saturating_add(attempt.resumed);
                attempt.answering.take().into_iter().for_each(|it| it.ended(output_tokens, now));
                self.context.leaves.stayed(&self.prompt.tenant, now.since(self.arrived), true);
                if !self.moved {
                    self.sources = Some(prompt);
                }
                if self.crashes > 0 {
                    self.context.crashes.clear(&self.prompt, 0);
                }
                self.finish(reason, output_tokens, out);
            }
            StreamItem::Failed(refusal) => self.refused(refusal, now, out),
            StreamItem::PinsEnd(_) => {
                let target = attempt.placed.plan.prefill;
                let private = self.context.loads.node(&target.node).is_some_and(|node| {
                    let mut engines = node.view.engines.iter();
                    engines.any(|it| it.engine == target.engine && it.block_bytes == 0)
                });
                pass(if private { StreamItem::NoPins } else { item });
            }
            StreamItem::Resumed(_) | StreamItem::Held(_) | StreamItem::NoPins => {}
        }
    }

    /// Whether a client that has taken nothing for so long is given up.
    fn is_stuck(&self, waited: Span) -> bool {
        let node = self.attempt.as_ref().map(|attempt| attempt.placed.plan.prefill.node);
        let node = node.and_then(|node| self.context.loads.node(&node));
        let wanted = node.is_some_and(|n| n.view.engines.iter().any(|e| e.load.waiting > 0));
        waited >= if wanted { TAKEN_WITHIN_WHILE_WANTED } else { TAKEN_WITHIN }
    }

    fn finish(&mut self, reason: FinishReason, output_tokens: u32, out: &mut Vec<Out>) {
        self.end(out);
        let finish = Finish { reason, prompt: self.sources.unwrap_or_default(), output_tokens };
        out.push(Out::Answer(ServeAnswer::Item(StreamItem::Finished(finish))));
    }

    fn fail(&mut self, refusal: Refusal, out: &mut Vec<Out>) {
        self.end(out);
        out.push(Out::Answer(match self.sources {
            Some(_) => ServeAnswer::Item(StreamItem::Failed(refusal)),
            None => ServeAnswer::Refused(refusal),
        }));
    }

    fn end(&mut self, out: &mut Vec<Out>) {
        self.over = true;
        self.close_both(out);
    }

    /// Closes the attempt and the one that computes its prompt.
    fn close_both(&mut self, out: &mut Vec<Out>) -> Option<Attempt> {
        let opened = self.prefill.as_ref().is_none_or(|it| it.waiting.is_none());
        self.end_prefill(out);
        self.attempt.take().inspect(|_| out.extend(opened.then_some(Out::Close)))
    }
}

impl Machine for Ask {
    type In = In;
    type Out = Out;

    fn handle(&mut self, now: Time, input: In, out: &mut Vec<Out>) {
        match input {
            In::Blocked(blocked) => self.blocked_since = blocked.then_some(now),
            _ if self.over => {}
            In::Cancel => {
                // The frontend ends answers in this way at a stop string or a tool call.
                let answering = self.attempt.as_mut().and_then(|it| it.answering.take());
                let begun = answering.filter(|_| !self.answered.is_empty());
                begun.into_iter().for_each(|it| it.ended(count(&self.answered), now));
                let (age, started) = (now.since(self.arrived), self.sources.is_some());
                if !(started && self.route.may_cut) {
                    self.context.leaves.left(&self.prompt.tenant, age, started, now);
                }
                self.end(out);
            }
            In::Stop => self.fail(Refusal::Gone, out),
            In::Prefill(answer) => self.prefill_answered(answer, now, out),
            In::Answer(ServeAnswer::Item(item)) => self.item(item, now, out),
            In::Answer(ServeAnswer::Refused(refusal)) => self.refused(refusal, now, out),
            In::Answer(answer @ ServeAnswer::Bounced(_)) => self.bounce(answer, now, out),
            // The transport answers `Unknown` by itself.
            In::Lost | In::Answer(ServeAnswer::Unknown) => {
                let Some(target) = self.attempt.as_ref().map(|a| a.placed.plan.prefill) else {
                    return;
                };
                self.context.loads.doubt(target.node, target.incarnation, now);
                self.set_back(Cause::Lost, Refusal::Gone, now, out);
            }
        }
    }

    fn tick(&mut self, now: Time, out: &mut Vec<Out>) {
        self.look_at = now + LOOK_EVERY;
        match self.blocked_since {
            Some(since) if self.is_stuck(now.since(since)) => {
                self.blocked_since = None;
                self.end(out);
                out.push(Out::Stuck);
            }
            Some(_) => {}
            None if self.over => {}
            None if self.waits_in_vain(now) => self.prefill_answered(None, now, out),
            None if self.attempt.is_some() => self.look_at_node(now, out),
            None => {
                self.looks += 1;
                self.tried.clear();
                self.go_on(now, out);
            }
        }
    }

    fn deadline(&self) -> Option<Time> {
        (!self.over || self.blocked_since.is_some()).then_some(self.look_at)
    }
}
