use super::batch::Event;
use super::*;
use proptest::prelude::*;
use protocol::hash::{PrefixHash, RoutingKey, RoutingNamespace, Token};
use protocol::op::GuestEvent;
use rmpv::Value;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::io::AsyncWriteExt;

macro_rules! recorded {
    ($name:literal) => {
        include_bytes!(concat!("../../../tests/fixtures/vllm/", $name, ".msgpack")).as_slice()
    };
}

fn key() -> Arc<RoutingKey> {
    let namespace =
        RoutingNamespace { weights: [1; 32], tokenizer: [2; 32], lora: None, hash_version: 1 };
    Arc::new(RoutingKey::derive(&namespace, &[3; 32]))
}

fn ours() -> Owner {
    (key(), Vec::new())
}

fn granules(tokens: impl IntoIterator<Item = u32>) -> Vec<PrefixHash> {
    let tokens: Vec<Token> = tokens.into_iter().map(Token).collect();
    key().chain(&[], &tokens).chunks_exact(4).map(|names| names[3]).collect()
}

fn packed(json: &serde_json::Value) -> Value {
    use serde_json::Value as Json;
    match json {
        Json::Number(n) => n.as_i64().map_or_else(|| n.as_f64().unwrap().into(), Value::from),
        Json::String(text) if text == "digest" => {
            Value::Binary([[9; 24].as_slice(), &7u64.to_be_bytes()].concat())
        }
        Json::String(text) => text.as_str().into(),
        Json::Array(items) => items.iter().map(packed).collect(),
        Json::Object(map) => {
            Value::Map(map.iter().map(|(k, v)| (k.as_str().into(), packed(v))).collect())
        }
        _ => Value::Nil,
    }
}

fn parse(events: &serde_json::Value) -> Result<Vec<Event>, String> {
    let mut bytes = Vec::new();
    rmpv::encode::write_value(&mut bytes, &packed(&json!([1.5, events, 0]))).unwrap();
    Batch::parse(&bytes).map(|batch| batch.events)
}

#[test]
fn recorded_events_name_the_granules_of_a_known_salt_only() {
    let mut mirror = Mirror::new(true, false);
    let mut apply = |payload| {
        let owner =
            |stored: &Stored| (stored.origin == Origin::Salts(vec!["tenantA".into()])).then(ours);
        mirror.apply(&Batch::parse(payload).unwrap(), owner).unwrap()
    };
    assert_eq!(apply(recorded!("stored")), []);
    assert_eq!(apply(recorded!("stored_with_parent")), []);
    let names = granules(100..196);
    assert_eq!(
        apply(recorded!("stored_salted")),
        [GuestEvent::Cached { parent: None, names: names.clone() }]
    );
    assert_eq!(apply(recorded!("cleared_then_stored")), [GuestEvent::Evicted(names[0])]);
    let removed = Batch::parse(recorded!("removed_and_stored")).unwrap().events;
    assert_eq!(
        removed[0],
        Event::Removed { group: 0, hashes: vec![3740948795058251814], on_host: false }
    );
}

#[test]
fn every_form_of_an_event_says_the_same() {
    let salted = || Origin::Salts(vec!["s".into()]);
    for (event, origin) in [
        (json!(["BlockStored", [7], -1, [4, 5], 2, null, "GPU", null]), Origin::Untold),
        (json!(["BlockStored", ["digest"], -1, [4, 5], 2, null, "GPU", null, [["s"]]]), salted()),
        (
            json!({"type": "BlockStored", "block_hashes": [7], "parent_block_hash": -1, "token_ids": [[4, 5], [5, 6]], "block_size": 2, "cache_salt": "s"}),
            salted(),
        ),
    ] {
        let (hashes, parent, tokens) = (vec![7], Some(u64::MAX), vec![Token(4), Token(5)]);
        let stored = Stored {
            hashes,
            parent,
            tokens,
            block_tokens: 2,
            group: 0,
            reach: u32::MAX,
            origin,
            on_host: false,
        };
        assert_eq!(parse(&json!([event])), Ok(vec![Event::Stored(stored)]));
    }
    let others = json!([["BlockRemoved", [7], "CPU"], {"type": "BlockRemoved", "block_hashes": [7], "medium": "GPU", "ownership": "store"}, {"type": "New"}, ["AllBlocksCleared"]]);
    assert_eq!(parse(&others), Ok(vec![Event::Cleared]));
    assert!(parse(&json!([{"type": "BlockStored", "block_hashes": "no"}])).is_err());
}

#[test]
fn sequence_numbers_tell_duplicates_gaps_and_restarts_apart() {
    let turns = [(6, 11.0), (5, 10.0), (3, 8.0), (9, 12.0), (0, 12.0)]
        .map(|(seq, time)| turn(Some((5, 10.0)), seq, time));
    assert_eq!(turns, [Turn::Next, Turn::Duplicate, Turn::Duplicate, Turn::Gap(6), Turn::Restart]);
}

/// Blocks of the prompts `path`, whose digits choose the tokens of each block.
fn hash(path: &[u8]) -> u64 {
    path.iter().fold(1, |hash, digit| hash * 3 + u64::from(*digit))
}

