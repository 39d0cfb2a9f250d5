//! What the simulator cannot aim at: the exact edges of the rules.

use super::{Ask, Context, Route, Run, ask, run};
use protocol::block::{Claim, StorageId};
use protocol::card::BlobDigest;
use protocol::constraint::{Constraint, Form, Lead, TextForm};
use protocol::controls::{Controls, Logprobs, ThinkingBudget};
use protocol::event::{Contact, EngineLoad, EngineReport, MemberState, MemberView};
use protocol::hash::{HASH_VERSION, RoutingKey, RoutingNamespace, Token};
use protocol::id::{EngineId, Incarnation, NodeId, RequestId, TenantId};
use protocol::machine::Machine;
use protocol::op::Kv;
use protocol::plan::{EngineProfile, Role};
use protocol::prompt::*;
use protocol::site::Bindings;
use protocol::time::{Span, Time};
use protocol::wire::handshake::VERSION;
use protocol::wire::serve::{ServeAnswer, ServeRequest};
use router::{Policy, Router};
use std::sync::Arc;

const FIRST: Incarnation = Incarnation { counter: 1, nonce: 1 };
const PROMPT_TOKENS: u32 = 40;

fn node(n: u8) -> NodeId {
    NodeId([n; 32])
}

fn key() -> RoutingKey {
    let (weights, tokenizer) = ([1; 32], [2; 32]);
    let namespace = RoutingNamespace { weights, tokenizer, lora: None, hash_version: HASH_VERSION };
    RoutingKey::derive(&namespace, &[3; 32])
}

fn prompt(family: u32) -> Prompt {
    let tokens: Vec<Token> = (0..PROMPT_TOKENS).map(|n| Token(family * 1000 + n)).collect();
    Prompt {
        id: RequestId(1),
        model: "m".into(),
        tenant: TenantId::local(),
        session: None,
        prefix: Arc::new(key().chain(&[], &tokens)),
        tokens: Arc::new(tokens),
        salt: None,
        sampling: Sampling::GREEDY,
        controls: Controls::default(),
        limits: Limits { max_tokens: 100, stop_tokens: Vec::new() },
        constraint: None,
        hints: Hints::default(),
    }
}

fn started(computed: u32) -> StreamItem {
    let prompt = PromptSources { computed, ..PromptSources::default() };
    StreamItem::Started(Started { serving_node: node(1), prompt, queued: Span::ZERO })
}

fn guest() -> run::Engine {
    run::Engine {
        requests: 0,
        ignored: Vec::new(),
        context: 4096,
        owns_kv: true,
        bucket: false,
        shares_kv: false,
        load: None,
        draining: false,
        key: key(),
    }
}

/// Node 0 of a cluster, with one request that entered there.
struct Entry {
    router: Router,
    context: Arc<Context>,
    now: Time,
    ask: Option<Ask>,
    open: Option<ServeRequest>,
    prefill: Option<Box<ServeRequest>>,
    answers: Vec<ServeAnswer>,
    stuck: bool,
}

impl Entry {
    /// With the serving nodes `1..=nodes`.
    fn new(nodes: u8) -> Self {
        let (router, index, loads) = Router::new(router::Config::new(node(0), FIRST));
        let context = Arc::new(Context::new((node(0), FIRST), (index, loads), Policy::KV, 1));
        let (now, answers) = (Time(1), Vec::new());
        let mut entry = Self {
            router,
            context,
            now,
            ask: None,
            open: None,
            prefill: None,
            answers,
            stuck: false,
        };
        (1..=nodes).for_each(|n| entry.member(node(n), |_| {}));
        entry
    }

