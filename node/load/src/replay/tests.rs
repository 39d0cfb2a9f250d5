use super::*;
use protocol::prompt::PromptSources;

const SLO: Slo = Slo { ttft_ms: 50.0, itl_ms: 20.0 };

/// A hundred requests, a second apart, with TTFTs of 1 to 100 times `unit` milliseconds.
fn run(unit: u64) -> Vec<Sample> {
    let sample = |n: u64| Sample {
        at: Span::secs(n),
        priority: i32::from(n <= 10),
        after_tools: false,
        served: true,
        node: None,
        ttft: Span::millis(n * unit),
        itl: vec![Span::millis(if n == 1 { 30 } else { 10 }); 9],
        prompt: PromptSources { gpu: 60, peer: 20, computed: 20, ..PromptSources::default() },
        ceiling: 90,
        output_tokens: 10,
    };
    (1..=100).map(sample).collect()
}

#[test]
fn figures_follow_from_the_requests_and_failures_miss_the_slo() {
    let mut run = run(1);
    run.extend(vec![Sample { at: Span::secs(1), ..Sample::default() }; 25]);
    let arm = Arm::new("kv", 4, &[run], SLO);
    let f = &arm.figures;
    assert_eq!((f.requests, f.failed, f.cached_share, f.ceiling), (125, 25, 0.8, 0.9));
    assert_eq!(
        (arm.slo_attainment, arm.output_tokens_s, arm.ttft_p90_ci95_ms),
        (0.392, 10.1, None)
    );
    assert_eq!(arm.ttft_ms_by_priority["high"].p50.map(f64::round), Some(5.0));
    assert_eq!((arm.turns, arm.turn_ms.p50.map(f64::round)), (100, Some(141.0)));
    assert_eq!(f.ttft_ms.p90.map(f64::round), Some(90.0));
}

#[test]
fn seeds_give_an_interval() {
    // The runs' p90 are 90, 180 and 270 ms: a standard deviation of 90.
    let arm = Arm::new("kv", 4, &[run(1), run(2), run(3)], SLO);
    assert_eq!(arm.ttft_p90_ci95_ms, Some(223.4));
}

#[test]
fn names_stay_text_in_the_page_and_an_empty_arm_has_one_too() {
    let arms = vec![Arm::new("<script>", 4, &[run(1)], SLO), Arm::new("kv", 0, &[Vec::new()], SLO)];
    let page = Report { title: "\"><img src=x>".into(), slo: SLO, arms }.html();
    assert!(!page.contains("<script") && !page.contains("<img") && !page.contains("NaN"), "{page}");
    assert_eq!(page.matches("<svg").count(), 4);
}
