mod load;

use super::*;
use proptest::prelude::*;

fn at(ms: u64) -> Time {
    Time::ZERO + Span::millis(ms)
}

fn arrival(id: u128, strict: u32, priority: i32, uncached: u32) -> Arrival {
    Arrival { strict, priority, ..Arrival::new(RequestId(id), uncached) }
}

fn arrive(id: u128, strict: u32, priority: i32, uncached: u32) -> In {
    In::Arrive(arrival(id, strict, priority, uncached))
}

fn run(queue: &mut Queue, now: Time, input: In) -> Vec<Out> {
    let mut outbox = Vec::new();
    queue.handle(now, input, &mut outbox);
    assert!(queue.is_consistent());
    outbox
}

/// A queue whose only place is taken by request 0.
fn full(config: Config) -> Queue {
    let mut queue = Queue::new(Config { window: 1, ..config });
    assert_eq!(run(&mut queue, at(0), arrive(0, 0, 0, 1)), [Out::Admit(RequestId(0))]);
    queue
}

/// Ends what runs until nothing waits; the order of admission.
fn drain(queue: &mut Queue, now: Time, mut running: u128) -> Vec<u128> {
    let mut order = Vec::new();
    while let [Out::Admit(id)] = run(queue, now, In::Done(RequestId(running)))[..] {
        order.push(id.0);
        running = id.0;
    }
    order
}

#[test]
fn order_is_tier_then_priority_then_work_then_arrival() {
    let mut queue = full(Config::default());
    for (id, strict, priority, uncached) in [
        (1, 0, 0, 500),
        (2, 0, 0, 100),
        (3, 0, -2, 1),
        (4, 0, 3, 900),
        (5, 1, -9, 900),
        (6, 0, 0, 100),
    ] {
        run(&mut queue, at(10), arrive(id, strict, priority, uncached));
    }
    assert_eq!(drain(&mut queue, at(20), 0), [5, 4, 2, 6, 1, 3]);
}

#[test]
fn with_a_limit_of_tokens_the_next_waits_for_room_and_one_too_large_runs_alone() {
    let mut queue = Queue::new(Config::default());
    run(&mut queue, at(0), In::Tokens(2000));
    let mut admitted = |now, input| run(&mut queue, at(now), input);
    let admit = |id| Out::Admit(RequestId(id));
    assert_eq!(admitted(0, arrive(1, 0, 0, 1200)), [admit(1)]);
    assert_eq!(admitted(0, arrive(2, 0, 0, 800)), [admit(2)]);
    assert_eq!(admitted(1000, arrive(3, 0, 0, 3000)), []);
    assert_eq!(admitted(2000, arrive(4, 0, 0, 10)), []);
    assert_eq!(admitted(3000, In::Done(RequestId(1))), []);
    assert_eq!(admitted(3000, In::Done(RequestId(2))), [admit(3)]);
    assert_eq!(admitted(3000, In::Done(RequestId(3))), [admit(4)]);
}

#[test]
fn waiting_raises_as_priority_does() {
    let mut queue = full(Config::default());
    run(&mut queue, at(0), arrive(1, 0, 0, 1));
    run(&mut queue, at(1_500), arrive(2, 0, 1, 1));
    run(&mut queue, at(1_600), arrive(3, 0, 3, 1));
    assert_eq!(drain(&mut queue, at(2_000), 0), [3, 1, 2]);
}

#[test]
fn lower_classes_are_shed_first() {
    let mut queue = full(Config { max_waiting: 3, ..Config::default() });
    run(&mut queue, at(1), arrive(1, 0, -1, 1));
    run(&mut queue, at(2), arrive(2, 0, 0, 1));
    run(&mut queue, at(3), arrive(3, 0, -1, 1));
    let refused = |out: Vec<Out>| match out[..] {
        [Out::Refuse(id, Refusal::Busy { retry_after })] => {
            assert!(retry_after >= Span::millis(100) && retry_after <= Span::secs(60));
            id.0
        }
        _ => panic!("{out:?}"),
    };
    assert_eq!(refused(run(&mut queue, at(4), arrive(4, 0, 0, 1))), 3, "of equals the latest");
    assert_eq!(refused(run(&mut queue, at(5), arrive(5, 0, 0, 1))), 1);
    assert_eq!(refused(run(&mut queue, at(6), arrive(6, 0, 0, 1))), 6, "equals do not displace");
    assert_eq!(refused(run(&mut queue, at(7), arrive(7, 0, -5, 1))), 7);
    assert_eq!(refused(run(&mut queue, at(8), arrive(8, 1, -5, 1))), 5);
    assert_eq!(drain(&mut queue, at(9), 0), [8, 2, 4]);
}

#[test]
fn tokens_bound_the_queue_and_one_large_request_may_wait_alone() {
    let mut queue = full(Config { max_waiting_tokens: 1_000, ..Config::default() });
    assert!(run(&mut queue, at(1), arrive(1, 0, 0, 5_000)).is_empty());
    assert!(matches!(
        run(&mut queue, at(2), arrive(2, 0, 0, 10))[..],
        [Out::Refuse(RequestId(2), _)]
    ));
    assert_eq!(drain(&mut queue, at(3), 0), [1]);
}