    fn member(&mut self, node: NodeId, change: impl FnOnce(&mut MemberView)) {
        let engine = EngineReport {
            engine: EngineId(0),
            kind: "mock".into(),
            model: "m".into(),
            routing: [1; 32],
            card: BlobDigest([0; 32]),
            storage: StorageId(1),
            block_bytes: 1000,
            block_tokens: 16,
            context: 4096,
            load: EngineLoad { total_blocks: 1000, ..EngineLoad::default() },
        };
        let mut view = MemberView {
            node,
            incarnation: FIRST,
            state: MemberState::Alive,
            peering: Default::default(),
            version: Some(VERSION),
            contact: Contact::default(),
            engines: vec![engine],
            profile: protocol::plan::Profile::default(),
            owed_bytes: 0,
            blocks: [0; 3],
        };
        change(&mut view);
        self.router.handle(self.now, router::In::Member(Box::new(view)), &mut Vec::new());
    }

    fn start(&mut self, prompt: Prompt) {
        let (route, mut out) = (Route::new([1; 32], key()), Vec::new());
        self.answers.clear();
        self.ask = Some(Ask::start(self.context.clone(), prompt, route, self.now, &mut out));
        self.take(out);
    }

    /// With a request that has answered three tokens.
    fn streaming(nodes: u8) -> Self {
        let mut entry = Self::new(nodes);
        entry.start(prompt(1));
        entry.item(started(PROMPT_TOKENS));
        entry.item(StreamItem::Tokens(vec![Token(7), Token(8), Token(9)]));
        entry
    }

    fn take(&mut self, out: Vec<ask::Out>) {
        for effect in out {
            match effect {
                ask::Out::Open(request) => assert!(self.open.replace(*request).is_none()),
                ask::Out::Close => assert!(self.open.take().is_some()),
                ask::Out::Answer(answer) => self.answers.push(answer),
                ask::Out::Prefill(request) => self.prefill = request,
                ask::Out::Setback(..)
                | ask::Out::Announce(_)
                | ask::Out::Late(_)
                | ask::Out::Wake(_)
                | ask::Out::HandoffFailed(_) => {}
                ask::Out::Stuck => self.stuck = true,
            }
        }
    }

    fn give(&mut self, input: ask::In) {
        let mut out = Vec::new();
        self.ask.as_mut().unwrap().handle(self.now, input, &mut out);
        self.take(out);
    }

    fn item(&mut self, item: StreamItem) {
        self.give(ask::In::Answer(ServeAnswer::Item(item)));
    }

    fn wait(&mut self, span: Span) {
        let until = self.now + span;
        while let Some(at) = self.ask.as_ref().unwrap().deadline().filter(|at| *at <= until) {
            let mut out = Vec::new();
            self.now = self.now.max(at);
            self.ask.as_mut().unwrap().tick(self.now, &mut out);
            self.take(out);
        }
        self.now = until;
    }

    fn target(&self) -> Option<NodeId> {
        self.open.as_ref().map(|request| request.placed.plan.prefill.node)
    }

    /// The last answer of a request that is over and holds nothing.
    fn end(&self) -> &ServeAnswer {
        assert!(
            self.ask.as_ref().unwrap().is_over() && self.open.is_none() && self.prefill.is_none()
        );
        assert_eq!(self.answers.iter().filter(|answer| answer.is_last()).count(), 1);
        self.answers.last().unwrap()
    }
}

fn finished(reason: FinishReason, computed: u32, output_tokens: u32) -> StreamItem {
    let prompt = PromptSources { computed, ..PromptSources::default() };
    StreamItem::Finished(Finish { reason, prompt, output_tokens })
}

#[test]
fn a_lost_stream_goes_on_elsewhere_and_counts_as_one() {
    let mut entry = Entry::streaming(2);
    let first = entry.target();
    let logprobs = Logprobs { chosen: -1.0, top: Vec::new() };
    entry.item(StreamItem::Logprobs(vec![logprobs]));
    entry.give(ask::In::Lost);
    let next = entry.open.clone().unwrap();
    assert_ne!(entry.target(), first);
    assert_eq!((next.resumed, next.prompt.limits.max_tokens), (3, 97));
    assert!(next.prompt.tokens.ends_with(&[Token(1039), Token(7), Token(8), Token(9)]));
    assert_eq!(*next.prompt.prefix, key().chain(&[], &next.prompt.tokens));
    entry.item(started(PROMPT_TOKENS + 3));
    entry.item(StreamItem::Tokens(vec![Token(10)]));
    entry.item(finished(FinishReason::Stop(Token(0)), PROMPT_TOKENS + 3, 2));
    let whole = finished(FinishReason::Stop(Token(0)), PROMPT_TOKENS, 5);
    assert_eq!(entry.end(), &ServeAnswer::Item(whole));
    // The logprobs whose token never came are not passed on.
    let [_, _, ServeAnswer::Item(StreamItem::Resumed(resumed)), _, _] = &entry.answers[..] else {
        panic!("{:?}", entry.answers)
    };
    assert_eq!(resumed.cause, Cause::Lost);
}

