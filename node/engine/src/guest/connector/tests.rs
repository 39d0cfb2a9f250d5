use super::messages::{Found, Match, Pages, Progress, Question};
use super::*;
use crate::guest::Outgoing;
use protocol::block::{Generation, SlotId};
use protocol::checkpoint::{FIRST_PIECE, Offered};
use protocol::hash::{RoutingKey, RoutingNamespace, Token};
use protocol::id::NodeId;
use protocol::op::{Arriving, ArrivingFrom, GuestEvent, LeaseId, OpId};
use protocol::time::Time;
use tokio::sync::mpsc;

const LEASE: LeaseId = LeaseId(1);
const DEADLINE: Time = Time(100);

fn slot(number: u32) -> SlotRef {
    SlotRef { slot: SlotId(number), generation: Generation(0) }
}

/// A prompt of five blocks and a token on two workers: one block is in DRAM and two are fetched.
struct Bench {
    loans: Loans,
    id: LoanId,
    key: RoutingKey,
    outgoing: mpsc::UnboundedReceiver<Outgoing>,
}

impl Bench {
    fn new(staging: u32) -> Self {
        Self::with_checkpoints(staging, 0)
    }

    /// With checkpoints of so many `pieces` after the first block and after the third.
    fn with_checkpoints(staging: u32, pieces: u32) -> Self {
        Self::open(staging, pieces, None)
    }

    /// For SGLang.
    fn keyed(staging: u32) -> Self {
        Self::open(staging, 0, Some(Keys::new("s", &[Token(5); 81], 16)))
    }

    /// One worker's question about these pages of the prompt, if it goes on with equal tokens.
    fn pages(&mut self, wish: Wish, part: u32, pages: std::ops::Range<usize>) -> Found {
        let all = Keys::new("s", &[Token(5); 160], 16).all;
        let (first, parent) = (pages.start as u32, all[..pages.start].last().copied());
        self.loans.pages(0, &Pages { wish, part, first, parent, keys: all[pages].into() })
    }

    fn open(staging: u32, pieces: u32, keys: Option<Keys>) -> Self {
        let layout =
            Layout { block_tokens: 16, workers: 2, part_bytes: 1, pieces, ..Layout::default() };
        let (sender, outgoing) = mpsc::unbounded_channel();
        let mut loans = Loans::new(&layout, staging, 100, Outbox(sender));
        let namespace =
            RoutingNamespace { weights: [1; 32], tokenizer: [2; 32], lora: None, hash_version: 1 };
        let (key, prompt) = (RoutingKey::derive(&namespace, &[3; 32]), [Token(5); 81]);
        let kv = OwnKv {
            nixl: None,
            key: key.clone(),
            prefix: key.chain(&[], &prompt).into(),
            cached: 0,
            loan: None,
        };
        let from = ArrivingFrom::Peer(NodeId([1; 32]));
        let indexes = [1, 2].into_iter().chain(FIRST_PIECE..FIRST_PIECE + 2 * pieces);
        let arriving = indexes.map(|index| Arriving { index, from, deadline: DEADLINE }).collect();
        let mut grant = Grant { ready: 1, arriving, ..Grant::new(LEASE, vec![slot(40)]) };
        if pieces > 0 {
            let offered = [(1, FIRST_PIECE), (3, FIRST_PIECE + pieces)];
            grant.checkpoints.offered =
                offered.map(|(blocks, first)| Offered { blocks, first }).into();
        }
        let id = loans.open(&prompt, &kv, grant, Box::new(()), keys);
        Self { loans, id, key, outgoing }
    }

    fn arrive(&mut self, index: u32) {
        let (op, from, digest) = (
            OpId(index.into()),
            slot(40 + index % FIRST_PIECE + index / FIRST_PIECE * 10),
            ContentDigest([0; 32]),
        );
        self.loans.perform(&EngineOp::Import {
            op,
            lease: LEASE,
            index,
            to: slot(0),
            from,
            digest,
        });
    }

    fn ask(&mut self, have: u32, round: u32, now: Time) -> Option<Match> {
        let question = Question { loan: self.id, have, tokens: None, round, ahead: Some(have) };
        self.loans.claim(&question, now)
    }

