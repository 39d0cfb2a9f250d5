//! Clients: what they ask, of which node, how they read, and what they do when it fails.

mod agents;
mod pauses;
mod reader;

pub(crate) use agents::Agent;

use crate::dice::Dice;
use crate::host::{MODEL, VOCABULARY};
use crate::mail::{Event, Mail};
use crate::samples::Samples;
use crate::scenario::{Scenario, Workload};
use crate::trace::Player;
use crate::world::World;
use protocol::block::{BlockClass, Claim};
use protocol::controls::Controls;
use protocol::hash::{PrefixHash, Token};
use protocol::id::{NodeId, RequestId, SessionId, TenantId};
use protocol::kv::{Order, Stop};
use protocol::prompt::{Hints, Limits, Prompt, RangeClaim, Refusal, Sampling, StreamItem};
use protocol::time::{Span, Time};
use reader::Reader;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Tries of one turn before its client gives up: many more than any fault should need.
pub(crate) const TRIES: u32 = 400;
/// Between a failure and the next try.
const RETRY_AFTER: Span = Span::millis(300);

/// A request that has no end yet.
pub(crate) struct Open {
    /// Whose turn it is; `None` for a trace's.
    pub(crate) agent: Option<usize>,
    /// Which request of a trace it is.
    pub(crate) traced: Option<usize>,
    /// Where it was asked, in which life.
    pub(crate) host: usize,
    pub(crate) life: u64,
    pub(crate) asked_at: Time,
    /// When its first token came.
    pub(crate) started: Option<Time>,
    stop: Stop,
    serving: Option<NodeId>,
    reader: Reader,
}

/// All clients of a run.
pub(crate) struct Clients {
    pub(crate) workload: Workload,
    pub(crate) agents: Vec<Agent>,
    pub(crate) open: BTreeMap<RequestId, Open>,
    pub(crate) trace: Option<Player>,
    pub(crate) samples: Option<Samples>,
    dice: Dice,
    seed: u64,
    /// For the lengths and pauses of each session and its successors.
    session_dice: BTreeMap<u32, Dice>,
    last: u64,
}

/// What a client is about to ask.
pub(crate) struct Question<'a> {
    pub(crate) session: Option<&'a str>,
    pub(crate) tokens: Vec<Token>,
    pub(crate) known: Vec<PrefixHash>,
    pub(crate) max_tokens: u32,
    /// The first so many tokens are pinned.
    pub(crate) pinned: Option<u32>,
    pub(crate) tools: Tools,
    /// It is not the first turn of its conversation.
    pub(crate) follows: bool,
}

/// A turn's part in an agent's loop.
#[derive(Clone, Copy, Default)]
pub(crate) struct Tools {
    /// Why its answer will end.
    pub(crate) stop: Stop,
    /// How long the tools that it calls will take.
    pub(crate) latency: Option<Span>,
    /// It brings the results of tools.
    pub(crate) returns: bool,
}

impl Clients {
    pub(crate) fn new(scenario: &Scenario, seed: u64) -> Self {
        Self {
            workload: scenario.workload.clone(),
            agents: Vec::new(),
            open: BTreeMap::new(),
            trace: None,
            samples: None,
            dice: Dice::new(seed, "clients"),
            seed,
            session_dice: BTreeMap::new(),
            last: 0,
        }
    }

    /// A benchmark gives each session a stream of its own, so that all policies meet the same turns.
    fn dice_of(&mut self, session: u32) -> &mut Dice {
        if self.samples.is_none() {
            return &mut self.dice;
        }
        let new = || Dice::new(self.seed, &format!("session {session}"));
        self.session_dice.entry(session).or_insert_with(new)
    }

    /// Fresh tokens.
    fn tokens(&mut self, count: u64) -> Vec<Token> {
        (0..count).map(|_| Token(1 + self.dice.below(u64::from(VOCABULARY) - 1) as u32)).collect()
    }
}

/// From a client to its entry node, the prompt read and tokenised.
fn way_in(dice: &mut Dice) -> Span {
    dice.span(Span(50_000), Span(500_000))
}