#[test]
fn cancel_frees_what_it_held() {
    let mut queue = full(Config::default());
    run(&mut queue, at(1), arrive(1, 0, 0, 7));
    run(&mut queue, at(1), arrive(2, 0, 0, 9));
    assert!(run(&mut queue, at(2), In::Cancel(RequestId(1))).is_empty());
    assert_eq!(queue.stats().waiting_tokens, 9);
    assert_eq!(run(&mut queue, at(3), In::Cancel(RequestId(0))), [Out::Admit(RequestId(2))]);
    assert!(run(&mut queue, at(4), In::Done(RequestId(0))).is_empty(), "ended twice: ignored");
    assert_eq!(queue.stats().running, 1);
}

#[test]
fn a_larger_window_admits_at_once() {
    let mut queue = full(Config::default());
    run(&mut queue, at(1), arrive(1, 0, 0, 7));
    assert_eq!(run(&mut queue, at(2), In::Window(2)), [Out::Admit(RequestId(1))]);
    assert!(run(&mut queue, at(3), arrive(1, 0, 0, 7)).is_empty(), "known: ignored");
}

#[derive(Clone, Debug)]
enum Op {
    Arrive { strict: u32, priority: i32, uncached: u32 },
    Done(usize),
    Cancel(usize),
}

fn op() -> impl Strategy<Value = (u64, Op)> {
    let arrive = (0u32..2, -100i32..100, 0u32..2_000)
        .prop_map(|(strict, priority, uncached)| Op::Arrive { strict, priority, uncached });
    let step = prop_oneof![
        4 => arrive,
        3 => any::<prop::sample::Index>().prop_map(|at| Op::Done(at.index(64))),
        1 => any::<prop::sample::Index>().prop_map(|at| Op::Cancel(at.index(64))),
    ];
    (0u64..3_000, step)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Conservation: every arrival is answered exactly once or was cancelled; the window and the
    /// bounds hold. Starvation: within a tier nobody is overtaken by one who came more than the
    /// bound later.
    #[test]
    fn every_arrival_is_answered_once_within_the_bound(ops in prop::collection::vec(op(), 1..120)) {
        let config = Config {
            window: 2,
            max_waiting: 8,
            max_waiting_tokens: 6_000,
            starvation: Span::secs(20),
            ..Config::default()
        };
        let mut queue = Queue::new(config);
        let mut now = 0;
        let mut open: BTreeMap<u128, (u64, u32)> = BTreeMap::new();
        let mut running: Vec<u128> = Vec::new();
        let mut answered = BTreeSet::new();
        for (id, (wait, op)) in (1u128..).zip(ops) {
            now += wait;
            let input = match op {
                Op::Arrive { strict, priority, uncached } => {
                    open.insert(id, (now, strict));
                    arrive(id, strict, priority, uncached)
                }
                Op::Done(at) if !running.is_empty() => {
                    In::Done(RequestId(running.swap_remove(at % running.len())))
                }
                Op::Cancel(at) if !open.is_empty() => {
                    let id = *open.keys().nth(at % open.len()).unwrap();
                    open.remove(&id);
                    In::Cancel(RequestId(id))
                }
                Op::Done(_) | Op::Cancel(_) => continue,
            };
            for out in run(&mut queue, at(now), input) {
                let id = match out {
                    Out::Admit(id) => {
                        running.push(id.0);
                        let (came, strict) = open[&id.0];
                        let bound = came.saturating_sub(20_250);
                        let starved = open.iter().find(|(_, (t, s))| *s >= strict && *t < bound);
                        prop_assert!(starved.is_none(), "{id:?} overtakes {starved:?}");
                        id.0
                    }
                    Out::Refuse(id, Refusal::Busy { .. }) => id.0,
                    other => panic!("{other:?}"),
                };
                prop_assert!(open.remove(&id).is_some(), "{} was not waiting", id);
                prop_assert!(answered.insert(id), "{} was answered twice", id);
            }
            prop_assert!(running.len() <= 2);
            let waiting: BTreeSet<u128> = queue.waiting().map(|id| id.0).collect();
            prop_assert_eq!(waiting, open.keys().copied().collect());
            prop_assert_eq!(queue.stats().running, running.len() as u64);
        }
    }
}

#[test]
fn a_request_that_must_run_alone_waits_for_an_empty_engine_and_keeps_it_so() {
    let mut queue = Queue::new(Config { window: 4, ..Config::default() });
    assert_eq!(run(&mut queue, at(0), arrive(0, 0, 0, 1)), [Out::Admit(RequestId(0))]);
    let alone = In::Arrive(Arrival { alone: true, ..arrival(1, 0, 0, 1) });
    for (ms, input) in [(1, alone), (2, arrive(2, 0, 0, 1)), (3, arrive(3, 0, 0, 1))] {
        assert_eq!(run(&mut queue, at(ms), input), []);
    }
    assert_eq!(run(&mut queue, at(4), In::Done(RequestId(0))), [Out::Admit(RequestId(1))]);
    let rest = [2, 3].map(|id| Out::Admit(RequestId(id)));
    assert_eq!(run(&mut queue, at(5), In::Done(RequestId(1))), rest);
}