#[test]
fn an_answer_that_no_engine_can_continue_begins_again_unless_its_client_has_seen_it() {
    for may_restart in [true, false] {
        let (mut entry, mut out) = (Entry::new(2), Vec::new());
        let route = Route { may_restart, ..Route::new([1; 32], key()) };
        entry.ask = Some(Ask::start(entry.context.clone(), prompt(1), route, entry.now, &mut out));
        entry.take(out);
        entry.item(started(PROMPT_TOKENS));
        entry.item(StreamItem::Tokens(vec![Token(7)]));
        entry.give(ask::In::Lost);
        entry.item(StreamItem::Failed(Refusal::Unsupported("the rest of a JSON answer".into())));
        if !may_restart {
            assert_eq!(entry.end(), &ServeAnswer::Item(StreamItem::Failed(Refusal::Gone)));
            continue;
        }
        assert_eq!(entry.open.as_ref().map(|it| (it.resumed, &it.prompt)), Some((0, &prompt(1))));
        entry.item(started(PROMPT_TOKENS));
        let last = entry.answers.last();
        assert!(matches!(last, Some(ServeAnswer::Item(StreamItem::Resumed(it))) if it.kept == 0));
    }
}

#[test]
fn the_third_loss_ends_a_request_and_drains_are_no_losses() {
    let mut entry = Entry::streaming(9);
    for _ in 0..4 {
        let before = entry.target().unwrap();
        entry.member(before, |view| view.state = MemberState::Draining);
        entry.wait(Span::millis(100));
        assert!(entry.target().is_some_and(|target| target != before));
    }
    (0..2).for_each(|_| entry.give(ask::In::Lost));
    assert!(entry.open.is_some());
    entry.give(ask::In::Lost);
    assert_eq!(entry.end(), &ServeAnswer::Item(StreamItem::Failed(Refusal::Gone)));
}

#[test]
fn a_dead_node_that_is_tried_again_is_one_loss() {
    for replaced in [true, false] {
        let mut entry = Entry::streaming(1);
        for _ in 0..if replaced { 5 } else { 110 } {
            entry.give(ask::In::Lost);
            entry.wait(Span::millis(100));
        }
        if replaced {
            entry.member(node(2), |_| {});
            entry.wait(Span::millis(200));
            assert_eq!(entry.target(), Some(node(2)));
        } else {
            assert_eq!(entry.end(), &ServeAnswer::Item(StreamItem::Failed(Refusal::Gone)));
        }
    }
}

#[test]
fn a_stream_stays_on_a_draining_node_that_has_no_successor() {
    let mut entry = Entry::streaming(1);
    entry.member(node(1), |view| view.state = MemberState::Draining);
    entry.wait(Span::secs(30));
    assert_eq!(entry.open.as_ref().map(|request| request.resumed), Some(0));
}

#[test]
fn a_stream_stays_on_a_removed_engine_until_there_is_another_even_on_the_same_node() {
    let mut entry = Entry::streaming(1);
    let place =
        |entry: &Entry| entry.open.as_ref().map(|it| (it.placed.plan.prefill.engine, it.resumed));
    entry.member(node(1), |view| view.engines.clear());
    entry.wait(Span::secs(30));
    assert_eq!(place(&entry), Some((EngineId(0), 0)));
    entry.member(node(1), |view| view.engines[0].engine = EngineId(1));
    entry.wait(Span::millis(200));
    assert_eq!(place(&entry), Some((EngineId(1), 3)));
}

