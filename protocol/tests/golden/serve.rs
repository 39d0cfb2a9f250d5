//! A placed request and its stream.

use crate::cases::{Case, Recode, numbered, value};
use crate::values::{ann, bob, claim, load, prefix, target};
use protocol::block::BlockClass;
use protocol::card::BlobDigest;
use protocol::constraint::{CallShape, Callable, Calls, Constraint, Form, Lead, Schema, TextForm};
use protocol::controls::{Controls, Logprobs, Task};
use protocol::hash::{ClientSalt, GRANULE, Token};
use protocol::id::{RequestId, SessionId, TenantId};
use protocol::image::{Image, Layout};
use protocol::plan::{Estimate, Placed, Plan, Source};
use protocol::prompt::{
    Finish, FinishReason, Hints, Limits, Prompt, PromptSources, RangeClaim, Refusal, Sampling,
    Started, StreamItem,
};
use protocol::prompt::{HeldBlocks, Nixl};
use protocol::time::Span;
use protocol::trace::{Fetch, TraceParent};
use protocol::trust::UnixTime;
use protocol::wire::WireError;
use protocol::wire::serve::{Beginning, Line, ServeAnswer, ServeAsk, ServeRequest};

fn tokens(from: u32, n: u32) -> Vec<Token> {
    (from..from + n).map(Token).collect()
}

