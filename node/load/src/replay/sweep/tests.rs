use super::*;
use crate::replay::Slo;
use crate::replay::simulated::{Run, run_all};

#[test]
fn kv_finishes_as_many_turns_as_the_best_other_policy() {
    let base = Scenario::parse(include_str!("../../../../sim/scenarios/agents.toml")).unwrap();
    let rows = [1, 6, 7].map(|at| {
        let (cell, slo) = (&GENERATED[at], Slo { ttft_ms: 500.0, itl_ms: 50.0 });
        let arm = |policy: &str| {
            let scenario = Scenario { policy: policy.into(), ..cell.scenario(&base) };
            let samples = run_all(&[Run { scenario, seed: 1, external: None }], None).unwrap();
            Arm::new(policy, 0, &samples, slo)
        };
        Row::new(cell, POLICIES.split(',').map(arm).collect())
    });
    let table = table(&rows);
    assert!(rows.iter().all(|row| row.ratio > Some(0.98)), "{table}");
    assert!(
        table.contains("2 unequal engines, 16 sessions, 20 tokens, many system prompts, fetch")
    );
}