#[test]
fn without_a_place_a_stream_waits_ten_seconds_for_one() {
    for comes_back in [true, false] {
        let mut entry = Entry::streaming(1);
        entry.member(node(1), |view| view.state = MemberState::Dead);
        entry.give(ask::In::Lost);
        entry.wait(Span::secs(9));
        assert!(entry.open.is_none() && entry.answers.len() == 2);
        if comes_back {
            entry.member(node(1), |view| view.incarnation.counter = 2);
        }
        entry.wait(Span::secs(2));
        match comes_back {
            true => assert_eq!(entry.target(), Some(node(1))),
            false => assert_eq!(entry.end(), &ServeAnswer::Item(StreamItem::Failed(Refusal::Gone))),
        }
    }
}

#[test]
fn a_new_request_waits_briefly_for_a_place_and_tries_one_more_if_that_is_busy() {
    let mut entry = Entry::new(0);
    entry.start(prompt(1));
    entry.wait(Span::secs(1));
    assert!(matches!(entry.end(), ServeAnswer::Refused(Refusal::NoTarget { .. })));
    let busy = ServeAnswer::Refused(Refusal::Busy { retry_after: Span::secs(3) });
    for (nodes, tries) in [(1, 1), (5, 2)] {
        let mut entry = Entry::new(0);
        entry.start(prompt(1));
        (1..=nodes).for_each(|n| entry.member(node(n), |_| {}));
        entry.wait(Span::millis(100));
        for _ in 0..tries {
            assert!(entry.open.is_some());
            entry.give(ask::In::Answer(busy.clone()));
        }
        assert_eq!(entry.end(), &busy);
    }
}

#[test]
fn a_closed_connection_moves_a_stream_only_if_it_is_silent_too() {
    let mut entry = Entry::streaming(2);
    let first = entry.target().unwrap();
    entry.router.handle(entry.now, router::In::Link(first, false), &mut Vec::new());
    for _ in 0..5 {
        entry.wait(Span::millis(100));
        entry.item(StreamItem::Tokens(vec![Token(1)]));
    }
    assert_eq!(entry.target(), Some(first));
    entry.wait(Span::millis(200));
    assert!(entry.target().is_some_and(|target| target != first));
}

#[test]
fn a_context_that_only_the_lost_node_held_ends_with_its_length() {
    let mut entry = Entry::streaming(1);
    entry.member(node(2), |view| view.engines[0].context = PROMPT_TOKENS + 2);
    entry.give(ask::In::Lost);
    let end = finished(FinishReason::ContextFull, PROMPT_TOKENS, 3);
    assert_eq!(entry.end(), &ServeAnswer::Item(end));
}

#[test]
fn a_constrained_answer_never_goes_on_on_an_older_node() {
    for constrained in [false, true] {
        let mut entry = Entry::new(1);
        let form = Form::Text(TextForm::JsonObject);
        let constraint = constrained.then_some(Constraint { lead: Lead::None, form });
        entry.start(Prompt { constraint, ..prompt(1) });
        entry.item(started(PROMPT_TOKENS));
        entry.item(StreamItem::Tokens(vec![Token(7)]));
        entry.member(node(1), |view| view.state = MemberState::Dead);
        entry.member(node(2), |view| view.version = Some(5));
        entry.give(ask::In::Lost);
        assert_eq!(entry.target(), (!constrained).then_some(node(2)));
    }
}

#[test]
fn a_client_that_does_not_read_is_given_up_after_a_minute() {
    let mut entry = Entry::streaming(1);
    entry.give(ask::In::Blocked(true));
    entry.wait(Span::secs(59));
    assert!(!entry.stuck);
    entry.wait(Span::secs(2));
    assert!(entry.stuck && entry.open.is_none());
}