fn schema() -> Schema {
    Schema { text: r#"{"type":"object"}"#.into(), exact: true }
}

fn calls() -> Calls {
    let shape = CallShape {
        open: "<tool_call>\n{\"name\": ".into(),
        arguments: ", \"arguments\": ".into(),
        close: "}\n</tool_call>".into(),
        between: "\n".into(),
    };
    let tools = vec![
        Callable { name: "search".into(), parameters: Some(schema()) },
        Callable { name: "stop".into(), parameters: None },
    ];
    Calls { shape, begun: "<tool_call>\n{\"name\":".into(), tools, parallel: true }
}

fn constraint() -> Constraint {
    let lead = Lead::Maybe { opens: "<think>".into(), closes: "</think>".into() };
    Constraint { lead, form: Form::TextOrCalls(TextForm::JsonSchema(schema()), calls()) }
}

/// Uses every field of version 5.
fn full_prompt() -> Prompt {
    let claim = |start, end, class| RangeClaim { start, end, claim: claim(class) };
    Prompt {
        id: RequestId(0x0011_2233_4455_6677_8899_aabb_ccdd_eeff),
        model: "SmolLM2-135M-Instruct".into(),
        tenant: TenantId::local(),
        session: SessionId::new("agent-7/lead"),
        tokens: tokens(240, 40).into(),
        prefix: vec![prefix(1), prefix(2)].into(),
        salt: Some(ClientSalt::of("mine")),
        sampling: Sampling { temperature: 0.7, top_p: 0.9, top_k: 40, min_p: 0.05, seed: 42 },
        controls: Controls::default(),
        limits: Limits { max_tokens: 256, stop_tokens: tokens(2, 1) },
        constraint: Some(constraint()),
        hints: Hints {
            priority: -5,
            strict_priority: 1,
            osl: Some(200),
            speculative_prefill: true,
            claims: vec![
                claim(0, 16, BlockClass::System),
                claim(16, 32, BlockClass::Tools),
                claim(32, 40, BlockClass::Context),
                claim(32, 40, BlockClass::Reasoning),
                claim(32, 40, BlockClass::Output),
            ],
            parent: SessionId::new("agent-7"),
            session_final: true,
            tool_latency: Some(Span::millis(2500)),
            ..Hints::default()
        },
    }
}

fn plain_prompt() -> Prompt {
    Prompt {
        id: RequestId(7),
        session: None,
        tokens: tokens(1, 3).into(),
        prefix: Vec::new().into(),
        salt: None,
        sampling: Sampling::GREEDY,
        limits: Limits { max_tokens: 1, stop_tokens: Vec::new() },
        constraint: None,
        hints: Hints::default(),
        ..full_prompt()
    }
}

fn placed() -> Placed {
    let source = Source { node: ann().node(), start: 0, end: 32, deadline: Span::millis(400) };
    let estimate = Estimate {
        queue_ms: 1.0,
        onboard_ms: 2.0,
        prefill_ms: 3.0,
        decode_ms: 0.5,
        gpu_ms: 0.25,
        cost_ms: 6.75,
        local_tokens: 0,
        peer_tokens: 32,
        computed_tokens: 8,
    };
    let plan = Plan { prefill: target(), decode: target(), sources: vec![source], estimate };
    Placed { plan, outcome: "kv: lowest cost of 3".into() }
}

fn prompt_sources() -> PromptSources {
    PromptSources { gpu: 16, dram: 16, nvme: 0, peer: 4, computed: 4 }
}

fn finish(reason: FinishReason) -> Finish {
    Finish { reason, prompt: prompt_sources(), output_tokens: 300 }
}

pub(crate) fn request() -> ServeRequest {
    ServeRequest { bounced: true, ..ServeRequest::first(full_prompt(), placed()) }
}

/// Without the first granule of its prompt.
pub(crate) fn short() -> ServeAsk {
    let mut request = request();
    let last = request.prompt.prefix.first().copied().unwrap();
    request.prompt.prefix =
        request.prompt.prefix.iter().skip(1).copied().collect::<Vec<_>>().into();
    request.prompt.tokens =
        request.prompt.tokens.iter().skip(GRANULE).copied().collect::<Vec<_>>().into();
    let beginning = Beginning { line: Line(300), granules: 1, last };
    ServeAsk { beginning: Some(beginning), keep_as: None, request }
}

fn whole(request: ServeRequest) -> ServeAsk {
    ServeAsk { beginning: None, keep_as: None, request }
}

fn with_controls() -> ServeRequest {
    let mut request = request();
    request.prompt.controls = Controls {
        frequency_penalty: 0.5,
        presence_penalty: -0.25,
        repetition_penalty: Some(1.125),
        logit_bias: vec![(Token(300), -100.0)],
        logprobs: Some(5),
        lora: Some("sql".into()),
        ..Controls::default()
    };
    request
}

fn encode(ask: &ServeAsk, version: u16) -> Result<Vec<u8>, WireError> {
    let mut bytes = Vec::new();
    ask.encode_onto(&mut bytes, version).map(|()| bytes)
}

fn in_version_5(name: &str, ask: &ServeAsk) -> Case {
    let bytes = encode(ask, 5).unwrap();
    assert_eq!(ServeAsk::decode(&bytes, 5).as_ref(), Ok(ask), "{name}");
    let recode: Recode = |bytes| encode(&ServeAsk::decode(bytes, 5)?, 5);
    Case { name: name.into(), bytes, recode: Some(recode) }
}

#[test]
fn controls_travel_in_version_6_and_are_never_dropped_silently() {
    let ask = whole(with_controls());
    assert_eq!(encode(&ask, 5), Err(WireError::TooNew(5)));
    assert_eq!(ServeAsk::decode(&encode(&ask, 6).unwrap(), 6), Ok(ask));
}

#[test]
fn older_versions_lose_the_patience_and_refuse_options_and_newer_forms() {
    let mut ask = whole(request());
    ask.request.prompt.hints.follows = true;
    ask.request.prompt.hints.patience.answer = Some(Span::secs(5));
    assert_eq!(ServeAsk::decode(&encode(&ask, 6).unwrap(), 6), Ok(whole(request())));
    let (mut with_options, mut with_regex) = (ask.clone(), ask);
    with_options.request.prompt.controls.options.min_tokens = 3;
    let form = Form::Text(TextForm::Regex("a+".into()));
    with_regex.request.prompt.constraint = Some(Constraint { lead: Lead::None, form });
    for ask in [with_options, with_regex] {
        assert_eq!(encode(&ask, 6), Err(WireError::TooNew(6)));
        assert_eq!(ServeAsk::decode(&encode(&ask, 7).unwrap(), 7), Ok(ask));
    }
}

#[test]
fn version_5_continues_only_answers_without_a_grammar() {
    let mut ask = whole(ServeRequest { resumed: 7, ..request() });
    assert_eq!(encode(&ask, 5), Err(WireError::TooNew(5)));
    ask.request.prompt.constraint = None;
    let plain = ServeAsk::decode(&encode(&ask, 5).unwrap(), 5).unwrap();
    assert_eq!(plain.request.prompt, ask.request.prompt);
}

#[test]
fn version_5_hears_of_newer_refusals_as_failures() {
    let banned = Refusal::Banned { retry_after: Span::secs(1) };
    for refusal in [Refusal::Crashed("a".into()), Refusal::Unsupported("b".into()), banned] {
        let old = ServeAnswer::Refused(refusal.clone()).for_version(5);
        assert!(matches!(old, Some(ServeAnswer::Refused(Refusal::Failed(_)))), "{old:?}");
        let old = ServeAnswer::Item(StreamItem::Failed(refusal)).for_version(5);
        assert!(matches!(old, Some(ServeAnswer::Item(StreamItem::Failed(Refusal::Failed(_))))));
    }
}

fn held() -> HeldBlocks {
    HeldBlocks { params: r#"{"remote_port":5600}"#.into(), until: UnixTime(1_790_000_000) }
}

#[test]
fn only_version_7_carries_a_handoff_by_nixl() {
    let ask = whole(ServeRequest { nixl: Some(Nixl::Read(held())), ..request() });
    for (version, expected) in [(5, None), (6, None), (7, ask.request.nixl.clone())] {
        let mut bytes = Vec::new();
        ask.encode_onto(&mut bytes, version).unwrap();
        assert_eq!(ServeAsk::decode(&bytes, version).unwrap().request.nixl, expected);
    }
}

pub(crate) fn cases() -> Vec<Case> {
    let plan = Plan { sources: Vec::new(), ..placed().plan };
    let plain = Placed { plan, outcome: String::new() };
    let refused = Refusal::Busy { retry_after: Span::millis(1500) };
    let item = StreamItem::Tokens(tokens(100, 3));
    let plain = ServeRequest::first(plain_prompt(), plain);
    let mut cases = vec![
        in_version_5("serve-ask", &ServeAsk { keep_as: Some(Line(7)), ..whole(request()) }),
        in_version_5("serve-ask-plain", &whole(plain.clone())),
        in_version_5("serve-ask-short", &short()),
        value("serve-ask-v6", whole(ServeRequest { resumed: 7, crashes: 1, ..with_controls() })),
        value("serve-ask-v6-plain", whole(plain.clone())),
        value("serve-ask-v7", (whole(plain), Some(Nixl::Read(held())))),
    ];
    cases.extend(numbered("nixl", vec![("hold", Nixl::Hold), ("read", Nixl::Read(held()))]));
    let (digest, placeholder) = (BlobDigest([7; 32]), tokens(9, 1));
    let layout = Layout { tokens: tokens(8, 4), features: 1..3 };
    cases.push(value("image-tokens", layout.tokens_of(&digest).collect::<Vec<_>>()));
    cases.push(value("trace-parent", TraceParent { trace: 7, span: 8, sampled: true }));
    cases.push(value("image-layout", layout));
    cases.push(value("image", Image { digest, span: 4..8, placeholder, bytes: None }));
    let tasks = vec![
        ("embed", Task::Embed("{}".into())),
        ("rerank", Task::Rerank("{}".into())),
        ("layout", Task::Layout),
    ];
    cases.extend(numbered("task", tasks));
    let logprobs = Logprobs { chosen: -0.5, top: vec![(Token(100), -0.5), (Token(7), -2.0)] };
    cases.extend(numbered(
        "serve-answer",
        vec![
            ("bounced", ServeAnswer::Bounced(load())),
            ("refused", ServeAnswer::Refused(refused.clone())),
            ("item", ServeAnswer::Item(item.clone())),
            ("unknown", ServeAnswer::Unknown),
        ],
    ));
    let started =
        Started { serving_node: bob(), prompt: prompt_sources(), queued: Span::millis(12) };
    cases.extend(numbered(
        "stream-item",
        vec![
            ("started", StreamItem::Started(started)),
            ("tokens", item),
            ("finished", StreamItem::Finished(finish(FinishReason::Length))),
            ("failed", StreamItem::Failed(Refusal::Gone)),
            ("logprobs", StreamItem::Logprobs(vec![logprobs])),
            ("pins-end", StreamItem::PinsEnd(960)),
            ("held", StreamItem::Held(held())),
            ("ignored", StreamItem::Ignored(vec!["min_tokens".into()])),
            ("output", StreamItem::Output(b"{}".to_vec())),
            (
                "fetched",
                StreamItem::Fetched(vec![Fetch {
                    from: bob(),
                    began: Span::millis(1),
                    ended: Span::millis(9),
                }]),
            ),
        ],
    ));
    cases.extend(numbered(
        "finish-reason",
        vec![
            ("stop", FinishReason::Stop(Token(2))),
            ("length", FinishReason::Length),
            ("context-full", FinishReason::ContextFull),
            ("cancelled", FinishReason::Cancelled),
        ],
    ));
    cases.extend(numbered(
        "refusal",
        vec![
            ("busy", refused),
            ("no-target", Refusal::NoTarget { model: "m".into() }),
            ("too-long", Refusal::TooLong { tokens: 9000, limit: 8192 }),
            ("gone", Refusal::Gone),
            ("failed", Refusal::Failed("the engine stopped".into())),
            ("crashed", Refusal::Crashed("out of memory".into())),
            ("banned", Refusal::Banned { retry_after: Span::secs(600) }),
            ("unsupported", Refusal::Unsupported("no logprobs".into())),
        ],
    ));
    cases.extend(numbered(
        "constraint-lead",
        vec![
            ("none", Lead::None),
            ("through", Lead::Through("</think>".into())),
            ("maybe", constraint().lead),
        ],
    ));
    let json = TextForm::JsonSchema(schema());
    cases.extend(numbered(
        "constraint-form",
        vec![
            ("text", Form::Text(json.clone())),
            ("calls", Form::Calls(calls())),
            ("text-or-calls", Form::TextOrCalls(json.clone(), calls())),
        ],
    ));
    cases.extend(numbered(
        "constraint-text",
        vec![
            ("json-object", TextForm::JsonObject),
            ("json-schema", json),
            ("regex", TextForm::Regex("a+".into())),
            ("grammar", TextForm::Grammar("root ::= \"a\"".into())),
            ("tag", TextForm::Tag("{}".into())),
        ],
    ));
    cases.extend(numbered(
        "block-class",
        vec![
            ("system", BlockClass::System),
            ("tools", BlockClass::Tools),
            ("context", BlockClass::Context),
            ("reasoning", BlockClass::Reasoning),
            ("output", BlockClass::Output),
        ],
    ));
    cases
}
