use super::*;
use protocol::time::Span;
use ractor::{Actor, ActorProcessingErr};
use std::sync::{Arc, Mutex};
use tokio::sync::Semaphore;

/// Asks to be woken at given times; notes when that happens.
#[derive(Default)]
struct Sleeper {
    wishes: Vec<Time>,
}

enum Order {
    /// Wake me then.
    Wake(Time),
    /// Forget all wishes.
    Forget,
}

#[derive(Debug, PartialEq)]
enum Note {
    Heard(Time),
    Woke(Time),
}

impl Machine for Sleeper {
    type In = Order;
    type Out = Note;

    fn handle(&mut self, now: Time, input: Order, outbox: &mut Vec<Note>) {
        match input {
            Order::Wake(at) => self.wishes.push(at),
            Order::Forget => self.wishes.clear(),
        }
        outbox.push(Note::Heard(now));
    }

    fn tick(&mut self, now: Time, outbox: &mut Vec<Note>) {
        self.wishes.retain(|at| *at > now);
        outbox.push(Note::Woke(now));
    }

    fn deadline(&self) -> Option<Time> {
        self.wishes.iter().min().copied()
    }
}

#[derive(Clone, Default)]
struct Notes(Arc<Mutex<Vec<Note>>>);

type Mail = Message<Order, ()>;

impl Actor for Notes {
    type Msg = Mail;
    type State = Driver<Sleeper>;
    type Arguments = Clock;

    async fn pre_start(
        &self,
        _: ActorRef<Mail>,
        clock: Clock,
    ) -> Result<Self::State, ActorProcessingErr> {
        Ok(Driver::new(Sleeper::default(), clock))
    }

    async fn handle(
        &self,
        me: ActorRef<Mail>,
        mail: Mail,
        driver: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        driver.handle(mail);
        self.0.lock().unwrap().extend(driver.finish(&me));
        Ok(())
    }
}

impl Notes {
    fn woke(&self) -> Vec<Time> {
        let woke = |note: &Note| match note {
            Note::Woke(at) => Some(*at),
            Note::Heard(_) => None,
        };
        self.0.lock().unwrap().iter().filter_map(woke).collect()
    }

    fn heard(&self) -> usize {
        self.0.lock().unwrap().iter().filter(|note| matches!(note, Note::Heard(_))).count()
    }
}

async fn start(clock: Clock) -> (ActorRef<Mail>, Notes) {
    let notes = Notes::default();
    let (actor, _) = Actor::spawn(None, notes.clone(), clock).await.unwrap();
    (actor, notes)
}

fn order(actor: &ActorRef<Mail>, order: Order) {
    actor.cast(Mail::Input(order, None)).unwrap();
}

async fn pass(time: Span) {
    tokio::time::sleep(std::time::Duration::from_nanos(time.0)).await;
}

/// Timers of tokio count in milliseconds.
fn close(woke: &[Time], wanted: &[u64]) -> bool {
    woke.len() == wanted.len()
        && woke.iter().zip(wanted).all(|(woke, wanted)| {
            let wanted = Time(wanted * 1_000_000);
            *woke >= wanted && woke.since(wanted) <= Span::millis(2)
        })
}

#[tokio::test(start_paused = true)]
async fn deadlines_fire_at_their_time_in_any_order_of_asking() {
    let clock = Clock::start();
    let (actor, notes) = start(clock).await;
    for at in [300, 100, 3_600_000, 200] {
        order(&actor, Order::Wake(Time(at * 1_000_000)));
    }
    pass(Span::millis(50)).await;
    assert_eq!(notes.woke(), []);
    pass(Span::secs(3601)).await;
    assert!(close(&notes.woke(), &[100, 200, 300, 3_600_000]), "{:?}", notes.woke());
}

#[tokio::test(start_paused = true)]
async fn a_deadline_that_has_passed_fires_at_once_and_a_dropped_one_never() {
    let clock = Clock::start();
    let (actor, notes) = start(clock).await;
    pass(Span::millis(500)).await;
    order(&actor, Order::Wake(Time(1)));
    pass(Span::millis(3)).await;
    assert!(close(&notes.woke(), &[500]), "{:?}", notes.woke());
    order(&actor, Order::Wake(Time(900 * 1_000_000)));
    order(&actor, Order::Forget);
    pass(Span::secs(10)).await;
    assert_eq!(notes.woke().len(), 1);
    order(&actor, Order::Wake(Time(20_000 * 1_000_000)));
    pass(Span::secs(20)).await;
    assert!(close(&notes.woke(), &[500, 20_000]), "{:?}", notes.woke());
}

#[tokio::test(start_paused = true)]
async fn earlier_deadlines_leave_no_timers_behind() {
    let (actor, _) = start(Clock::start()).await;
    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    order(&actor, Order::Wake(Time(u64::MAX)));
    pass(Span::millis(5)).await;
    let before = tasks();
    for n in 1..100 {
        order(&actor, Order::Wake(Time(n * 10_000_000)));
        pass(Span::millis(10)).await;
    }
    assert_eq!(tasks(), before);
}

#[tokio::test(start_paused = true)]
async fn permits_come_back_when_the_machine_has_handled_the_message() {
    let (actor, notes) = start(Clock::start()).await;
    let places = Arc::new(Semaphore::new(4));
    // The actor does not run before this task waits: so far nobody gives a place back.
    for _ in 0..4 {
        let permit = places.clone().try_acquire_owned().unwrap();
        actor.cast(Mail::Input(Order::Forget, Some(permit))).unwrap();
    }
    assert!(places.clone().try_acquire_owned().is_err(), "the mailbox is full");
    for sent in 4..100 {
        let permit = places.clone().acquire_owned().await.unwrap();
        assert!(notes.heard() + 4 > sent, "{} of {sent} handled", notes.heard());
        actor.cast(Mail::Input(Order::Forget, Some(permit))).unwrap();
    }
    let _all = places.acquire_many(4).await.unwrap();
    assert_eq!(notes.heard(), 100);
}
