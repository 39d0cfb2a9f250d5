use super::*;

fn bounces(believed_ms: f32, waiting_tokens: u32, rate: f32) -> bool {
    let estimate = Estimate { queue_ms: believed_ms, ..Estimate::default() };
    let load =
        EngineLoad { prefill_tokens: waiting_tokens, prefill_rate: rate, ..EngineLoad::default() };
    should_bounce(&estimate, &load)
}

#[test]
fn only_a_much_busier_target_bounces() {
    assert!(!bounces(0.0, 0, 1000.0), "idle");
    assert!(!bounces(0.0, 200, 1000.0), "200 ms are borne");
    assert!(bounces(0.0, 300, 1000.0), "300 ms that nobody expected");
    assert!(!bounces(1000.0, 1500, 1000.0), "half as much again was nearly expected");
    assert!(bounces(1000.0, 2500, 1000.0), "far beyond what was expected");
    assert!(!bounces(0.0, 100_000, 0.0), "an engine that measured nothing cannot tell");
}

#[test]
fn a_full_batch_bounces_what_did_not_expect_to_wait_and_has_little_to_lose() {
    let bounces = |requests, queue_ms, local_tokens| {
        let estimate =
            Estimate { queue_ms, local_tokens, decode_ms: 2_000.0, ..Estimate::default() };
        let load = EngineLoad { seats: 4, prefill_rate: 10_000.0, ..EngineLoad::default() };
        lacks_a_slot(&estimate, &load, requests)
    };
    assert!(!bounces(3, 0.0, 0), "a slot is free");
    assert!(bounces(4, 0.0, 1_000));
    assert!(!bounces(4, 400.0, 0), "the wait was expected");
    assert!(!bounces(4, 0.0, 50_000), "computing the prompt elsewhere takes longer");
}
