use super::*;
use protocol::prompt::Refusal;

fn enter(queue: &Queue, id: u128, priority: i32) -> (Ticket, mpsc::UnboundedReceiver<run::In>) {
    queue.enter(Arrival { priority, ..Arrival::new(RequestId(id), 10) })
}

#[test]
fn leaving_lets_the_next_one_in() {
    let queue = Queue::new(admission::Config { window: 1, ..Default::default() }, Clock::start());
    let (first, mut turn) = enter(&queue, 1, 0);
    assert!(matches!(turn.try_recv(), Ok(run::In::Admitted(Ok(())))));
    let (_second, mut later) = enter(&queue, 2, 0);
    let (urgent, mut sooner) = enter(&queue, 3, 5);
    assert_eq!((queue.stats().waiting, queue.stats().waiting_tokens), (2, 20));
    drop(first);
    assert!(matches!(sooner.try_recv(), Ok(run::In::Admitted(Ok(())))));
    assert!(later.try_recv().is_err());
    drop(urgent);
    assert!(matches!(later.try_recv(), Ok(run::In::Admitted(Ok(())))));
}

#[test]
fn a_caller_that_goes_away_gives_its_place_up() {
    let queue = Queue::new(admission::Config { window: 1, ..Default::default() }, Clock::start());
    let running = enter(&queue, 1, 0);
    drop(enter(&queue, 2, 0));
    assert!(queue.lock().attempts.len() == 1);
    // One that goes away in the very moment of its admission, too.
    let (late, _) = enter(&queue, 3, 0);
    drop((running, late));
    assert_eq!((queue.stats().running, queue.stats().waiting), (0, 0));
}

#[test]
fn beyond_its_limit_the_queue_refuses_at_once() {
    let queue = Queue::new(admission::Config { window: 1, ..Default::default() }, Clock::start());
    let most = admission::Config::default().max_waiting as u128;
    let _all: Vec<_> = (0..=most).map(|id| enter(&queue, id, 0)).collect();
    let (_ticket, mut turn) = enter(&queue, most + 1, 0);
    assert!(matches!(turn.try_recv(), Ok(run::In::Admitted(Err(Refusal::Busy { .. })))));
}
