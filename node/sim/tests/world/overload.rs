//! Requests that arrive faster than they are served, whatever happens to the earlier ones.

use protocol::time::Span;
use sim::{Options, STARTS_AFTER_S, Sample, Scenario, Trace, run};

const BURST_S: u64 = 60;
const AFTER_S: u64 = 20;
const END_S: f64 = (BURST_S + AFTER_S) as f64;

/// Random arrivals of new conversations. Each phase has its end in seconds and its arrivals per second.
fn trace(phases: &[(f64, f64)]) -> Trace {
    let (mut lines, mut at) = (Vec::new(), 0.0);
    while let Some((_, rate)) = phases.iter().find(|(end, _)| at < *end) {
        let (number, ms) = (lines.len() as u64 + 1, (at * 1e3) as u64);
        let length = 80 + number % 41;
        lines.push(format!(
            r#"{{"timestamp": {ms}, "input_length": 64, "output_length": {length}, "hash_ids": [{number}]}}"#
        ));
        let digest = blake3::hash(&number.to_le_bytes());
        let uniform = f64::from(u32::from_le_bytes(*digest.as_bytes().first_chunk().unwrap()));
        at -= ((uniform + 1.0) / 2_f64.powi(32)).ln() / rate;
    }
    Trace::parse(&lines.join("\n")).unwrap()
}

fn samples(phases: &[(f64, f64)], patience_ms: u64) -> Vec<Sample> {
    let seconds = STARTS_AFTER_S + (BURST_S + AFTER_S) as u32;
    let mut scenario = Scenario { nodes: 2, seconds, ..Scenario::default() };
    (scenario.cluster.max_batch, scenario.cluster.speedup) = (4, 0.5);
    let w = &mut scenario.workload;
    (w.patience_ms, w.priorities, w.pins, w.clerks) = (patience_ms, 0.0, 0.0, 0);
    let trace = trace(phases);
    let options = Options { trace: Some(&trace), samples: true, ..Options::default() };
    let report = run(&scenario, 1, &options).unwrap();
    assert!(report.is_fine(), "{:?}", report.violations);
    report.samples
}

fn between(from: u64, to: u64) -> std::ops::Range<Span> {
    let start = u64::from(STARTS_AFTER_S);
    Span::secs(start + from)..Span::secs(start + to)
}

/// Answers per second in the burst, once clients have had the time to leave.
fn goodput(samples: &[Sample]) -> f64 {
    let ends = |it: &&Sample| it.served && between(10, BURST_S).contains(&(it.at + it.took()));
    samples.iter().filter(ends).count() as f64 / (BURST_S - 10) as f64
}

/// The best goodput: that of one large batch, which keeps every batch slot taken.
fn capacity() -> f64 {
    let samples = samples(&[(1.0, 440.0)], 0);
    assert!(samples.iter().all(|it| it.served));
    assert!(samples.iter().filter(|it| it.ttft > Span::secs(BURST_S)).count() > 8);
    goodput(&samples)
}

#[test]
fn goodput_holds_at_three_and_ten_times_the_capacity_and_the_wait_ends_with_the_burst() {
    let capacity = capacity();
    for (times, patience_ms) in [(3.0, 5000), (3.0, 0), (10.0, 5000), (10.0, 0)] {
        let samples =
            samples(&[(BURST_S as f64, times * capacity), (END_S, 0.3 * capacity)], patience_ms);
        let share = goodput(&samples) / capacity;
        let after: Vec<_> = samples
            .iter()
            .filter(|it| between(BURST_S + 5, BURST_S + AFTER_S - 5).contains(&it.at))
            .collect();
        let longest = after.iter().map(|it| it.ttft).max().unwrap();
        println!(
            "{times} times {capacity:.1}/s, patience {patience_ms} ms: goodput {share:.3}, then TTFT up to {:.0} ms",
            longest.as_ms()
        );
        assert!(share >= 0.9, "{times} times, patience {patience_ms}: {share}");
        assert!(after.iter().all(|it| it.served) && longest < Span::millis(500), "{longest:?}");
    }
}

#[test]
fn nothing_is_refused_at_four_fifths_of_the_capacity() {
    let rate = 0.8 * capacity();
    for patience_ms in [5000, 0] {
        let samples = samples(&[(END_S, rate)], patience_ms);
        let unserved =
            samples.iter().filter(|it| !it.served && between(0, BURST_S).contains(&it.at));
        assert_eq!(unserved.count(), 0, "patience {patience_ms}");
    }
}