    fn claim(&mut self, have: u32, now: Time) -> Option<Vec<u32>> {
        self.ask(have, 0, now).unwrap().slots
    }

    fn step(&mut self, start: Option<[u32; 2]>, full: u32, tokens: usize) -> messages::Plan {
        let (loan, tokens, checkpoints) = (self.id, vec![Token(5); tokens], Vec::new());
        self.loans.step(&[Progress { loan, start, ahead: 0, full, checkpoints, tokens }])
    }

    /// `None` stands for the end of the lease.
    fn told(&mut self) -> Vec<Option<EngineEvent>> {
        let all = std::iter::from_fn(|| self.outgoing.try_recv().ok());
        all.map(|it| if let Outgoing::Event(event) = it { Some(event) } else { None }).collect()
    }
}

#[test]
fn only_blocks_in_dram_are_promised_and_a_stalled_fetch_is_not_waited_for() {
    let mut bench = Bench::new(0);
    assert_eq!(bench.claim(0, Time::ZERO), None);
    bench.arrive(2);
    assert_eq!(bench.claim(0, Time::ZERO), None);
    assert_eq!(bench.claim(2, Time::ZERO), Some(vec![42]));
    assert_eq!(bench.claim(0, DEADLINE), Some(vec![40]));
    bench.loans.perform(&EngineOp::Missed { lease: LEASE, index: 1 });
    assert_eq!(bench.claim(0, Time::ZERO), Some(vec![40]));
    bench.id = LoanId::from("guess".to_owned());
    assert_eq!(bench.ask(0, 0, Time::ZERO), None);
}

#[test]
fn a_promise_ends_at_the_last_checkpoint_that_is_whole_and_has_its_blocks() {
    for lost in [None, Some(2), Some(FIRST_PIECE + 3)] {
        let mut bench = Bench::with_checkpoints(0, 2);
        [FIRST_PIECE, FIRST_PIECE + 1, 1].into_iter().for_each(|index| bench.arrive(index));
        let waiting = bench.ask(0, 0, Time::ZERO).unwrap();
        assert_eq!((waiting.slots, waiting.ahead), (None, vec![40, 41]));
        for index in [2, FIRST_PIECE + 2, FIRST_PIECE + 3] {
            match Some(index) == lost {
                true => bench.loans.perform(&EngineOp::Missed { lease: LEASE, index }),
                false => bench.arrive(index),
            }
        }
        let promise = bench.ask(0, 0, Time::ZERO).unwrap();
        let (slots, checkpoint) = (promise.slots.unwrap(), promise.checkpoint);
        match lost {
            None => assert_eq!((&slots[..], &checkpoint[..]), (&[40, 41, 42][..], &[52, 53][..])),
            Some(_) => assert_eq!((&slots[..], &checkpoint[..]), (&[40][..], &[50, 51][..])),
        }
        bench.step(Some([0, slots.len() as u32]), 0, 0);
        assert_eq!(bench.loans.lost_checkpoints, u64::from(lost.is_some()));
    }
}

#[test]
fn a_preempted_request_is_lent_blocks_again_once_its_last_load_is_over() {
    let mut bench = Bench::new(0);
    let step = bench.step(Some([0, 1]), 0, 0).step.unwrap();
    assert_eq!((bench.ask(0, 1, DEADLINE).unwrap().slots, bench.told()), (None, vec![]));
    [step; 2].into_iter().for_each(|step| bench.loans.done(step));
    assert_eq!(bench.ask(0, 1, DEADLINE).unwrap().slots, None);
    let guest = |event| Some(EngineEvent::Guest(event));
    assert_eq!(bench.told(), [GuestEvent::Loaded(LEASE), GuestEvent::Preempted(LEASE)].map(guest));
    let grant = Grant { ready: 2, ..Grant::new(LEASE, vec![slot(7), slot(8)]) };
    bench.loans.perform(&EngineOp::Lend(Box::new(grant)));
    assert_eq!(bench.ask(0, 1, DEADLINE).unwrap().slots, Some(vec![7, 8]));
}