fn tokens(path: &[u8], size: u32) -> impl Iterator<Item = u32> {
    // Branches differ only in a block's last token, so they can share granules.
    path.iter().flat_map(move |digit| {
        (1..=size).map(move |at| if at == size { u32::from(*digit) } else { 9 })
    })
}

proptest! {
    /// Against a model that works out every usable prefix from scratch.
    #[test]
    fn exactly_the_granules_before_usable_prefixes_are_told(
        size in prop::sample::select(vec![16u32, 48, 64, 128]),
        reaches in prop::sample::select(vec![vec![u32::MAX], vec![u32::MAX, 1], vec![100, u32::MAX]]),
        steps in prop::collection::vec((prop::collection::vec(0..2u8, 1..7), any::<u8>(), 0..3u8), 1..40),
    ) {
        let (mut mirror, mut told) = (Mirror::new(true, false), BTreeSet::new());
        let mut held: BTreeMap<(usize, Vec<u8>), u32> = BTreeMap::new();
        let mut apply = |events, held: &BTreeMap<(usize, Vec<u8>), u32>| {
            for change in mirror.apply(&Batch { time: 0.0, events }, |_| Some(ours())).unwrap() {
                match change {
                    GuestEvent::Cached { parent, names } => {
                        assert!(parent.is_none_or(|parent| told.contains(&parent)));
                        told.extend(names);
                    }
                    GuestEvent::Evicted(name) => assert!(told.remove(&name)),
                    other => panic!("{other:?}"),
                }
            }
            let usable = |path: &&Vec<u8>| reaches.iter().enumerate().all(|(group, reach)| {
                let needed = (1..=path.len()).filter(|end| (path.len() - end) as u32 * size < *reach);
                needed.into_iter().all(|end| held.contains_key(&(group, path[..end].to_vec())))
            });
            let paths = held.keys().map(|(_, path)| path).filter(usable);
            let names = |path: &Vec<u8>| {
                let all: Vec<Token> = tokens(path, size).map(Token).collect();
                let end = key().chain(&[], &all).pop().filter(|_| all.len().is_multiple_of(16));
                let checkpoint = end.filter(|_| reaches.len() > 1).map(PrefixHash::checkpoint);
                granules(tokens(path, size)).into_iter().chain(checkpoint)
            };
            assert_eq!(told, paths.flat_map(names).collect());
        };
        let remove = |held: &mut BTreeMap<(usize, Vec<u8>), u32>, at: usize| {
            let block = held.keys().nth(at % held.len().max(1))?.clone();
            let copies = held.remove(&block)?;
            held.extend((copies > 1).then(|| (block.clone(), copies - 1)));
            Some(Event::Removed { group: block.0 as u32, hashes: vec![hash(&block.1)], on_host: false })
        };
        for (path, pick, kind) in steps {
            if kind == 0 {
                let events = remove(&mut held, pick.into()).into_iter().collect();
                apply(events, &held);
                continue;
            }
            // It computes from the first missing block on, or once more from an earlier one.
            let full = reaches.iter().position(|reach| *reach == u32::MAX).unwrap();
            let have = (1..path.len()).take_while(|end| held.contains_key(&(full, path[..*end].to_vec()))).count();
            let from = have.saturating_sub(usize::from(pick % 4 == 0));
            let events = reaches.iter().enumerate().map(|(group, reach)| {
                let kept = |end: &usize| group == full || pick >> end & 1 == 1;
                let ends: Vec<usize> = (from + 1..=path.len()).filter(kept).collect();
                ends.iter().for_each(|end| *held.entry((group, path[..*end].to_vec())).or_default() += 1);
                Event::Stored(Stored {
                    hashes: ends.iter().map(|end| hash(&path[..*end])).collect(),
                    parent: (from > 0).then(|| hash(&path[..from])),
                    tokens: tokens(&path[from..], size).map(Token).collect(),
                    block_tokens: size,
                    group: group as u32,
                    reach: *reach,
                    origin: Origin::Untold,
                    on_host: false,
                })
            });
            apply(events.collect(), &held);
        }
        while let Some(event) = remove(&mut held, 0) {
            apply(vec![event], &held);
        }
        prop_assert!(mirror.is_empty());
    }
}

/// The changes that SGLang's events make; the tokens of block `n` are `64 n` and on.
fn sglang(
    mirror: &mut Mirror,
    kind: &str,
    blocks: std::ops::Range<u32>,
    medium: &str,
) -> Vec<GuestEvent> {
    let event = json!({
        "type": kind,
        "block_hashes": blocks.clone().collect::<Vec<_>>(),
        "parent_block_hash": blocks.start.checked_sub(1),
        "token_ids": (blocks.start * 64..blocks.end * 64).collect::<Vec<_>>(),
        "block_size": 64,
        "medium": medium,
    });
    mirror
        .apply(&Batch { time: 0.0, events: parse(&json!([event])).unwrap() }, |_| Some(ours()))
        .unwrap()
}

