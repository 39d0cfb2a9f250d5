//! Drives [`Ask`], a request on its entry node: opens its attempts here or on other nodes, and passes
//! its items on.

use crate::admin::metrics::Tally;
use crate::node::Node;
use crate::requests::attempt::{Running, STREAM_ITEMS};
use frontend::{Served, Want};
use futures::future::BoxFuture;
use protocol::id::RequestId;
use protocol::machine::Machine;
use protocol::prompt::{Prompt, Refusal, StreamItem};
use protocol::wire::serve::{ServeAnswer, ServeRequest};
use router::external::Outcome;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use tokio::sync::mpsc::{self, error::TrySendError};
use tokio::time::Sleep;
use wiring::Input;
use wiring::request::ask::{In, Out};
use wiring::request::{Ask, Route};

/// Serves a prompt somewhere in the cluster. Dropping the future or its receiver cancels.
pub(crate) async fn serve(node: Arc<Node>, prompt: Prompt, want: Want) -> Result<Served, Refusal> {
    let served = begin(&node, prompt, want).await;
    Tally::count(if served.is_ok() { &node.tally.served } else { &node.tally.refused });
    served
}

/// Where a client's prompt may run, and where the Python policy wants it.
pub(crate) async fn route(node: &Node, prompt: &Prompt, want: Want) -> Result<Route, Refusal> {
    let no_target = || Refusal::NoTarget { model: prompt.model.clone() };
    let (namespace, _) = node.catalog.routing(&prompt.model).ok_or_else(no_target)?;
    let needs = node.config.placement.needs(want.class.as_deref(), want.needs);
    let needs = needs.map_err(Refusal::Unsupported)?;
    let mut route = Route { only: want.target, needs, ..node.route(&namespace, prompt) };
    if let Some(policy) = node.python.as_ref().filter(|_| route.only.is_none()) {
        let now = node.clock.now();
        let question = node.requests.price(prompt, &route, &[], now).question(prompt, now);
        if let Some(question) = question {
            route.chosen = policy.choose(&question).await;
        }
    }
    Ok(route)
}

async fn begin(node: &Arc<Node>, prompt: Prompt, mut want: Want) -> Result<Served, Refusal> {
    want.key.iter().for_each(|key| node.audit.request(&prompt, key));
    let mut meter = crate::usage::Meter::new(node, prompt.tenant.clone(), want.key.take());
    let last = prompt.session.clone().filter(|_| prompt.hints.session_final);
    let last = last.map(|session| protocol::kv::Order::Final(prompt.tenant.clone(), session));
    let route = route(node, &prompt, want).await?;
    let (id, needed, mut out) = (prompt.id, prompt.controls.version(), Vec::new());
    let ask = Ask::start(node.requests.clone(), prompt, route, node.clock.now(), &mut out);
    let mut asking = Asking::new(node, id, ask, out);
    let first = match asking.next().await {
        Some(ServeAnswer::Item(first)) => first,
        Some(ServeAnswer::Refused(refusal)) => return Err(refusal),
        _ => return Err(Refusal::Gone),
    };
    let (sink, items) = mpsc::channel(STREAM_ITEMS);
    meter.item(&first);
    let _ = sink.try_send(first);
    let (serving_node, outcome) = std::mem::take(&mut asking.placed);
    let without_controls = asking.ask.prompt().controls.version() < needed;
    let counted = node.clone();
    node.tasks.spawn(async move {
        let item = |answer| {
            let ServeAnswer::Item(item) = answer else { return None };
            counted.tally.item(&item);
            meter.item(&item);
            if let (Some(policy), StreamItem::Finished(finish)) = (&counted.python, &item) {
                policy.observe(&Outcome::new(id, finish, counted.clock.now()));
            }
            Some(item)
        };
        asking.relay::<StreamItem>(&sink, item).await;
        drop((sink, meter));
        if let Some(order) = last {
            counted.order_all(&order).await;
        }
    });
    Ok(Served { items, serving_node, outcome, without_controls })
}

/// Serves an attempt of an entry node that is too old to continue it elsewhere.
pub(crate) async fn on_behalf(
    node: &Arc<Node>,
    version: u16,
    request: ServeRequest,
    answers: &mpsc::Sender<ServeAnswer>,
) {
    let Some(life) = node.engines.life(request.placed.plan.prefill.engine) else {
        let _ = answers.send(ServeAnswer::Refused(Refusal::Gone)).await;
        return;
    };
    let namespace = node.namespace_on(life.engine.spec(), &request.prompt.model);
    let route = node.route(namespace, &request.prompt);
    drop(life);
    let _open = node.drain.request();
    let (id, mut out) = (request.prompt.id, Vec::new());
    let ask = Ask::on_behalf(node.requests.clone(), request, route, node.clock.now(), &mut out);
    Asking::new(node, id, ask, out).relay(answers, |answer| answer.for_version(version)).await;
}

/// The open attempt of a request. Dropping it cancels.
enum Attempt {
    None,
    Here(Box<Running>),
    SentBack(ServeAnswer),
    Connecting(BoxFuture<'static, Option<mpsc::Receiver<ServeAnswer>>>),
    There(mpsc::Receiver<ServeAnswer>),
}

impl Attempt {
    fn open(node: &Arc<Node>, request: ServeRequest, forwarded: bool) -> Self {
        let target = request.placed.plan.prefill.node;
        if target == node.id {
            let running = Running::start(node, request, forwarded);
            return running.map_or_else(Self::SentBack, |running| Self::Here(Box::new(running)));
        }
        let (node, addresses) = (node.clone(), node.roster.addresses(&target));
        Self::Connecting(Box::pin(async move {
            // It may have missed a purge. One that cannot be told stays pending, and serves.
            let _ = node.share_purges(target).await;
            let answers = node.transfer.serve(target, &addresses, request).await;
            let log = |error: &_| tracing::info!(peer = %target.short(), %error, "could not forward a request");
            answers.inspect_err(log).ok()
        }))
    }

