use super::*;

fn enter(queue: &Queue, id: u128, priority: i32) -> (Ticket, oneshot::Receiver<Turn>) {
    queue.enter(Arrival { id: RequestId(id), strict: 0, priority, uncached: 10, alone: false })
}

#[test]
fn leaving_lets_the_next_one_in() {
    let queue = Queue::new(admission::Config { window: 1, ..Default::default() }, Clock::start());
    let (first, mut turn) = enter(&queue, 1, 0);
    assert_eq!(turn.try_recv(), Ok(Ok(())));
    let (_second, mut later) = enter(&queue, 2, 0);
    let (urgent, mut sooner) = enter(&queue, 3, 5);
    assert_eq!((queue.stats().waiting, queue.stats().waiting_tokens), (2, 20));
    drop(first);
    assert_eq!(sooner.try_recv(), Ok(Ok(())));
    assert!(later.try_recv().is_err());
    drop(urgent);
    assert_eq!(later.try_recv(), Ok(Ok(())));
}

#[test]
fn a_caller_that_goes_away_gives_its_place_up() {
    let queue = Queue::new(admission::Config { window: 1, ..Default::default() }, Clock::start());
    let running = enter(&queue, 1, 0);
    drop(enter(&queue, 2, 0));
    assert!(queue.lock().waiting.is_empty());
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
    assert!(matches!(turn.try_recv(), Ok(Err(Refusal::Busy { .. }))));
}