#[test]
fn a_block_of_sglang_counts_until_it_has_left_the_gpu_and_the_host() {
    let mut mirror = Mirror::new(false, false);
    for medium in ["GPU", "GPU", "CPU_PINNED"] {
        sglang(&mut mirror, "BlockStored", 0..1, medium);
    }
    assert_eq!(sglang(&mut mirror, "BlockRemoved", 0..1, "GPU"), []);
    let evicted = GuestEvent::Evicted(granules(0..64)[0]);
    assert_eq!(sglang(&mut mirror, "BlockRemoved", 0..1, "CPU_PINNED"), [evicted]);
}

#[test]
fn a_hybrid_model_of_sglang_is_credited_only_at_the_end_of_a_sequence() {
    let (mut mirror, names) = (Mirror::new(false, true), granules(0..256));
    let checkpoints =
        |mirror: &Mirror| names.iter().map(|it| mirror.holds(&it.checkpoint())).collect::<Vec<_>>();
    sglang(&mut mirror, "BlockStored", 0..2, "GPU");
    assert_eq!(checkpoints(&mirror), [false, true, false, false]);
    sglang(&mut mirror, "BlockStored", 2..4, "GPU");
    assert_eq!(checkpoints(&mirror), [false, false, false, true]);
    assert!(names.iter().all(|name| mirror.holds(name)));
    sglang(&mut mirror, "BlockRemoved", 2..4, "GPU");
    assert_eq!(checkpoints(&mirror), [false; 4], "the state before them may be gone");
    sglang(&mut mirror, "BlockRemoved", 0..2, "GPU");
    assert!(mirror.is_empty());
}

#[test]
fn polled_events_leave_out_partial_blocks_and_those_before_a_gap() {
    let block = |hash: serde_json::Value, tokens: &[u32]| json!({"block_hash": hash, "tokens": tokens.iter().map(|id| json!({"token_id": id})).collect::<Vec<_>>()});
    let stored = |id: u64, rank: u32, blocks: serde_json::Value| json!({"event_id": id, "attention_dp_rank": rank, "data": {"type": "stored", "parent_hash": null, "blocks": blocks}});
    let mut reader = polled::Reader::default();
    let mut read = |events: serde_json::Value| {
        let (batch, has_gap) = reader.read(events.to_string().as_bytes(), 2).unwrap();
        let tokens = |event| if let Event::Stored(it) = event { it.tokens.len() } else { 0 };
        (batch.events.into_iter().map(tokens).collect::<Vec<_>>(), has_gap)
    };
    let blocks = json!([
        block(json!(u64::MAX), &[1, 2]),
        block(json!("ab"), &[3, 4]),
        block(json!(3), &[5])
    ]);
    let updated = json!({"event_id": 6, "data": {"type": "updated", "block_hash": 1}});
    assert_eq!(
        read(json!([stored(5, 0, blocks.clone()), stored(0, 1, blocks.clone()), updated])),
        (vec![4, 4], false)
    );
    assert_eq!(read(json!([stored(7, 0, blocks.clone()), stored(9, 0, blocks)])), (vec![4], true));
}

#[test]
fn fuzz_polled_events() {
    bolero::check!().for_each(|bytes: &[u8]| {
        let json = [br#"[{"event_id":1,"data":{"type":"stored","#, bytes, b"}}]"].concat();
        if let Ok((batch, _)) = polled::Reader::default().read(&json, 1) {
            Mirror::new(true, false).apply(&batch, |_| Some(ours()));
        }
    });
}

#[test]
fn fuzz_batches() {
    let batches = [
        recorded!("stored_salted"),
        recorded!("removed_and_stored"),
        recorded!("cleared_then_stored"),
    ];
    bolero::check!().for_each(|bytes: &[u8]| {
        let _ = Batch::parse(bytes);
        let mut mirror = Mirror::new(true, false);
        for batch in batches {
            let mut changed = batch.to_vec();
            for change in bytes.chunks_exact(3).take(3) {
                changed[usize::from(u16::from_le_bytes([change[0], change[1]])) % batch.len()] =
                    change[2];
            }
            if Batch::parse(&changed)
                .is_ok_and(|batch| mirror.apply(&batch, |_| Some(ours())).is_none())
            {
                mirror.clear();
            }
        }
    });
}

#[test]
fn fuzz_zeromq_frames() {
    let mut greeting = b"\xff\0\0\0\0\0\0\0\0\x7f\x03\x01NULL".to_vec();
    greeting.resize(64, 0);
    bolero::check!().for_each(|bytes: &[u8]| {
        let sent =
            [&greeting, b"\x04\x06\x05READY\x01\x01a\x02\0\0\0\0\0\0\0\x01b".as_slice(), bytes]
                .concat();
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
            let (ours, mut theirs) = tokio::io::duplex(sent.len() + 200);
            theirs.write_all(&sent).await.unwrap();
            theirs.shutdown().await.unwrap();
            let mut socket = Socket::open(ours, "SUB").await.unwrap();
            assert_eq!(socket.receive().await.unwrap(), [b"a", b"b"]);
            while let Ok(frames) = socket.receive().await {
                assert!(frames.concat().len() < bytes.len());
            }
        });
    });
}
