//! Overload, patience and conversations.

use super::*;

fn turn(id: u128, turn: Turn) -> Arrival {
    Arrival { turn, prefill: Span::secs(1), ..arrival(id, 0, 0, 100) }
}

/// A full queue that has measured that a request runs for a second.
fn measured() -> Queue {
    let mut queue = full(Config::default());
    run(&mut queue, at(1000), In::Done(RequestId(0)));
    run(&mut queue, at(1000), arrive(0, 0, 0, 1));
    queue
}

#[test]
fn a_request_that_its_client_would_leave_is_refused_with_the_time_that_it_would_wait() {
    let mut queue = measured();
    for id in 1..=5 {
        assert_eq!(run(&mut queue, at(1000), arrive(id, 0, 0, 1)), []);
    }
    let within = |id, seconds| {
        let patience = Patience { first_token: Some(Span::secs(seconds)), answer: None };
        In::Arrive(Arrival { patience, ..arrival(id, 0, 0, 1) })
    };
    let busy = Refusal::Busy { retry_after: Span::secs(6) };
    assert_eq!(run(&mut queue, at(1000), within(6, 5)), [Out::Refuse(RequestId(6), busy)]);
    assert_eq!(run(&mut queue, at(1000), within(7, 10)), []);
}

#[test]
fn a_batch_that_arrives_at_once_is_served_whole() {
    let mut queue = measured();
    for id in 1..=200 {
        assert_eq!(run(&mut queue, at(1000 + id as u64), arrive(id, 0, 0, 1)), []);
    }
    assert_eq!(drain(&mut queue, at(2000), 0).len(), 200);
}

#[test]
fn an_overload_refuses_new_conversations_but_not_turns_or_those_that_can_wait() {
    let mut queue = measured();
    let refused =
        (1..=60).flat_map(|id| run(&mut queue, at(1000 + 100 * id as u64), arrive(id, 0, 0, 1)));
    assert!(refused.count() >= 55 && queue.is_overloaded(at(7000)));
    assert_eq!(run(&mut queue, at(7000), In::Arrive(turn(61, Turn::Cached))), []);
    assert_eq!(run(&mut queue, at(7000), arrive(62, 0, -1, 1)), []);
    assert!(!queue.is_overloaded(at(10_000)));
}

#[test]
fn a_queue_that_stays_long_after_an_overload_begins_no_new_one() {
    let mut queue = measured();
    for id in 1..=60 {
        run(&mut queue, at(1000 + 100 * id as u64), arrive(id, 0, -1, 1));
    }
    assert!(queue.is_overloaded(at(5000)));
    let later = In::Arrive(Arrival { priority: -1, ..turn(61, Turn::Cached) });
    run(&mut queue, at(20_000), later);
    assert!(!queue.is_overloaded(at(20_000)));
}

#[test]
fn cached_turns_go_before_new_conversations_of_their_priority() {
    let mut queue = full(Config::default());
    run(&mut queue, at(0), arrive(1, 0, 0, 1));
    run(&mut queue, at(500), arrive(2, 0, 3, 1));
    run(&mut queue, at(1000), In::Arrive(turn(3, Turn::Cached)));
    assert_eq!(drain(&mut queue, at(2000), 0), [2, 3, 1]);
}

#[test]
fn uncached_prompts_are_held_while_conversations_evict_each_other_but_not_for_ever() {
    let mut queue = Queue::new(Config::default());
    let mut admitted = |ms, input| run(&mut queue, at(ms), input);
    let slow = |id| In::Arrive(Arrival { prefill: Span::secs(1000), ..turn(id, Turn::Evicted) });
    for (id, input) in
        [(1, In::Arrive(turn(1, Turn::Cached))), (2, slow(2)), (3, slow(3)), (4, slow(4))]
    {
        assert_eq!(admitted(0, input), [Out::Admit(RequestId(id))]);
    }
    assert_eq!(admitted(0, arrive(5, 0, 0, 1)), []);
    assert_eq!(admitted(0, In::Arrive(turn(6, Turn::Cached))), [Out::Admit(RequestId(6))]);
    assert_eq!(admitted(0, arrive(7, 0, 1, 1)), [Out::Admit(RequestId(7))]);
    let (bound, again) = (pacing::HOLD_MAX.as_ms() as u64, In::Again(RequestId(5)));
    assert_eq!(admitted(bound - 1, again), []);
    assert_eq!(admitted(bound, again), [Out::Admit(RequestId(5))]);
}