#[test]
fn prefills_are_admitted_a_step_at_a_time_and_long_ones_do_not_hold_short_ones_back() {
    let mut queue = Queue::new(Config { window: 256, prefill_tokens: 3200, ..Config::default() });
    let mut give = |input| {
        let mut out = Vec::new();
        queue.handle(Time::ZERO, input, &mut out);
        out
    };
    let arrive = |id, uncached, priority| {
        In::Arrive(Arrival { alone: false, ..arrival(id, 0, priority, uncached) })
    };
    let admitted = |id| vec![Out::Admit(RequestId(id))];
    assert_eq!((0..6).flat_map(|id| give(arrive(id, 100_000, 0))).count(), 4);
    assert_eq!((10..50).flat_map(|id| give(arrive(id, 20, 0))).count(), 32);
    assert_eq!(give(arrive(99, 20, 5)), []);
    assert_eq!(give(In::Started(RequestId(10))), admitted(99));
    assert_eq!(give(In::Done(RequestId(10))), [], "its prefill had ended before");
    assert_eq!(give(In::Cancel(RequestId(0))), admitted(4));
}

#[test]
fn a_request_without_slots_preempts_the_lowest_class_and_holds_it_back() {
    let (mut queue, id) = (Queue::new(Config::default()), RequestId);
    for (n, priority) in [(1, -1), (2, 0), (3, -1), (4, 5)] {
        run(&mut queue, at(n), arrive(n.into(), 0, priority, 1));
        run(&mut queue, at(n), In::Started(id(n.into())));
    }
    run(&mut queue, at(10), arrive(5, 0, 5, 1));
    assert_eq!(run(&mut queue, at(10), In::Short(id(5))), [], "they have only just begun");
    assert_eq!(run(&mut queue, at(200), In::Short(id(5))), [Out::Preempt(id(3))]);
    assert_eq!(run(&mut queue, at(201), In::Short(id(5))), [], "one at a time");
    run(&mut queue, at(202), In::Done(id(3)));
    let again = Arrival { resumes: true, ..arrival(6, 0, -1, 1) };
    assert_eq!(run(&mut queue, at(203), In::Arrive(again)), []);
    for victim in [1, 2] {
        assert_eq!(run(&mut queue, at(210), In::Again(id(5))), [Out::Admit(id(5))]);
        assert_eq!(run(&mut queue, at(210), In::Short(id(5))), [Out::Preempt(id(victim))]);
        run(&mut queue, at(210), In::Done(id(victim)));
    }
    assert_eq!(run(&mut queue, at(220), In::Short(id(5))), [], "its own class stays");
    assert_eq!(run(&mut queue, at(230), In::Leased(id(5))), [Out::Admit(id(6))]);
}

#[test]
fn small_prompts_do_not_keep_a_large_one_from_its_slots() {
    let (mut queue, id) = (Queue::new(Config::default()), RequestId);
    run(&mut queue, at(0), arrive(1, 0, 0, 7_000));
    run(&mut queue, at(0), In::Short(id(1)));
    let passes = |queue: &mut Queue, ms: u64, priority| {
        run(queue, at(ms), arrive(ms.into(), 0, priority, 10)).contains(&Out::Admit(id(ms.into())))
    };
    let passed = [(500, 0), (1_000, 0), (2_000, 5), (60_000, 5)]
        .map(|(ms, priority)| passes(&mut queue, ms, priority));
    assert_eq!(passed, [true, false, true, false]);
    assert_eq!(run(&mut queue, at(60_001), In::Leased(id(1))).len(), 2);
}

#[test]
fn a_tenant_gets_its_share_against_higher_classes_and_no_more() {
    let mut queue = Queue::new(Config { window: 4, max_waiting: 8, ..Config::default() });
    let share = Some(Share { tenant: 0, percent: 50 });
    let mut refused = Vec::new();
    for n in 0..30 {
        let small = Arrival { share, ..arrival(n, 0, -5, 1) };
        let out = run(
            &mut queue,
            at(0),
            In::Arrive(if (4..7).contains(&n) { small } else { arrival(n, 1, 5, 1) }),
        );
        refused.extend(
            out.into_iter()
                .filter_map(|out| if let Out::Refuse(id, _) = out { Some(id.0) } else { None }),
        );
    }
    assert_eq!(refused, (12..30).collect::<Vec<_>>());
    let admitted = [0, 1, 2, 4].map(|n| run(&mut queue, at(1), In::Done(RequestId(n))));
    assert_eq!(admitted, [4, 5, 7, 6].map(|n| vec![Out::Admit(RequestId(n))]));
}
