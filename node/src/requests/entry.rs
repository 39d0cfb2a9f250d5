//! Drives [`Ask`], a request on its entry node: opens its attempts here or on other nodes, and passes
//! its items on.

use crate::actors::dispatch::Dispatcher;
use crate::actors::tables::TablesRef;
use crate::blocks::orders::Orders;
use crate::config::LiveConfig;
use crate::events::{Event, Events};
use crate::jobs::Jobs;
use crate::requests::attempt::{Local, Running, STREAM_ITEMS};
use crate::requests::images::Images;
use crate::requests::tally::Tally;
use crate::requests::timeline::Timeline;
use crate::tenants::Tenants;
use crate::usage::{Accounting, Meter};
use arc_swap::ArcSwapOption;
use frontend::{Journal, Served, Want};
use futures::future::BoxFuture;
use protocol::hash::RoutingNamespace;
use protocol::id::{NodeId, RequestId, Target};
use protocol::kv::Call;
use protocol::machine::Machine;
use protocol::prompt::{Prompt, Refusal, StreamItem};
use protocol::wire::handshake::VERSION_6;
use protocol::wire::serve::{ServeAnswer, ServeRequest};
use router::external::Outcome;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use tokio::sync::mpsc::{self, error::TrySendError};
use tokio::time::Sleep;
use transfer::Transfer;
use wiring::Input;
use wiring::request::ask::{In, Out};
use wiring::request::{Ask, Route};

/// What the requests that enter at this node use.
pub(crate) struct Requests {
    pub(crate) local: Arc<Local>,
    pub(crate) config: LiveConfig,
    /// The policy, if it is written in Python.
    pub(crate) python: ArcSwapOption<policy::Policy>,
    pub(crate) transfer: Arc<Transfer>,
    pub(crate) tables: TablesRef,
    pub(crate) orders: Orders,
    pub(crate) usage: Arc<Accounting>,
    pub(crate) tenants: Arc<Tenants>,
    pub(crate) tally: Tally,
    pub(crate) journal: Arc<Journal>,
    pub(crate) images: Images,
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) events: Events,
    pub(crate) jobs: Jobs,
}

impl Requests {
    /// Serves a prompt somewhere in the cluster. Dropping the future or its receiver cancels.
    pub(crate) async fn serve(
        self: Arc<Self>,
        prompt: Prompt,
        want: Want,
    ) -> Result<Served, Refusal> {
        let served = self.begin(prompt, want).await;
        Tally::count(if served.is_ok() { &self.tally.served } else { &self.tally.refused });
        served
    }

    fn route_within(&self, namespace: &RoutingNamespace, prompt: &Prompt) -> Route {
        Route::new(
            namespace.id(),
            self.local.members.routing_key(namespace, &prompt.tenant, prompt.salt.as_ref()),
        )
    }

    /// Where a client's prompt may run, and where the Python policy wants it.
    pub(crate) async fn route(&self, prompt: &Prompt, want: Want) -> Result<Route, Refusal> {
        let no_target = || Refusal::NoTarget { model: prompt.model.clone() };
        let (namespace, _) = self.local.catalog.routing(&prompt.model).ok_or_else(no_target)?;
        let placement = &self.config.load_full().placement;
        let class = want.class.or(want.usual_class.filter(|it| placement.classes.contains_key(it)));
        let mut needs =
            placement.needs(class.as_deref(), want.needs).map_err(Refusal::Unsupported)?;
        want.record.with(|it| {
            (it.class, it.targets) =
                (class.unwrap_or("default".into()), [needs.ttft_ms, needs.itl_ms]);
        });
        needs.sites = self.local.context.bindings.load().sites(&prompt.tenant).to_vec();
        let worker = |number| {
            let nodes = self.local.context.loads.nodes();
            let why =
                || format!("no node has the worker id {number}; see nvext.worker_id of an answer");
            nodes
                .keys()
                .copied()
                .find(|it| it.number() == number)
                .ok_or_else(|| Refusal::Unsupported(why()))
        };
        let mut route = Route {
            only: want.target.or(want.worker.map(worker).transpose()?),
            needs,
            may_restart: !want.stream,
            may_cut: want.may_cut,
            in_bytes: want.in_bytes,
            budget: want.budget,
            ..self.route_within(&namespace, prompt)
        };
        if route.only.is_some_and(|node| !self.local.context.may_hold(&node, &prompt.tenant)) {
            let sites = &route.needs.sites;
            return Err(Refusal::Unsupported(format!(
                "the node that nvext names is not in this tenant's sites, {sites:?}; name one that is, or none"
            )));
        }
        if let Some(policy) = self.python.load_full().filter(|_| route.only.is_none()) {
            let now = self.local.clock.now();
            let question = self.local.context.price(prompt, &route, &[], now).question(prompt, now);
            if let Some(question) = question {
                route.chosen = policy.choose(&question).await;
            }
        }
        Ok(route)
    }

