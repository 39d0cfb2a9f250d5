use super::*;
use proptest::prelude::*;

fn close(a: f64, b: f64) -> bool {
    (a - b).abs() <= 1e-6 * a.abs().max(b.abs()).max(1e-9)
}

#[test]
fn the_formula_by_hand() {
    let timing = Timing::default();
    for (new, pairs, ms) in [
        (0, 0, 0.0),
        (0, 1_000_000, 0.0),
        (1, 0, 16.516_603_860_999),
        (1000, 0, 32.105_858_9),
        (8192, 0, 169.136_991_9),
        (1000, 32_000_000, 59.049_788_5),
    ] {
        let got = timing.prefill_ms(new, pairs);
        assert!((got - ms).abs() < 1e-4, "{new} {pairs}: {got}, not {ms}");
    }
    for (utilisation, ms) in [(0.0, 5.74), (0.5, 26.31), (1.0, 34.01), (7.0, 34.01)] {
        assert!(close(timing.decode_ms(utilisation), ms), "{utilisation}");
    }
    let fast = Timing { decode_base_ms: 0.0, ..timing };
    assert!(close(fast.decode_ms(0.0), 1.0));
}

#[test]
fn ratios_divide() {
    let timing = Timing { speedup_ratio: 10.0, decode_speedup_ratio: 2.0, ..Timing::default() };
    let plain = Timing::default();
    let step = timing.step(100, 0, Some(0.0)).as_ms();
    assert!(close(step, (plain.prefill_ms(100, 0) + 5.74 / 2.0) / 10.0));
    let endless = Timing { speedup_ratio: 1e30, ..plain };
    assert_eq!(endless.step(1, 0, None), Span(1));
}

#[test]
fn useless_ones_are_found() {
    let good = Timing::default();
    assert_eq!(good.check(), Ok(()));
    let bad = [
        Timing { attention_ms: -1.0, ..good },
        Timing { prefill_base_ms: f64::NAN, ..good },
        Timing { decode_linear_ms: f64::INFINITY, ..good },
        Timing { speedup_ratio: 0.0, ..good },
        Timing { decode_speedup_ratio: -2.0, ..good },
        Timing { jitter: 1.0, ..good },
    ];
    let fields: Vec<_> = bad.iter().map(|timing| timing.check().unwrap_err().field).collect();
    let expected = [
        "attention_ms",
        "prefill_base_ms",
        "decode_linear_ms",
        "speedup_ratio",
        "decode_speedup_ratio",
        "jitter",
    ];
    assert_eq!(fields, expected);
}

#[test]
fn it_is_a_toml_table() {
    let timing: Timing = toml::from_str("prefill_base_ms = 3.5\nspeedup_ratio = 20.0").unwrap();
    let expected = Timing { prefill_base_ms: 3.5, speedup_ratio: 20.0, ..Timing::default() };
    assert_eq!(timing, expected);
    assert_eq!(toml::from_str::<Timing>(&toml::to_string(&timing).unwrap()).unwrap(), timing);
    assert!(toml::from_str::<Timing>("prefil_base_ms = 3.5").is_err());
}

proptest! {
    #[test]
    fn a_prompt_costs_the_same_quadratic_part_in_any_chunks(
        cuts in proptest::collection::vec(1u64..3000, 1..8),
    ) {
        let timing = Timing { prefill_linear_ms: 0.0, prefill_base_ms: 0.0, ..Timing::default() };
        let total: u64 = cuts.iter().sum();
        let mut before = 0;
        let mut chunks = 0.0;
        for new in cuts {
            chunks += timing.prefill_ms(new, new * before);
            before += new;
        }
        prop_assert!(close(chunks, timing.prefill_ms(total, 0)));
    }
}