impl World {
    /// Asks a node that runs; `None` when none does, or the client cannot reach it.
    pub(crate) fn ask(
        &mut self,
        agent: Option<usize>,
        at: Option<usize>,
        question: Question<'_>,
    ) -> Option<RequestId> {
        let up: Vec<usize> = self.up().into_iter().filter(|h| self.takes_requests(*h)).collect();
        let entries =
            up.get(..self.clients.workload.entry_nodes as usize).filter(|it| !it.is_empty());
        let h = at
            .filter(|h| up.contains(h))
            .or_else(|| self.clients.dice.pick(entries.unwrap_or(&up)))?;
        let life = self.hosts.get(h)?.life;
        let now = self.now;
        self.clients.last += 1;
        let id =
            RequestId(u128::from(self.clients.last) << 96 | u128::from(self.clients.dice.any()));
        let prefix = self.key.chain(&question.known, &question.tokens);
        // Some prompts need the newest wire version.
        let penalised = self.version(h) > 5 && self.clients.last.is_multiple_of(4);
        let w = &self.clients.workload;
        let (priorities, slow, vanishing) = (w.priorities, w.slow_readers, w.vanishing);
        let (hidden, pin_turns, hinted) = (w.priorities_hidden, w.pin_turns, w.tool_hints);
        let (osl_scale, patience) = (w.osl_scale, Span::millis(w.patience_ms));
        let dice = &mut self.clients.dice;
        let priority = match dice.share(priorities) {
            true => i32::try_from(dice.between(0, 10)).unwrap_or(5) - 5,
            false => 0,
        };
        let reader = Reader::drawn(dice, slow, vanishing, question.max_tokens).within(patience);
        let claims = question.pinned.map(|end| RangeClaim {
            start: 0,
            end,
            claim: Claim {
                session: None,
                tenant: TenantId::local(),
                class: BlockClass::System,
                priority: 0,
                ttl: Some(dice.span(Span::secs(2), Span::secs(10))),
                max_age: None,
            },
        });
        let (session, tenant, class) =
            (question.session.and_then(SessionId::new), TenantId::local(), BlockClass::Context);
        let claim = Claim {
            session,
            tenant,
            class,
            priority: 0,
            ttl: Some(Span::secs(300)),
            max_age: None,
        };
        let turn =
            pin_turns.then_some(RangeClaim { start: 0, end: question.tokens.len() as u32, claim });
        let prompt = Prompt {
            id,
            model: MODEL.into(),
            tenant: TenantId::local(),
            session: question.session.and_then(SessionId::new),
            tokens: Arc::new(question.tokens),
            prefix: Arc::new(prefix),
            salt: None,
            sampling: Sampling { temperature: 1.0, seed: dice.below(3), ..Sampling::GREEDY },
            controls: Controls { presence_penalty: penalised.into(), ..Controls::default() },
            limits: Limits { max_tokens: question.max_tokens, stop_tokens: Vec::new() },
            constraint: None,
            hints: Hints {
                priority: if hidden { 0 } else { priority },
                osl: (osl_scale > 0.0)
                    .then(|| (f64::from(question.max_tokens) * osl_scale).ceil() as u32),
                claims: claims.into_iter().chain(turn).collect(),
                tool_latency: question.tools.latency.filter(|_| hinted),
                // The entry node keeps this only for a prompt that it knows.
                follows: question.follows,
                ..Hints::default()
            },
        };
        self.watch.asked(now, &prompt);
        if let Some(samples) = self.clients.samples.as_mut().filter(|_| self.stormy) {
            samples.asked(now, &prompt, priority, question.tools.returns);
        }
        if let Some(after) = reader.leaves_after() {
            self.plan(now + after, Event::Reader(id));
        }
        let open = Open {
            agent,
            traced: None,
            host: h,
            life,
            asked_at: now,
            started: None,
            stop: question.tools.stop,
            serving: None,
            reader,
        };
        self.clients.open.insert(id, open);
        let at = now + way_in(&mut self.clients.dice);
        self.plan_for(h, at, Event::Asked(Box::new(prompt)));
        Some(id)
    }

    /// Not a second process under another node's identity, and not a node that drains.
    fn takes_requests(&self, h: usize) -> bool {
        let host = self.hosts.get(h).filter(|host| !host.is_twin);
        host.and_then(|host| host.live.as_ref()).is_some_and(|live| live.drain.is_none())
    }