    async fn begin(
        self: &Arc<Self>,
        mut prompt: Prompt,
        mut want: Want,
    ) -> Result<Served, Refusal> {
        want.record.with(|it| {
            it.prepared.get_or_insert_with(|| it.arrived.elapsed());
            prompt.hints.trace = self.local.monitor.traces.parent_for_engine(it);
        });
        let timeline = Timeline::new(want.record.clone());
        if let Some(event) = want.key.as_ref().and_then(|key| Event::of_request(&prompt, key)) {
            self.events.publish(event);
        }
        let quotas = want.has_quota.then(|| self.tenants.clone());
        let mut meter = Meter::new(&self.usage, &prompt, &mut want, quotas);
        let last = prompt.session.clone().filter(|_| prompt.hints.session_final);
        let last = last.map(|session| protocol::kv::Order::Final(prompt.tenant.clone(), session));
        let arrived = self.local.clock.now();
        let route = self.route(&prompt, want).await?;
        let (id, needed, mut out) = (prompt.id, prompt.controls.version(), Vec::new());
        let ask =
            Ask::start(self.local.context.clone(), prompt, route, self.local.clock.now(), &mut out);
        let mut asking = Asking::new(self, id, ask, out, timeline);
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
        let (requests, started) = (self.clone(), self.local.clock.now());
        self.jobs.request(async move {
            let item = |answer| {
                let ServeAnswer::Item(item) = answer else { return None };
                requests.tally.item(&item);
                meter.item(&item);
                if let StreamItem::Finished(finish) = &item
                    && let Some(policy) = &*requests.python.load()
                {
                    policy.observe(&Outcome::new(
                        id,
                        finish,
                        [arrived, started, requests.local.clock.now()],
                    ));
                }
                Some(item)
            };
            asking.relay::<StreamItem>(&sink, item).await;
            drop((sink, meter));
            if let Some(order) = last {
                requests.orders.to_all(&order).await;
            }
        });
        Ok(Served { items, serving_node, outcome, without_controls })
    }

    fn wake(&self, Target { node, engine, .. }: Target) {
        if node == self.local.members.id {
            return self.local.on_demand.tell(engine, wiring::standby::In::Wake);
        }
        let peers = self.orders.peers.clone();
        tokio::spawn(async move { peers.call(node, &Call::Wake(engine)).await });
    }

