//! What placement achieves, in virtual time.

use sim::{Options, Report, Sample, Scenario, Trace, run};

fn scenario(text: &str, seconds: u32) -> Scenario {
    Scenario { seconds, ..Scenario::parse(text).unwrap() }
}

fn agents() -> Scenario {
    scenario(include_str!("../../scenarios/agents.toml"), 12)
}

fn sampled(scenario: &Scenario, trace: Option<&Trace>) -> Report {
    let report = run(scenario, 1, &Options { trace, samples: true, ..Options::default() }).unwrap();
    assert!(report.is_fine(), "{:?}", report.violations);
    report
}

fn percentile(mut values: Vec<f64>, percent: usize) -> f64 {
    values.sort_by(f64::total_cmp);
    *values.get(values.len() * percent / 100).unwrap()
}

fn ttft(report: &Report, percent: usize, counts: impl Fn(&Sample) -> bool) -> f64 {
    percentile(
        report
            .samples
            .iter()
            .filter(|it| it.served && counts(it))
            .map(|it| it.ttft.as_ms())
            .collect(),
        percent,
    )
}

#[test]
fn kv_is_close_to_the_all_knowing_router_and_ahead_of_dynamos_formula() {
    let p90 = |policy: &str, all_knowing| {
        ttft(
            &sampled(&Scenario { policy: policy.into(), all_knowing, ..agents() }, None),
            90,
            |it| it.at.as_ms() > 4_000.0,
        )
    };
    let (kv, best, dynamo) = (p90("kv", false), p90("kv", true), p90("dynamo", true));
    assert!(kv < best * 1.15 && kv < dynamo, "{kv} {best} {dynamo}");
}

#[test]
fn equal_cold_prompts_at_all_entry_nodes_are_computed_once_in_each_site() {
    let line = |n| {
        format!(
            "{{\"timestamp\": {}, \"input_length\": 8192, \"output_length\": 8, \"hash_ids\": {:?}}}\n",
            2000 + n,
            (0..16).collect::<Vec<_>>()
        )
    };
    let trace = Trace::parse(&(0..32).map(line).collect::<String>()).unwrap();
    for sites in [1, 2] {
        let mut scenario = Scenario { nodes: 4 * sites, seconds: 5, ..agents() };
        scenario.network.sites = sites;
        let computed: u32 =
            sampled(&scenario, Some(&trace)).samples.iter().map(|it| it.prompt.computed).sum();
        assert!((8192..=sites * 8192 + 32 * 64).contains(&computed), "{computed}");
    }
}

#[test]
fn sites_share_prefixes_serve_while_cut_off_and_agree_soon_after() {
    let mut scenario = scenario(include_str!("../../scenarios/sites.toml"), 24);
    scenario.faults.wan_cut_from_s = 12;
    let report = sampled(&scenario, None);
    let share = |from: f64, to: f64| {
        let during =
            || report.samples.iter().filter(|it| (from..to).contains(&(it.at.as_ms() / 1e3)));
        assert!(during().count() > 20 && during().all(|it| it.served));
        during().map(|it| f64::from(it.prompt.cached())).sum::<f64>()
            / during().map(|it| f64::from(it.ceiling)).sum::<f64>()
    };
    assert!(
        share(4.0, 11.0) > 0.9 && share(16.0, 24.0) > 0.5,
        "{} {}",
        share(4.0, 11.0),
        share(16.0, 24.0)
    );
    assert!(
        report.figures["converged_ms"] < 10_000.0 && report.figures["wan_gossip_bytes_s"] < 100e3,
        "{:?}",
        report.figures
    );
}

#[test]
fn a_prefill_node_keeps_long_prompts_away_from_running_answers() {
    let split = scenario(include_str!("../../scenarios/long-prompts.toml"), 40);
    let mut plain = split.clone();
    plain.cluster.roles.clear();
    let (split, plain) = (sampled(&split, None), sampled(&plain, None));
    let itl = |report: &Report| {
        percentile(
            report.samples.iter().flat_map(|it| &it.itl).map(|gap| gap.as_ms()).collect(),
            99,
        )
    };
    assert!(
        split.figures["handoffs"] > 5.0 && itl(&split) < itl(&plain),
        "{} {}",
        itl(&split),
        itl(&plain)
    );
}

#[test]
fn under_memory_pressure_a_high_priority_answers_much_sooner() {
    let with = scenario(include_str!("../../scenarios/pressure.toml"), 50);
    let mut without = with.clone();
    without.workload.priorities_hidden = true;
    let (with, without) = (sampled(&with, None), sampled(&without, None));
    let [sooner, later] = [&with, &without].map(|report| ttft(report, 50, |it| it.priority > 0));
    assert!(with.figures["preemptions"] > 0.0 && sooner < later * 0.37, "{sooner} {later}");
}