    /// `None` if it is lost. May be dropped and called again.
    async fn next(&mut self) -> Option<ServeAnswer> {
        loop {
            match self {
                Self::None => std::future::pending::<()>().await,
                Self::Here(running) => return running.next().await,
                Self::SentBack(answer) => return Some(answer.clone()),
                Self::Connecting(answers) => *self = Self::There(answers.await?),
                Self::There(answers) => return answers.recv().await,
            }
        }
    }
}

struct Asking {
    node: Arc<Node>,
    id: RequestId,
    ask: Ask,
    out: Vec<Out>,
    attempt: Attempt,
    /// The one that computes its prompt on another node.
    prefill: Attempt,
    /// The node of the last attempt, and how it was chosen.
    placed: (String, String),
    answers: VecDeque<ServeAnswer>,
    timer: Pin<Box<Sleep>>,
}

impl Asking {
    fn new(node: &Arc<Node>, id: RequestId, ask: Ask, out: Vec<Out>) -> Self {
        let wait = node.clock.until(ask.deadline().unwrap_or_default());
        let mut asking = Self {
            node: node.clone(),
            id,
            ask,
            out,
            attempt: Attempt::None,
            prefill: Attempt::None,
            placed: Default::default(),
            answers: VecDeque::new(),
            timer: Box::pin(tokio::time::sleep(wait)),
        };
        asking.perform();
        asking
    }

    /// The next answer for the client; `None` after the last.
    async fn next(&mut self) -> Option<ServeAnswer> {
        while self.answers.is_empty() && !self.ask.is_over() {
            tokio::select! {
                biased;
                () = &mut self.timer => self.tick(),
                answer = self.prefill.next() => self.handle(In::Prefill(answer)),
                answer = self.attempt.next() => self.handle(answer.map_or(In::Lost, In::Answer)),
            }
        }
        self.answers.pop_front()
    }

    /// Sends what `wrap` makes of each answer, until the last one or until nobody takes them.
    async fn relay<T>(
        mut self,
        sink: &mpsc::Sender<T>,
        mut wrap: impl FnMut(ServeAnswer) -> Option<T>,
    ) {
        let mut closed = std::pin::pin!(sink.closed());
        loop {
            let answer = tokio::select! {
                biased;
                () = &mut closed => None,
                answer = self.next() => answer,
            };
            let Some(answer) = answer else { return };
            let Some(Err(TrySendError::Full(item))) = wrap(answer).map(|item| sink.try_send(item))
            else {
                continue;
            };
            self.handle(In::Blocked(true));
            let mut sent = std::pin::pin!(sink.send(item));
            loop {
                tokio::select! {
                    biased;
                    _ = &mut sent => break,
                    () = &mut self.timer => self.tick(),
                }
                if self.ask.deadline().is_none() {
                    return;
                }
            }
            self.handle(In::Blocked(false));
        }
    }

    fn handle(&mut self, input: In) {
        self.ask.handle(self.node.clock.now(), input, &mut self.out);
        self.perform();
    }

    fn tick(&mut self) {
        let clock = self.node.clock;
        if self.node.stop.is_cancelled() {
            self.handle(In::Stop);
        }
        self.ask.tick(clock.now(), &mut self.out);
        self.perform();
        self.timer.as_mut().reset(clock.instant(self.ask.deadline().unwrap_or_default()).into());
    }

    fn perform(&mut self) {
        let (node, request) = (&self.node, self.id);
        for effect in self.out.drain(..) {
            match effect {
                Out::Open(attempt) => {
                    let placed = &attempt.placed;
                    self.placed = (placed.plan.prefill.node.to_string(), placed.outcome.clone());
                    self.attempt = Attempt::open(node, *attempt, self.ask.is_on_behalf());
                }
                Out::Close => self.attempt = Attempt::None,
                Out::Prefill(attempt) => {
                    self.prefill =
                        attempt.map_or(Attempt::None, |it| Attempt::open(node, *it, false));
                }
                Out::Announce(placed) => node.board.send(Input::Gossip(gossip::In::Placed(placed))),
                Out::Late(target) => tracing::warn!(
                    peer = %target.node.short(),
                    "a node answers much later than its reports imply, and gets fewer requests; check its load"
                ),
                Out::HandoffFailed(peer) => {
                    self.placed.1 += &format!("; the handoff from {} failed", peer.short());
                }
                Out::Answer(answer) => self.answers.push_back(answer),
                Out::Setback(peer, cause) => {
                    Tally::count(&node.tally.replaced);
                    let (routine, peer, cause) = (!cause.is_loss(), peer.short(), cause.name());
                    match routine {
                        true => tracing::debug!(%request, %peer, cause, "an attempt ended early"),
                        false => tracing::info!(%request, %peer, cause, "an attempt was lost"),
                    }
                }
                Out::Stuck => {
                    Tally::count(&node.tally.broken);
                    tracing::info!(%request, "a client is not reading its response; cancelling the request");
                }
            }
        }
    }
}