#[test]
fn the_lines_of_version_1_are_understood() {
    let mut bench = Bench::new(1);
    let layout =
        json!({"block_tokens": 64, "workers": 2, "part_bytes": 8, "dtype": "", "name": ""});
    let hello = json!({"version": 1, "role": "worker", "group": 0, "rank": 1, "layout": layout});
    assert!(serde_json::from_value::<Hello>(hello).is_ok());
    let loan = bench.id.to_string();
    let line = json!({"op": "match", "loan": loan, "have": 0});
    let Ok(Message::Match(question)) = serde_json::from_value(line) else { panic!() };
    assert_eq!(json!(bench.loans.claim(&question, DEADLINE))["slots"], json!([40]));
    let progress = json!({"loan": loan, "start": [0, 1], "full": 5, "tokens": []});
    let line = json!({"op": "step", "requests": [progress]});
    let Ok(Message::Step { requests }) = serde_json::from_value(line) else { panic!() };
    let saves = &json!(bench.loans.step(&requests))["requests"][0];
    assert_eq!((&saves["saves"], &saves["next"]), (&json!([[1, 0]]), &json!(2)));
}

#[test]
fn a_cancelled_request_keeps_its_promised_blocks_until_the_last_worker_has_loaded_them() {
    let mut bench = Bench::new(0);
    [1, 2].into_iter().for_each(|index| bench.arrive(index));
    assert_eq!(bench.claim(0, Time::ZERO), Some(vec![40, 41, 42]));
    bench.loans.job_ended(bench.id);
    let step = bench.step(Some([0, 3]), 5, 0).step.unwrap();
    let sources = PromptSources { dram: 16, peer: 32, computed: 33, ..PromptSources::default() };
    assert_eq!(bench.loans.sources(bench.id), Some(sources));
    bench.loans.request_ended(bench.id);
    bench.loans.done(step);
    assert_eq!(bench.told(), []);
    bench.loans.done(step);
    let told = bench.told();
    assert_eq!(told[1], Some(EngineEvent::Imported { op: OpId(2), copied: Copied::Used }));
    assert_eq!(told.last(), Some(&None));
}

#[test]
fn a_request_that_the_scheduler_never_saw_leaves_nothing_behind() {
    let mut bench = Bench::new(0);
    bench.arrive(1);
    bench.loans.job_ended(bench.id);
    bench.arrive(2);
    let unused = |op| Some(EngineEvent::Imported { op: OpId(op), copied: Copied::Unused });
    assert_eq!(
        bench.told(),
        [unused(1), Some(EngineEvent::Guest(GuestEvent::Loaded(LEASE))), None, unused(2)]
    );
    assert_eq!(bench.ask(0, 0, Time::ZERO), None);
}

#[test]
fn saves_wait_for_room_in_the_staging_area_and_are_named_by_prompt_and_answer() {
    let mut bench = Bench::new(3);
    bench.arrive(1);
    let first = bench.step(Some([0, 2]), 5, 0);
    assert_eq!(
        (&first.requests[0].saves[..], first.requests[0].next),
        (&[[2, 0], [3, 1], [4, 2]][..], 5)
    );
    assert_eq!(bench.step(None, 6, 15).step, None);
    bench.loans.perform(&EngineOp::Discard(slot(1)));
    let step = bench.step(None, 6, 0).step.unwrap();
    [step; 2].into_iter().for_each(|step| bench.loans.done(step));
    let names = bench.key.chain(&[], &[Token(5); 96]);
    let staged = protocol::op::Staged {
        lease: LEASE,
        index: 5,
        name: names[5],
        parent: Some(names[4]),
        from: slot(1),
    };
    assert_eq!(bench.told(), [Some(EngineEvent::Guest(GuestEvent::Staged(staged)))]);
}

#[test]
fn fuzz_messages() {
    bolero::check!().with_type::<(Vec<u8>, [u32; 4], u8)>().for_each(
        |(bytes, [have, loads, full, step], tokens)| {
            let _ =
                (serde_json::from_slice::<Message>(bytes), serde_json::from_slice::<Hello>(bytes));
            let mut bench = Bench::with_checkpoints(3, step % 3);
            bench.claim(*have, Time::ZERO);
            let plan = bench.step(Some([*have, *loads]), *full, (*tokens).into());
            assert!(plan.requests[0].saves.len() <= 3);
            bench.loans.done((*step).into());
        },
    );
}

