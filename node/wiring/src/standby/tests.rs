use super::*;
use proptest::collection::vec;
use proptest::prelude::*;

const STEP: Span = Span::millis(100);
const A: EngineId = EngineId(0);
const B: EngineId = EngineId(1);

/// Engines that take a fixed time to start, and one step to stop.
#[derive(Default)]
struct Bench {
    scheduler: Scheduler,
    now: Time,
    start: Span,
    /// The engines that hold a GPU, with their next input and its time.
    holding: BTreeMap<EngineId, Option<(Time, bool)>>,
    starts: u32,
}

impl Bench {
    fn new(start: Span, idle: Option<Span>, engines: u16) -> Self {
        let mut bench = Self { start, ..Self::default() };
        for id in 0..engines {
            bench.tell(EngineId(id), In::Add(Settings { idle, group: Some("gpu".into()) }));
        }
        while (0..engines).any(|id| bench.state(EngineId(id)).is_none()) {
            bench.step();
        }
        Self { starts: 0, ..bench }
    }

    fn tell(&mut self, id: EngineId, input: In) {
        let mut out = Vec::new();
        self.scheduler.handle(self.now, id, input, &mut out);
        for (id, effect) in out {
            let starts = effect == Out::Start;
            assert!(!starts || self.holding.is_empty(), "two engines hold one GPU");
            self.holding
                .insert(id, Some((self.now + if starts { self.start } else { STEP }, starts)));
            self.starts += u32::from(starts);
        }
    }

    fn step(&mut self) {
        self.now += STEP;
        match self.holding.first_key_value().map(|(id, it)| (*id, *it)) {
            Some((id, Some((at, true)))) if at <= self.now => {
                self.holding.insert(id, None);
                self.tell(id, In::Started);
            }
            Some((id, Some((at, false)))) if at <= self.now => {
                self.holding.remove(&id);
                self.tell(id, In::Stopped);
            }
            _ => self.tell(EngineId(99), In::Used),
        }
    }

    fn state(&self, id: EngineId) -> Option<StandbyState> {
        self.scheduler.state(id, self.now).map(|it| it.0)
    }

    /// One step in which a request wants this engine. True if it is served.
    fn ask(&mut self, id: EngineId) -> bool {
        let is_running = self.state(id) == Some(StandbyState::Running);
        self.tell(id, if is_running { In::Used } else { In::Wake });
        is_running
    }

    fn pass(&mut self, span: Span, mut each: impl FnMut(&mut Self)) {
        let end = self.now + span;
        while self.now < end {
            each(self);
            self.step();
        }
    }
}

#[test]
fn an_engine_stops_when_idle_and_starts_for_the_next_request() {
    let mut bench = Bench::new(Span::secs(5), Some(Span::secs(30)), 1);
    bench.pass(Span::secs(100), |it| assert!(it.ask(A)));
    bench.pass(Span::secs(29), |it| assert_eq!(it.state(A), Some(StandbyState::Running)));
    bench.pass(Span::secs(100), |_| {});
    assert_eq!((bench.state(A), bench.holding.len()), (Some(StandbyState::Stopped), 0));
    bench.pass(Span::secs(5), |it| assert!(!it.ask(A)));
    assert!(bench.ask(A));
}

/// With `--nocapture` it prints the figures of docs/fleet.md.
#[test]
fn two_models_that_are_always_wanted_take_turns_and_serve_two_thirds_of_the_time() {
    for seconds in [1, 10, 60] {
        let (mut bench, mut served) = (Bench::new(Span::secs(seconds), None, 2), [0; 2]);
        bench.pass(Span::secs(3600), |it| {
            served = [served[0] + u32::from(it.ask(A)), served[1] + u32::from(it.ask(B))];
        });
        println!("starts of {seconds} s: {} an hour, steps served {served:?}", bench.starts);
        assert!(served.iter().all(|steps| *steps > 11_000), "{served:?}");
        assert!(u64::from(bench.starts) <= 3600 / (seconds + (2 * seconds).max(10)) + 1);
    }
}

#[test]
fn a_request_that_has_left_stops_no_engine() {
    let mut bench = Bench::new(Span::secs(1), None, 2);
    bench.pass(Span::secs(2), |it| _ = it.ask(A));
    bench.ask(B);
    bench.pass(Span::secs(60), |it| assert!(it.ask(A)));
}

#[test]
fn a_start_that_hangs_is_given_up_and_frees_the_group_for_a_pause() {
    let mut bench = Bench::new(Span::secs(1), None, 2);
    bench.start = Span::secs(1_000_000);
    bench.pass(Span::secs(121), |it| _ = it.ask(A));
    assert_eq!(bench.state(A), Some(StandbyState::Failed));
    bench.start = Span::secs(1);
    bench.pass(Span::secs(2), |it| _ = (it.ask(A), it.ask(B)));
    assert!(bench.ask(B));
    bench.pass(Span::secs(15), |it| _ = it.ask(A));
    assert!(bench.ask(A));
}

#[test]
fn a_queue_starts_an_engine_once_it_has_lasted_for_a_start_but_stops_none_in_use() {
    let mut bench = Bench::new(Span::secs(5), None, 2);
    bench.pass(Span::secs(60), |it| {
        it.tell(A, In::Next(true));
        assert!(it.ask(B));
    });
    bench.tell(A, In::Next(false));
    bench.pass(Span::secs(20), |_| {});
    bench.pass(Span::secs(4), |it| it.tell(A, In::Next(true)));
    assert_eq!(bench.state(A), Some(StandbyState::Stopped));
    bench.pass(Span::secs(7), |it| it.tell(A, In::Next(true)));
    assert_eq!(bench.state(A), Some(StandbyState::Running));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn each_waiting_request_is_served_within_one_turn_of_every_other_engine(
        wishes in vec((0..3u16, 0..60u64), 1..30),
        idle in proptest::option::of(1..20u64),
    ) {
        let mut bench = Bench::new(Span::secs(2), idle.map(Span::secs), 3);
        let mut waiting = BTreeMap::new();
        for (engine, steps) in wishes.into_iter().chain([(0, 400)]) {
            waiting.entry(EngineId(engine)).or_insert(bench.now);
            bench.pass(STEP * steps, |it| waiting.retain(|id, since| {
                assert!(it.now.since(*since) < Span::secs(38));
                !it.ask(*id)
            }));
        }
        prop_assert!(waiting.is_empty());
    }
}
