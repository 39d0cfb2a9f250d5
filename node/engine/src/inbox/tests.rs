use super::*;
use protocol::controls::Controls;
use protocol::hash::Token;
use protocol::id::{NodeId, RequestId};
use protocol::op::{Grant, LeaseId};
use protocol::prompt::{Limits, Sampling};
use std::sync::Arc;

fn job() -> Box<Job<Grant>> {
    Box::new(Job {
        request: RequestId(1),
        kv: Grant::new(LeaseId(1), vec![]),
        prompt: vec![Token(1)].into(),
        resumed: 0,
        sampling: Sampling::GREEDY,
        controls: Controls::default(),
        limits: Limits { max_tokens: 1, stop_tokens: vec![] },
        constraint: None,
        priority: 0,
        arrived: Instant::now(),
        serving_node: NodeId([0; 32]),
        trace: None,
        sink: tokio::sync::mpsc::channel(1).0,
        guard: Box::new(()),
    })
}

#[test]
fn jobs_are_bounded_and_operations_are_not() {
    let inbox = Inbox::default();
    (0..JOBS_MAX).for_each(|_| inbox.offer(job()).unwrap());
    assert!(matches!(inbox.offer(job()), Err(Refusal::Busy { .. })));
    inbox.perform(EngineOp::Missed { lease: LeaseId(1), index: 0 });
    assert_eq!(inbox.count(), JOBS_MAX + 1);
    assert!(inbox.take().is_some());
    assert_eq!(inbox.offer(job()), Ok(()));
}

#[test]
fn a_closed_inbox_keeps_what_it_has_and_takes_no_more() {
    let inbox = Inbox::default();
    inbox.offer(job()).unwrap();
    inbox.close();
    assert_eq!(inbox.offer(job()), Err(Refusal::Gone));
    inbox.perform(EngineOp::Missed { lease: LeaseId(1), index: 0 });
    assert!(!inbox.is_open() && inbox.take().is_some() && inbox.take().is_none());
    // Closed is reason enough to wake.
    inbox.wait(None);
}

#[test]
fn waiting_ends_with_a_command_from_another_thread() {
    let inbox = Arc::new(Inbox::default());
    let other = Arc::clone(&inbox);
    let waiter = std::thread::spawn(move || {
        other.wait(None);
        other.take().is_some()
    });
    inbox.perform(EngineOp::Missed { lease: LeaseId(1), index: 0 });
    assert!(waiter.join().unwrap());
    // Nothing is here: the time is what ends the wait.
    inbox.wait(Some(Instant::now()));
}