#[test]
fn keys_are_those_that_the_backend_checks_however_the_tokens_come() {
    let tokens: Vec<Token> = (0..40).map(Token).collect();
    let backend = include_str!("../../../../../python/dynamo_node/sglang.py");
    let known = backend.split_once("KNOWN_KEY = \"").unwrap().1[..32].to_owned();
    for cut in 0..40 {
        let mut keys = Keys::new("s", &tokens[..cut], 16);
        keys.append(&tokens[cut..]);
        assert_eq!(keys.all[1..], [known.clone().into()]);
    }
}

#[test]
fn sglang_finds_what_has_arrived_and_holds_it_until_its_first_token_and_its_last_load() {
    let mut bench = Bench::keyed(4);
    assert!(
        bench.loans.is_fetching(bench.id, Time(0)) && !bench.loans.is_fetching(bench.id, DEADLINE)
    );
    assert_eq!(
        bench.pages(Wish::Look, 0, 0..5),
        Found { slots: vec![Some(40)], ..Found::default() }
    );
    [1, 2].into_iter().for_each(|index| bench.arrive(index));
    assert!(!bench.loans.is_fetching(bench.id, Time(0)));
    let [first, second] = [0, 1].map(|part| bench.pages(Wish::Load, part, 1..5));
    assert_eq!([&first.slots, &second.slots], [&[Some(41), Some(42)]; 2]);
    bench.loans.done(first.step.unwrap());
    bench.loans.started(bench.id, 48, 32);
    let sources = PromptSources { gpu: 16, peer: 32, computed: 33, ..PromptSources::default() };
    assert_eq!(bench.loans.sources(bench.id), Some(sources));
    assert_eq!(bench.pages(Wish::Load, 0, 0..5), Found::default());
    assert!(bench.outgoing.is_empty());
    bench.loans.done(second.step.unwrap());
    assert_eq!(bench.outgoing.len(), 3, "two imports and the loan");
}

#[test]
fn a_page_of_sglang_is_staged_when_every_worker_has_written_its_part_once() {
    let mut bench = Bench::keyed(2);
    let staged = |bench: &mut Bench| -> Vec<u32> {
        let events = std::iter::from_fn(|| bench.outgoing.try_recv().ok());
        let index = |event| match event {
            Outgoing::Event(EngineEvent::Guest(GuestEvent::Staged(it))) => Some(it.index),
            _ => None,
        };
        events.filter_map(index).collect()
    };
    let first = bench.pages(Wish::Save, 0, 0..5);
    assert_eq!(
        (&first.slots[..], first.later),
        (&[None, Some(0), Some(1)][..], true),
        "no more room"
    );
    assert_eq!(bench.pages(Wish::Save, 0, 1..3).slots, [None, None]);
    bench.loans.done(first.step.unwrap());
    assert!(staged(&mut bench).is_empty());
    let second = bench.pages(Wish::Save, 1, 0..3);
    assert_eq!((&second.slots, second.later), (&first.slots, false));
    bench.loans.done(second.step.unwrap());
    assert_eq!(staged(&mut bench), [1, 2]);
    [0, 1].into_iter().for_each(|at| bench.loans.perform(&EngineOp::Discard(slot(at))));

    let unknown = |later| Found { later, ..Found::default() };
    assert_eq!(bench.pages(Wish::Save, 0, 5..6), unknown(true), "its tokens are on their way");
    bench.loans.answered(bench.id, &[Token(5); 15]);
    assert_eq!(bench.loans.unsaved(bench.id, 96), 3);
    assert_eq!(bench.pages(Wish::Save, 0, 6..7), unknown(false));
    let last = bench.pages(Wish::Save, 0, 5..6);
    bench.loans.done(last.step.unwrap());
    assert_eq!(bench.loans.unsaved(bench.id, 96), 1, "the other worker's part");
    bench.loans.job_ended(bench.id);
    assert_eq!(bench.loans.free_slots(), 2);
}