    /// The entry node refuses.
    pub(crate) fn client_refused(&mut self, id: RequestId, refusal: Refusal) {
        self.watch.refused(id, &refusal);
        let after = match refusal {
            Refusal::Busy { retry_after } => retry_after.max(RETRY_AFTER),
            Refusal::TooLong { .. } => Span::ZERO,
            _ => RETRY_AFTER,
        };
        // These are answered with 400, which no client tries again.
        let hopeless = matches!(refusal, Refusal::TooLong { .. } | Refusal::Banned { .. });
        self.client_failed(id, after, hopeless);
    }

    /// The entry node died with everything it served.
    pub(crate) fn clients_cut_off(&mut self, h: usize) {
        let cut = self.clients.open.iter().filter(|(_, open)| open.host == h);
        let cut: Vec<RequestId> = cut.map(|(id, _)| *id).collect();
        cut.into_iter().for_each(|id| self.client_cut_off(id));
    }

    /// A client's connection ends.
    pub(crate) fn client_cut_off(&mut self, id: RequestId) {
        self.watch.excused(id);
        self.client_failed(id, RETRY_AFTER, false);
    }

    /// A request got no whole answer: its agent asks again later, or gives up.
    fn client_failed(&mut self, id: RequestId, after: Span, hopeless: bool) {
        let Some(open) = self.clients.open.remove(&id) else { return };
        self.watch.figures.failed += 1;
        self.trace_ended(open.traced);
        if let Some(agent) = open.agent {
            self.agent_failed(agent, after, hopeless);
        }
    }

    /// An item of the answer.
    pub(crate) fn client_item(&mut self, id: RequestId, item: StreamItem) {
        let now = self.now;
        self.watch.item(now, id, &item);
        self.clients.samples.iter_mut().for_each(|samples| samples.item(now, id, &item));
        let Some(open) = self.clients.open.get_mut(&id) else { return };
        if let (Some(policy), StreamItem::Finished(finish)) = (&self.external, &item) {
            let times = [open.asked_at, open.started.unwrap_or(now), now];
            policy.observe(&router::external::Outcome::new(id, finish, times));
        }
        match &item {
            StreamItem::Started(started) => {
                (open.started, open.serving) = (Some(now), Some(started.serving_node));
                let ttft = now.since(open.asked_at);
                self.watch.first_token(ttft, started);
            }
            StreamItem::Failed(_) => {
                self.watch.figures.broken += 1;
                return self.client_failed(id, RETRY_AFTER, false);
            }
            StreamItem::Resumed(_)
            | StreamItem::Ignored(_)
            | StreamItem::Output(_)
            | StreamItem::Fetched(_)
            | StreamItem::PinsEnd(_)
            | StreamItem::NoPins
            | StreamItem::Held(_) => return,
            StreamItem::Finished(_) => {
                // The frontend's word to the serving node.
                let (order, serving) =
                    (Order::Ended { request: id, stop: open.stop, reasoning: false }, open.serving);
                if let Some(h) = self.hosts.iter().position(|host| Some(host.id) == serving) {
                    self.mail(h, Mail::Store(Box::new(kvstore::In::Order(0, order))));
                }
            }
            StreamItem::Tokens(_) | StreamItem::Logprobs(_) => {}
        }
        self.reader_gets(id, item);
    }

    /// The answer is whole and read.
    fn client_served(&mut self, id: RequestId) {
        let Some(open) = self.clients.open.remove(&id) else { return };
        self.watch.figures.served += 1;
        self.trace_ended(open.traced);
        if let Some(agent) = open.agent {
            let answer = self.watch.answer(&id);
            self.agent_served(agent, answer);
        }
    }

    /// The client leaves; the request is cancelled through every hop.
    fn client_leaves(&mut self, id: RequestId) {
        let Some(open) = self.clients.open.get(&id) else { return };
        let (h, life) = (open.host, open.life);
        self.watch.excused(id);
        self.watch.figures.vanished += 1;
        if self.hosts.get(h).is_some_and(|host| host.life == life) {
            self.plan_for(h, self.now, Event::Left(id));
        }
        // Its agent comes back with the same turn: another client, as far as the cluster knows.
        self.client_failed(id, Span::millis(200), false);
    }
}