#[test]
fn a_jump_of_the_clock_costs_a_waiting_request_one_look() {
    let mut entry = Entry::streaming(1);
    entry.member(node(1), |view| view.state = MemberState::Dead);
    entry.give(ask::In::Lost);
    entry.now += Span::secs(3600);
    entry.wait(Span::secs(1));
    entry.member(node(2), |_| {});
    entry.wait(Span::millis(100));
    assert_eq!(entry.target(), Some(node(2)));
}

/// Runs the open attempt on an engine of node 0 that owns its KV cache, and lets that die. Returns
/// whether the attempt ran alone.
fn crash(entry: &mut Entry) -> bool {
    let (request, now, mut out) = (entry.open.clone().unwrap(), entry.now, Vec::new());
    let mut run = Run::start(entry.context.clone(), request, guest(), now, &mut out).unwrap();
    run.handle(now, run::In::Admitted(Ok(())), &mut out);
    run.handle(now, run::In::EngineDied("boom".into()), &mut out);
    use run::Out::{Abort, Answer, Enqueue, Submit};
    let [Enqueue(arrival), Submit(Kv::Own(_)), Abort, Answer(answer)] = &out[..] else {
        panic!("{out:?}")
    };
    entry.give(ask::In::Answer(answer.clone()));
    entry.wait(Span::millis(100));
    arrival.alone
}

#[test]
fn a_prompt_runs_alone_after_two_crashes_and_is_refused_for_ten_minutes_after_the_third() {
    let mut entry = Entry::new(0);
    entry.member(node(0), |_| {});
    entry.start(prompt(1));
    assert_eq!([(); 3].map(|()| crash(&mut entry)), [false, false, true]);
    assert!(matches!(entry.end(), ServeAnswer::Refused(Refusal::Banned { .. })));
    entry.wait(Span::secs(599));
    entry.start(prompt(1));
    assert!(matches!(entry.end(), ServeAnswer::Refused(Refusal::Banned { .. })));
    entry.start(prompt(2));
    assert_eq!(entry.open.take().unwrap().crashes, 0);
    entry.now += Span::secs(2);
    entry.start(prompt(1));
    assert_eq!(entry.open.take().unwrap().crashes, 0);
}

#[test]
fn deaths_of_nodes_do_not_count_against_a_prompt() {
    let mut entry = Entry::streaming(4);
    (0..3).for_each(|_| entry.give(ask::In::Lost));
    entry.end();
    entry.start(prompt(1));
    assert_eq!(entry.open.unwrap().crashes, 0);
}

/// Node 1 prefills and node 2 decodes. Those named have NIXL.
fn with_roles(nixl: &[u8]) -> Entry {
    let mut entry = Entry::new(0);
    for (n, role) in [(1, Role::Prefill), (2, Role::Decode)] {
        entry.member(node(n), |view| {
            view.profile.engines =
                vec![EngineProfile { engine: EngineId(0), role, dram_blocks: 1000 }];
            view.profile.labels.extend(
                nixl.contains(&n).then(|| protocol::plan::Profile::nixl_label(EngineId(0))),
            );
        });
    }
    entry
}

fn long(family: u32) -> Prompt {
    let tokens: Vec<Token> = (0..1000).map(|n| Token(family * 1000 + n)).collect();
    Prompt { prefix: Arc::new(key().chain(&[], &tokens)), tokens: Arc::new(tokens), ..prompt(0) }
}

