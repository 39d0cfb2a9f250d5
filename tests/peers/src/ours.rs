//! Figures that have no peer.

use crate::indexes::{InNode, LIFE, hash, node, stored};
use crate::load::Dice;
use protocol::block::StorageId;
use protocol::card::BlobDigest;
use protocol::event::{
    Contact, EngineLoad, EngineReport, EventRun, Holder, INDEX_GRANULE, MemberState, MemberView,
};
use protocol::hash::{HASH_VERSION, PrefixHash, RoutingKey, RoutingNamespace, Token};
use protocol::id::EngineId;
use protocol::machine::Machine;
use protocol::plan::{EngineProfile, Needs, Profile};
use protocol::time::Time;
use router::index::granules;
use router::{In, Policy, Query};
use std::collections::VecDeque;
use std::hint::black_box;

fn microseconds(work: impl Fn()) -> f64 {
    crate::cpu(|| (0..200).for_each(|_| work())) / 200.0 * 1e6
}

fn member(worker: u32) -> MemberView {
    let load = EngineLoad {
        total_blocks: 1 << 16,
        prefill_rate: 4e4,
        decode_ms: 10.0,
        running: worker % 7,
        ..EngineLoad::default()
    };
    let engine = EngineReport {
        engine: EngineId(0),
        kind: String::new(),
        model: String::new(),
        routing: [0; 32],
        card: BlobDigest([0; 32]),
        storage: StorageId(1),
        block_bytes: 1 << 16,
        block_tokens: 16,
        context: 0,
        load,
    };
    let engines = vec![EngineProfile { dram_blocks: 1 << 17, ..EngineProfile::default() }];
    MemberView {
        node: node(worker),
        incarnation: LIFE,
        state: MemberState::Alive,
        peering: Default::default(),
        version: None,
        contact: Contact { site: "default".into(), ..Contact::default() },
        profile: Profile { engines, ..Profile::default() },
        engines: vec![engine],
        owed_bytes: 0,
        blocks: [0; 3],
    }
}

/// Every target has the first quarter of the prompt, and two have most of it.
pub fn decisions() {
    let namespace = RoutingNamespace {
        weights: [0; 32],
        tokenizer: [0; 32],
        lora: None,
        hash_version: HASH_VERSION,
    };
    let key = RoutingKey::derive(&namespace, &[0; 32]);
    println!("\nµs of CPU for a placement (of these, the match), and for hashing the whole prompt");
    println!(
        "{:>8}{:>16}{:>16}{:>16}{:>16}{:>10}",
        "tokens", "8 targets", "64", "256", "1000", "hashing"
    );
    for tokens in [1_000, 10_000, 100_000, 640_000] {
        let prompt: Vec<Token> = (0..tokens).map(Token).collect();
        let (prefix, needs) = (key.chain(&[], &prompt), Needs::default());
        let names = granules(&prefix);
        print!("{tokens:8}");
        for targets in [8, 64, 256, 1000] {
            let mut it = InNode::default();
            for worker in 0..targets {
                let held = &names[..if worker < 2 {
                    names.len() * (9 - worker as usize) / 10
                } else {
                    names.len() / 4
                }];
                it.router.handle(Time::ZERO, In::Member(Box::new(member(worker))), &mut Vec::new());
                let runs = [Holder::Engine(EngineId(0)), Holder::Dram]
                    .map(|tier| stored(tier, 0, held.to_vec()));
                it.router.apply(node(worker), LIFE, &runs);
            }
            let (model, osl, session, me) = ("", None, None, node(0));
            let query = Query {
                routing: [0; 32],
                model,
                prefix: &prefix,
                tokens,
                osl,
                max_tokens: u32::MAX,
                session,
                needs: &needs,
                me,
                avoid: &[],
                may_split: true,
            };
            let place = || {
                router::price(&it.index, &it.loads, &query, Policy::KV, Time::ZERO).place(0, None)
            };
            let placing = microseconds(|| assert!(place().is_ok()));
            let matching = microseconds(|| {
                black_box(it.index.match_prefix(black_box(&names)));
            });
            print!("{:>16}", format!("{placing:.0} ({matching:.1})"));
        }
        println!("{:10.0}", microseconds(|| drop(black_box(key.chain(&[], &prompt)))));
    }
}

/// A million entries are live, while a billion come and go.
pub fn churn() {
    const RUN: usize = 100;
    let (mut it, mut dice, mut live) = (InNode::default(), Dice(1), VecDeque::new());
    for round in 1..=5_000_000u32 {
        let hashes: Vec<PrefixHash> = (0..RUN).map(|_| hash(&dice.block())).collect();
        it.router.apply(node(round % 64), LIFE, &[stored(Holder::Dram, 0, hashes.clone())]);
        live.push_back((node(round % 64), hashes));
        if live.len() > 1_000_000 / RUN
            && let Some((node, hashes)) = live.pop_front()
        {
            let run = EventRun::Removed {
                storage: StorageId(1),
                holder: Holder::Dram,
                first: INDEX_GRANULE,
                hashes,
            };
            it.router.apply(node, LIFE, &[run]);
        }
        if round % 500_000 == 0 {
            let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
            let rss = status.lines().find(|line| line.starts_with("VmRSS")).unwrap_or_default();
            println!("{:4} million events  {rss}", round as usize * RUN * 2 / 1_000_000);
        }
    }
}
