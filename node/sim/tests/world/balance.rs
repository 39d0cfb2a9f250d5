//! How `kv` spreads conversations over engines that cannot fetch, when something is wrong.

use protocol::id::NodeId;
use protocol::time::Span;
use sim::{Options, STARTS_AFTER_S, Sample, Scenario, run};
use std::collections::BTreeMap;

const BATCH: usize = 6;
const SECONDS: u64 = 45;

/// All conversations begin in one instant, with one system prompt that nobody has.
fn scenario() -> Scenario {
    let mut scenario = Scenario::parse(include_str!("../../scenarios/agents.toml")).unwrap();
    let (c, w) = (&mut scenario.cluster, &mut scenario.workload);
    (c.block_tokens, c.engine_slots, c.dram_slots, c.max_batch) = (64, 4096, 0, BATCH as u32);
    (w.sessions, w.system_tokens, w.output_tokens, w.start_together) = (32, 4096, 120, true);
    Scenario { seconds: SECONDS as u32, ..scenario }
}

fn turns(scenario: &Scenario) -> Vec<Sample> {
    let report = run(scenario, 1, &Options { samples: true, ..Options::default() }).unwrap();
    assert!(
        report.is_fine() && report.samples.iter().all(|it| it.served),
        "{:?}",
        report.violations
    );
    report.samples
}

/// How many of these turns each engine has.
fn counts(turns: &[Sample], counted: impl Fn(&Sample) -> bool) -> Vec<usize> {
    let mut counts = BTreeMap::<Option<NodeId>, usize>::new();
    turns.iter().for_each(|it| *counts.entry(it.node).or_default() += usize::from(counted(it)));
    assert_eq!(counts.len(), 4);
    counts.into_values().collect()
}

/// From ten seconds after `since` on, each engine's share stays near its mean, and none is idle for a
/// second while another has a queue. Returns the shares.
fn settles(turns: &[Sample], since: u64) -> Vec<f64> {
    let shares = |from, to| {
        let counts = counts(turns, |it| (Span::secs(from)..Span::secs(to)).contains(&it.at));
        counts.iter().map(|it| *it as f64 / counts.iter().sum::<usize>() as f64).collect::<Vec<_>>()
    };
    let mean = shares(since + 10, SECONDS);
    for from in (since + 10..=SECONDS - 5).step_by(5) {
        let now = shares(from, from + 5);
        assert!(
            now.iter().zip(&mean).all(|(a, b)| (a - b).abs() < 0.1),
            "{from}: {now:?} {mean:?}"
        );
    }
    let wasted = |tenths: u64| {
        let now = Span::millis(tenths * 100);
        let open = counts(turns, |it| (it.at..it.at + it.took()).contains(&now));
        open.contains(&0) && open.iter().any(|it| *it > BATCH)
    };
    let wasted: Vec<bool> = (since * 10..SECONDS * 10).map(wasted).collect();
    assert!(!wasted.windows(10).any(|second| second.iter().all(|it| *it)));
    mean
}

fn is_even(shares: &[f64]) -> bool {
    shares.iter().all(|share| (0.2..0.3).contains(share))
}

#[test]
fn conversations_that_begin_together_spread_evenly_whatever_their_hints_say() {
    let with_hints = |osl_scale| {
        let mut scenario = scenario();
        scenario.workload.osl_scale = osl_scale;
        let turns = turns(&scenario);
        let shares = settles(&turns, STARTS_AFTER_S.into());
        assert!(is_even(&shares), "{osl_scale}: {shares:?}");
        turns.len()
    };
    let [right, wrong @ ..] = [1.0, 0.01, 100.0].map(with_hints);
    assert!(wrong.iter().all(|turns| turns * 100 > right * 95), "{right} {wrong:?}");
}

#[test]
fn a_burst_through_all_entry_nodes_overfills_no_batch_by_more_than_one() {
    let mut scenario = Scenario { seconds: 40, ..scenario() };
    (scenario.workload.sessions, scenario.workload.output_tokens, scenario.cluster.max_batch) =
        (16, 1200, 4);
    let turns = turns(&scenario);
    let began = turns.iter().map(|it| it.at).min().unwrap();
    let counts = counts(&turns, |it| it.at < began + Span::millis(100));
    assert!(counts.iter().all(|count| (3..=5).contains(count)), "{counts:?}");
}

#[test]
fn an_engine_that_slows_down_gets_less_and_is_not_left_idle() {
    let mut scenario = scenario();
    scenario.faults.slow_from_s = 15;
    let turns = turns(&scenario);
    settles(&turns, 15);
    // In tokens, because it gets the short answers.
    let mut tokens = BTreeMap::<_, f64>::new();
    for turn in turns.iter().filter(|it| it.at >= Span::secs(25)) {
        *tokens.entry(turn.node).or_default() += f64::from(turn.output_tokens);
    }
    let mut shares: Vec<f64> =
        tokens.values().map(|it| it / tokens.values().sum::<f64>()).collect();
    shares.sort_by(f64::total_cmp);
    assert!(
        shares.len() == 4 && (0.05..0.19).contains(&shares[0]) && shares[1] > 0.23,
        "{shares:?}"
    );
}

#[test]
fn members_that_announce_nothing_get_their_share() {
    let mut scenario = scenario();
    // No older node is chosen for a prompt with penalties, so all are older.
    scenario.faults.older_nodes = 4;
    let shares = settles(&turns(&scenario), STARTS_AFTER_S.into());
    assert!(is_even(&shares), "{shares:?}");
}