#[test]
fn with_nixl_on_both_sides_the_answer_waits_for_the_held_blocks_but_not_for_ever() {
    let waiting = || {
        let mut entry = with_roles(&[1, 2]);
        entry.start(long(1));
        assert_eq!(
            (&entry.prefill.as_ref().unwrap().nixl, entry.target()),
            (&Some(Nixl::Hold), None)
        );
        entry
    };
    let said = |item| ask::In::Prefill(Some(ServeAnswer::Item(item)));
    let opened =
        |entry: &Entry| entry.open.clone().map(|it| (it.nixl, it.placed.plan.sources.len()));
    let held = HeldBlocks { params: "{}".into(), until: protocol::trust::UnixTime(5) };
    for (input, expected) in [
        (said(StreamItem::Held(held.clone())), Some((Some(Nixl::Read(held)), 0))),
        (said(finished(FinishReason::Length, 1000, 1)), Some((None, 1))),
        (ask::In::Prefill(None), Some((None, 0))),
        (ask::In::Cancel, None),
    ] {
        let mut entry = waiting();
        entry.give(input);
        assert_eq!(opened(&entry), expected);
        entry.give(ask::In::Cancel);
        assert!(entry.open.is_none() && entry.prefill.is_none());
    }
    let (mut late, mut dead) = (waiting(), waiting());
    dead.member(node(1), |view| view.state = MemberState::Dead);
    dead.wait(Span::millis(100));
    late.wait(Span::secs(60));
    assert_eq!([opened(&late), opened(&dead)], [Some((None, 0)), Some((None, 0))]);
}

#[test]
fn a_prefill_elsewhere_counts_as_computed_and_its_loss_costs_no_attempt() {
    let mut entry = with_roles(&[1]);
    entry.start(long(1));
    let (prefill, decode) = (entry.prefill.clone().unwrap(), entry.open.clone().unwrap());
    assert_eq!(
        (prefill.prompt.limits.max_tokens, decode.placed.plan.sources[0].node),
        (1, node(1))
    );
    entry.give(ask::In::Prefill(None));
    assert_eq!((entry.target(), entry.open.as_ref().unwrap().wait), (Some(node(2)), Span::ZERO));
    entry.give(ask::In::Cancel);

    entry.start(long(2));
    entry.give(ask::In::Prefill(Some(ServeAnswer::Item(started(700)))));
    let prompt = PromptSources { dram: 900, peer: 92, computed: 8, ..PromptSources::default() };
    entry.item(StreamItem::Started(Started { serving_node: node(2), prompt, queued: Span::ZERO }));
    let [ServeAnswer::Item(StreamItem::Started(told))] = &entry.answers[..] else { panic!() };
    assert_eq!((told.prompt.cached(), told.prompt.computed, &entry.prefill), (300, 700, &None));
}

#[test]
fn reasoning_is_closed_at_its_budget_and_another_attempt_goes_on_from_there() {
    let closing = vec![Token(5), Token(6)];
    for (said, is_closed) in [([7, 8, 9], true), ([7, 6, 9], false)] {
        let (mut entry, mut out) = (Entry::new(1), Vec::new());
        let budget =
            ThinkingBudget { tokens: 3, opens: None, closes: Token(6), closing: closing.clone() };
        let route = Route { budget: Some(budget), ..Route::new([1; 32], key()) };
        entry.ask = Some(Ask::start(entry.context.clone(), prompt(1), route, entry.now, &mut out));
        entry.take(out);
        entry.item(started(PROMPT_TOKENS));
        entry.item(StreamItem::Tokens(said.map(Token).to_vec()));
        let written = ServeAnswer::Item(StreamItem::Tokens(closing.clone()));
        assert_eq!(entry.answers.contains(&written), is_closed);
        assert_eq!(entry.open.unwrap().prompt.tokens.ends_with(&closing), is_closed);
    }
}

#[test]
fn a_node_outside_a_tenants_sites_takes_neither_its_request_nor_its_blocks() {
    let mut entry = Entry::new(0);
    entry.member(node(0), |view| view.contact.site = "us".into());
    entry.start(prompt(1));
    let (session, tenant, class) = (None, TenantId::local(), Default::default());
    let claims = [Claim { session, tenant, class, priority: 0, ttl: None, max_age: None }];
    for (site, is_in) in [("eu", false), ("us", true)] {
        let (context, request) = (&entry.context, entry.open.clone().unwrap());
        context.bindings.store(Bindings([(TenantId::local(), vec![site.into()])].into()).into());
        let run = Run::start(context.clone(), request, guest(), entry.now, &mut Vec::new());
        assert_eq!((run.is_ok(), context.may_hold_block(&node(0), &claims)), (is_in, is_in));
        assert!(!context.may_hold_block(&node(9), &claims), "its site is not known");
    }
}
