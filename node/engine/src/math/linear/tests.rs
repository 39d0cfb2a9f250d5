use super::*;
use model::Group;
use proptest::prelude::*;

fn values(seed: u32, n: usize) -> Vec<f32> {
    let mut state = seed.wrapping_mul(2_654_435_761).wrapping_add(12_345);
    (0..n)
        .map(|_| {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (state >> 8) as f32 / (1 << 23) as f32 - 1.0
        })
        .collect()
}

fn run<const LANES: usize>(linear: &Linear, x: &[f32]) -> Vec<u32> {
    let rows = x.len() / linear.inputs;
    let mut out = vec![0.0; rows * linear.outputs];
    let panels = 0..linear.outputs.div_ceil(PANEL);
    kernels::simd::up_to(LANES, Multiply { linear, x, panels, out: &mut out });
    out.iter().map(|value| value.to_bits()).collect()
}

/// Weights in one of the forms that files have. Scales have 11 bits, like a half float.
fn matrix(form: u8, seed: u32, n: usize) -> Values {
    let floats = values(seed, n);
    let (levels, zero, span) = match form {
        _ if form == 0 || !n.is_multiple_of(16) => return Values::F32(floats),
        1 => return Values::Bf16(floats.iter().map(|it| (it.to_bits() >> 16) as u16).collect()),
        2 => (16, 0, 32),
        3 => (16, 8, 16),
        4 => (256, 128, 32),
        _ => (32, 0, 16),
    };
    let group = |at: usize| Group {
        codes: std::array::from_fn(|i| ((floats[at + i].to_bits() >> 9) % levels) as u8),
        zero,
        scale: f32::from_bits(floats[at / span * span].to_bits() & !0x1fff),
        offset: if zero == 0 { floats[at / span * span + 1] } else { -0.0 },
    };
    Values::Quantised((0..n).step_by(16).map(group).collect())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn equals_the_plain_sum_in_order_for_all_formats_tiles_and_threads(
        inputs in prop_oneof![1usize..70, (1usize..13).prop_map(|n| n * 16)], outputs in 1usize..100,
        rows in prop_oneof![Just(1usize), 1usize..20], threads in 1usize..4,
        forms in [0..6u8, 0..6u8], seed: u32,
    ) {
        let x = values(!seed, inputs * rows);
        let cut = outputs / 2;
        let matrices = [matrix(forms[0], seed, cut * inputs), matrix(forms[1], seed ^ 1, (outputs - cut) * inputs)];
        let weights: Vec<f32> = matrices.iter().flat_map(|it| it.floats(0..it.len())).collect();
        let linear = Linear::pack(inputs, &matrices);
        let mut expected = Vec::new();
        for row in x.chunks(inputs) {
            for weights in weights.chunks(inputs) {
                let product = |sum, (a, b): (&f32, &f32)| sum + a * b;
                expected.push(row.iter().zip(weights).fold(0f32, product).to_bits());
            }
        }
        prop_assert_eq!(&run::<4>(&linear, &x), &expected);
        prop_assert_eq!(&run::<8>(&linear, &x), &expected);
        prop_assert_eq!(&run::<16>(&linear, &x), &expected);
        let mut out = Vec::new();
        linear.apply(&x, &mut out, &Threads::new(threads));
        let bits: Vec<u32> = out.iter().map(|value| value.to_bits()).collect();
        prop_assert_eq!(&bits, &expected);
        let mut row = vec![0.0; inputs];
        linear.row(outputs - 1, &mut row);
        prop_assert_eq!(&row[..], &weights[(outputs - 1) * inputs..]);
    }
}

#[test]
fn several_threads_give_the_bits_of_one() {
    let (inputs, outputs, rows) = (300, 400, 70);
    let weights = values(1, inputs * outputs);
    let x = values(2, inputs * rows);
    let linear = Linear::pack(inputs, &[Values::F32(weights)]);
    assert!(Threads::new(3).count(outputs / PANEL, inputs * outputs * rows) == 3);
    let (mut one, mut three) = (Vec::new(), Vec::new());
    linear.apply(&x, &mut one, &Threads::new(1));
    linear.apply(&x, &mut three, &Threads::new(3));
    assert!(one == three);
}

#[test]
fn weights_stay_about_as_small_as_in_their_file() {
    let bits = |form| Linear::pack(64, &[matrix(form, 1, 64 * PANEL)]).lines.len() * 32 / 64;
    assert_eq!([0, 1, 2, 3, 4].map(bits), [32, 16, 6, 8, 10]);
}
