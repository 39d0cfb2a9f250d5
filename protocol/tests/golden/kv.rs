//! The frames of `dn-kv/1`.

use crate::cases::{Case, numbered, value};
use crate::values::{ann, bob, key};
use protocol::block::{BlockClass, Claim, ContentDigest, Tier};
use protocol::id::{EngineId, RequestId, SessionId, TenantId};
use protocol::kv::{Blocks, Call, Done, Order, Reply, Row, Stop, Tombstone, UsageKey};
use protocol::tables::{Change, Entry, Exchange};
use protocol::time::Span;
use protocol::wire::models::{Answer, File, Question, Recipe};

fn tenant() -> TenantId {
    TenantId("team-a".into())
}

fn session() -> SessionId {
    SessionId::new("s-1").unwrap()
}

pub(crate) fn claims() -> Vec<Claim> {
    vec![Claim {
        tenant: tenant(),
        session: Some(session()),
        priority: 7,
        class: BlockClass::Context,
        ttl: Some(Span::secs(300)),
        max_age: Some(Span::secs(3600)),
    }]
}

pub(crate) fn cases() -> Vec<Case> {
    let (all, time) = (|| Blocks::Tenant(tenant()), Span::secs(60));
    let tombstone = Tombstone::sign(&ann(), 5, all(), 1_790_000_000);
    let day = UsageKey { day: 20_800, tenant: tenant(), key: "0a1b".into(), node: bob(), boot: 3 };
    let usage = vec![(day.clone(), [1, 2, 3, 4])];
    let row = Row {
        tenant: Some(tenant()),
        session: Some(session()),
        tier: Tier::Nvme,
        class: BlockClass::Context,
        blocks: 4,
        prefix: key(1).prefix,
        tokens: 64,
        priority: Some(7),
        pinned: 2,
        pin: Some(time),
        ends: Some(time * 2),
        max_age: Some(time * 3),
    };
    let blocks = vec![
        ("tenant", all()),
        ("session", Blocks::Session(tenant(), session())),
        ("producer", Blocks::Producer(bob())),
        ("prefix", Blocks::Prefix(tenant(), key(1).prefix)),
    ];
    let stops =
        vec![("unknown", Stop::Unknown), ("tool-calls", Stop::ToolCalls), ("end", Stop::EndTurn)];
    let orders = vec![
        ("ended", Order::Ended { request: RequestId(9), stop: Stop::ToolCalls, reasoning: true }),
        ("final", Order::Final(tenant(), session())),
        ("pin", Order::Pin(all(), time)),
        ("unpin", Order::Unpin(all())),
        ("prefetch", Order::Prefetch { id: 8, blocks: all(), after: time, deadline: time * 2 }),
        ("cancel", Order::Cancel(8)),
        ("list", Order::List(Some(all()))),
    ];
    let change = Change::Purge(tombstone.clone());
    let signer = protocol::sign::Keypair::from_seed(&[5; 32]);
    let body = protocol::wire::encode(&change).unwrap();
    let entry = Entry::sign(&signer, protocol::id::Incarnation { counter: 3, nonce: 4 }, 2, body);
    let exchange = Exchange { heads: [(entry.author, 2)].into(), entries: vec![entry.clone()] };
    let calls = vec![
        ("order", Call::Order(Order::List(None))),
        ("purges", Call::Purges(vec![tombstone.clone()], 2)),
        ("usage", Call::Usage(usage.clone(), Some((day, 20_801)))),
        ("tables", Call::Tables(exchange.clone())),
        ("bucket", Call::Bucket),
        ("state", Call::State(Box::new(protocol::wire::state::StateFrame::Kept { op: 7 }))),
        ("wake", Call::Wake(EngineId(1))),
        ("models", Call::Models(Question::Recipes)),
        ("report", Call::Report(60, 20)),
        ("explain", Call::Explain("0a1b".into(), Some(tenant()))),
    ];
    let replies = vec![
        ("done", Reply::Done(Done { blocks: 4, refused: 1, rows: vec![row] })),
        ("purges", Reply::Purges(vec![tombstone.clone()])),
        ("usage", Reply::Usage(usage)),
        ("failed", Reply::Failed("why".into())),
        ("tables", Reply::Tables(exchange)),
        (
            "bucket",
            Reply::Bucket(Some(protocol::kv::BucketReport {
                open: vec![7],
                warnings: vec!["why".into()],
            })),
        ),
        ("models", Reply::Models(Answer::Wanted(true))),
        ("json", Reply::Json("{}".into())),
    ];
    let mut cases = vec![value("kv-tombstone", tombstone), value("table-entry", entry.clone())];
    cases.extend(crate::access::cases(entry));
    cases.extend(numbered(
        "table-change",
        vec![("purge", change), ("access", Change::Access(protocol::access::Order::Leave))],
    ));
    cases.extend(numbered("kv-blocks", blocks));
    cases.extend(numbered("kv-stop", stops));
    cases.extend(numbered("kv-order", orders));
    cases.extend(numbered("kv-call", calls));
    cases.extend(numbered("kv-reply", replies));
    cases.extend(models());
    cases
}

fn models() -> Vec<Case> {
    let file = File { path: "model.safetensors".into(), etag: "0a1b".into(), size: 3 << 20 };
    let recipe = Recipe {
        kind: "vllm".into(),
        model: "org/name@0a1b".into(),
        served_name: "name".into(),
        aliases: vec!["alias".into()],
        format: "hermes".into(),
        args: vec!["--enforce-eager".into()],
        left_out: vec!["--hf-token".into()],
        context: 8192,
        connector: true,
        kv_tokens: 4096,
        mock: (16, 64, false),
        bytes: file.size,
    };
    let questions = vec![
        ("recipes", Question::Recipes),
        ("files", Question::Files("org/name@main".into())),
        ("digests", Question::Digests(file.id(), 64)),
    ];
    let answers = vec![
        ("recipes", Answer::Recipes(vec![None, Some(Ok(recipe)), Some(Err("why".into()))])),
        ("files", Answer::Files("0a1b".into(), vec![file.clone()])),
        ("wanted", Answer::Wanted(false)),
        ("digests", Answer::Digests(vec![ContentDigest::of(b"a range")])),
    ];
    let mut cases = vec![value("models-range-key", file.id().key(2))];
    cases.extend(numbered("models-question", questions));
    cases.extend(numbered("models-answer", answers));
    cases
}