    /// Serves an attempt that another entry node has placed here. If that node is too old to continue it
    /// elsewhere, this one does so on its behalf.
    pub(crate) async fn serve_forwarded(
        self: &Arc<Self>,
        entry: NodeId,
        version: u16,
        mut request: ServeRequest,
        answers: &mpsc::Sender<ServeAnswer>,
    ) {
        tracing::debug!(request = ?request.prompt.id, "serving a forwarded request");
        let images = &mut request.prompt.controls.options.images;
        if !images.is_empty()
            && let Err(error) = self.images.fill(&self.orders.peers, entry, images).await
        {
            tracing::info!(peer = %entry.short(), %error, "could not fetch the images of a request");
            return drop(answers.send(ServeAnswer::Refused(Refusal::Gone)).await);
        }
        if version >= VERSION_6 {
            return match Running::start(&self.local, request, true) {
                Ok(running) => running.forward(answers, version).await,
                Err(answer) => drop(answers.send(answer).await),
            };
        }
        let Local { engines, catalog, drain, context, clock, .. } = &*self.local;
        let route = engines.instance(request.placed.plan.prefill.engine).map(|it| {
            self.route_within(
                &catalog.namespace_on(it.engine.spec(), &request.prompt.model),
                &request.prompt,
            )
        });
        let Some(route) = route else {
            return drop(answers.send(ServeAnswer::Refused(Refusal::Gone)).await);
        };
        let _open = drain.request();
        let (id, mut out) = (request.prompt.id, Vec::new());
        let ask = Ask::on_behalf(context.clone(), request, route, clock.now(), &mut out);
        Asking::new(self, id, ask, out, Timeline::default())
            .relay(answers, |answer| answer.for_version(version))
            .await;
    }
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
    fn open(requests: &Arc<Requests>, request: ServeRequest, forwarded: bool) -> Self {
        let target = request.placed.plan.prefill.node;
        if target == requests.local.members.id {
            let running = Running::start(&requests.local, request, forwarded);
            return running.map_or_else(Self::SentBack, |running| Self::Here(Box::new(running)));
        }
        let (requests, addresses) =
            (requests.clone(), requests.local.members.roster.addresses(&target));
        Self::Connecting(Box::pin(async move {
            // It may have missed a purge. One that cannot be told stays pending, and serves.
            let _ = requests.tables.share_purges(target).await;
            // The tenant may have been bound since its request began.
            requests.local.context.may_hold(&target, &request.prompt.tenant).then_some(())?;
            let answers = requests.transfer.serve(target, &addresses, request).await;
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
    requests: Arc<Requests>,
    id: RequestId,
    ask: Ask,
    out: Vec<Out>,
    attempt: Attempt,
    /// The one that computes its prompt on another node.
    prefill: Attempt,
    /// The node of the last attempt, and how it was chosen.
    placed: (String, String),
    timeline: Timeline,
    answers: VecDeque<ServeAnswer>,
    timer: Pin<Box<Sleep>>,
}

impl Asking {
    fn new(
        requests: &Arc<Requests>,
        id: RequestId,
        ask: Ask,
        out: Vec<Out>,
        timeline: Timeline,
    ) -> Self {
        let wait = requests.local.clock.until(ask.deadline().unwrap_or_default());
        if let images @ [_, ..] = &ask.prompt().controls.options.images[..] {
            requests.images.lent.lock().insert(id, images.to_vec());
        }
        let mut asking = Self {
            requests: requests.clone(),
            id,
            ask,
            out,
            attempt: Attempt::None,
            prefill: Attempt::None,
            placed: Default::default(),
            timeline,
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
                answer = self.attempt.next() => {
                    answer.iter().for_each(|it| self.timeline.note(it));
                    self.handle(answer.map_or(In::Lost, In::Answer));
                }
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
        self.ask.handle(self.requests.local.clock.now(), input, &mut self.out);
        self.perform();
    }

    fn tick(&mut self) {
        let clock = self.requests.local.clock;
        if self.requests.jobs.stop().is_cancelled() {
            self.handle(In::Stop);
        }
        self.ask.tick(clock.now(), &mut self.out);
        self.perform();
        self.timer.as_mut().reset(clock.instant(self.ask.deadline().unwrap_or_default()).into());
    }

    fn perform(&mut self) {
        let (requests, request) = (&self.requests, self.id);
        for effect in self.out.drain(..) {
            match effect {
                Out::Open(attempt) => {
                    let placed = &attempt.placed;
                    self.placed = (placed.plan.prefill.node.to_string(), placed.outcome.clone());
                    self.timeline.open(placed.plan.prefill.node, false);
                    self.attempt = Attempt::open(requests, *attempt, self.ask.is_on_behalf());
                }
                Out::Close => self.attempt = Attempt::None,
                Out::Prefill(attempt) => {
                    self.timeline.close(true, None);
                    attempt
                        .iter()
                        .for_each(|it| self.timeline.open(it.placed.plan.prefill.node, true));
                    self.prefill =
                        attempt.map_or(Attempt::None, |it| Attempt::open(requests, *it, false));
                }
                Out::Wake(target) => requests.wake(target),
                Out::Announce(placed) => {
                    requests.dispatcher.send(Input::Gossip(gossip::In::Placed(placed)));
                }
                Out::Late(target) => tracing::warn!(
                    peer = %target.node.short(),
                    "an engine answers much later than its reports imply, so others are preferred; check its machine's load"
                ),
                Out::HandoffFailed(peer) => {
                    self.placed.1 += &format!("; the handoff from {} failed", peer.short());
                }
                Out::Answer(answer) => self.answers.push_back(answer),
                Out::Setback(peer, cause) => {
                    Tally::count(&requests.tally.replaced);
                    self.timeline.close(false, Some(cause));
                    let (routine, peer, cause) = (!cause.is_loss(), peer.short(), cause.name());
                    match routine {
                        true => tracing::debug!(%request, %peer, cause, "an attempt ended early"),
                        false => tracing::info!(%request, %peer, cause, "an attempt was lost"),
                    }
                }
                Out::Stuck => {
                    Tally::count(&requests.tally.broken);
                    tracing::info!(%request, "a client is not reading its response; cancelling the request");
                }
            }
        }
    }
}

impl Drop for Asking {
    fn drop(&mut self) {
        if !self.ask.prompt().controls.options.images.is_empty() {
            self.requests.images.lent.lock().remove(&self.id);
        }
        if !self.ask.is_over() {
            Tally::count(&self.requests.tally.cancelled);
            self.handle(In::Cancel);
        }
    }
}
