use super::*;
use crate::testing::{ms, report};
use proptest::prelude::*;

/// A heartbeat of an engine with this curve.
fn heartbeat(truth: Curve, answers: u32, blocks: u32) -> EngineReport {
    let mut report = report();
    (report.load.running, report.load.active_blocks) = (answers, blocks);
    report.load.decode_ms = truth.itl_ms(Batch::running(&report)) as f32;
    report
}

fn itl_ms(fit: &Fit, batch: Batch, now: Time) -> f64 {
    fit.curve(&report(), 10.0, 5.0, now).itl_ms(batch)
}

proptest! {
    #[test]
    fn a_curve_is_found_from_heartbeats_and_follows_a_slowdown(
        (base, per_answer, per_token) in (4.0..40.0, 0.0..2.0, 0.0..2e-4),
        loads in prop::collection::vec((1u32..16, 200u32..800), 80),
    ) {
        let (mut fit, truth) = (Fit::default(), Curve { base, per_answer, per_token });
        let slow = Curve { base: base * 2.0, per_answer: per_answer * 2.0, per_token: per_token * 2.0 };
        let usual = Batch { answers: 8.0, tokens: 64_000.0 };
        for (curve, loads, within) in [(truth, &loads[..60], 0.05), (slow, &loads[60..], 0.25)] {
            for (answers, blocks) in loads {
                fit.observe(ms(0), &heartbeat(curve, *answers, answers * blocks));
            }
            let error = itl_ms(&fit, usual, ms(0)) / curve.itl_ms(usual) - 1.0;
            prop_assert!(error.abs() < within, "{error} {fit:?}");
        }
    }

    #[test]
    fn no_report_makes_a_curve_fall_or_cease_to_be_a_number(
        loads in prop::collection::vec((any::<u32>(), any::<u32>(), any::<u32>(), prop::num::f32::ANY), 1..20),
    ) {
        let mut fit = Fit::default();
        for (running, active_blocks, block_tokens, decode_ms) in loads {
            let load = protocol::event::EngineLoad { running, active_blocks, decode_ms, ..report().load };
            fit.observe(ms(0), &EngineReport { block_tokens, load, ..report() });
            let [idle, busy] = [Batch::default(), Batch::one(1000)].map(|it| itl_ms(&fit, it, ms(0)));
            prop_assert!(idle > 0.0 && busy >= idle && busy.is_finite(), "{fit:?}");
        }
    }
}

#[test]
fn an_engine_that_was_slow_and_is_left_idle_is_tried_again() {
    let mut fit = Fit::default();
    fit.observe(ms(0), &heartbeat(Curve { base: 500.0, ..Curve::default() }, 1, 10));
    let [soon, later] = [1_000, 300_000].map(|at| itl_ms(&fit, Batch::default(), ms(at)));
    assert!(soon > 400.0 && later < 6.0, "{soon} {later}");
}
