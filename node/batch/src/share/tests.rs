use super::*;
use proptest::prelude::*;

const CPU: Costs = Costs { step: 0.0, token: 3.0, pair: 0.001, decode: 15.0 };
const GPU: Costs = Costs { step: 16.5, token: 0.015, pair: 8e-7, decode: 6.0 };

/// Prompts on a device whose steps cost what it says.
struct Bench {
    shares: Shares,
    costs: Costs,
    prompts: Vec<Prompt>,
    decoding: bool,
    count: u64,
}

impl Bench {
    fn new(gpu: bool, decoding: bool) -> Self {
        let (chunk, costs) = if gpu { (8192, GPU) } else { (32, CPU) };
        Self { shares: Shares::new(chunk), costs, prompts: Vec::new(), decoding, count: 0 }
    }

    fn add(&mut self, priority: i32, left: usize) -> u64 {
        self.count += 1;
        self.prompts.push(Prompt { priority, number: self.count, context: 0, left });
        self.count
    }

    /// The milliseconds of one step, and the prompts that were part of it.
    fn step(&mut self) -> (f64, Vec<u64>) {
        let costs = self.costs;
        let dealt = self.shares.deal(&self.prompts, self.decoding, self.shares.chunk, &costs);
        let mut ms = if self.decoding { costs.decode } else { 0.0 };
        ms += if dealt.is_empty() { 0.0 } else { costs.step };
        let mut numbers = Vec::new();
        for (index, tokens) in dealt {
            let prompt = &mut self.prompts[index];
            ms += tokens as f64 * (costs.token + costs.pair * prompt.context as f64);
            (prompt.context, prompt.left) = (prompt.context + tokens, prompt.left - tokens);
            numbers.push(prompt.number);
        }
        self.prompts.retain(|prompt| prompt.left > 0);
        self.shares.took(ms, &costs);
        (ms, numbers)
    }
}

proptest! {
    #[test]
    fn a_short_prompt_has_the_next_step_to_itself(
        gpu: bool,
        decoding: bool,
        long in proptest::collection::vec(50_000usize..100_000, 1..4),
        steps in 0usize..4,
    ) {
        let mut bench = Bench::new(gpu, decoding);
        for left in long {
            bench.add(0, left);
        }
        (0..steps).for_each(|_| drop(bench.step()));
        let short = bench.add(0, 20);
        prop_assert_eq!(bench.step().1, [short]);
        prop_assert!(bench.prompts.iter().all(|prompt| prompt.number != short));
    }

    #[test]
    fn no_step_is_longer_than_a_full_one_and_none_is_wasted(gpu: bool, left in 1usize..20_000) {
        let mut bench = Bench::new(gpu, false);
        bench.add(0, left * if gpu { 10 } else { 1 });
        let full = bench.shares.full_step(&bench.costs);
        while !bench.prompts.is_empty() {
            let (ms, _) = bench.step();
            prop_assert!(ms <= full * 1.001);
            prop_assert!(ms > full / 2.0 || bench.prompts.is_empty());
        }
    }

    #[test]
    fn answers_keep_their_pace_and_the_prompt_gets_the_rest(gpu: bool, left in 3_000usize..10_000) {
        let mut bench = Bench::new(gpu, true);
        bench.add(0, left * if gpu { 30 } else { 1 });
        let mut steps = Vec::new();
        while !bench.prompts.is_empty() {
            steps.push(bench.step().0);
        }
        let slower = steps.iter().sum::<f64>() / steps.len() as f64 / bench.costs.decode;
        prop_assert!((1.5..1.8).contains(&slower), "{}", slower);
    }

    #[test]
    fn the_oldest_prompt_is_never_passed_over_for_long(
        gpu: bool,
        decoding: bool,
        newcomers in proptest::collection::vec((0i32..3, 0.5f64..3.0), 40),
    ) {
        let mut bench = Bench::new(gpu, decoding);
        let oldest = bench.add(-1, 1_000_000);
        let full = bench.shares.full_step(&bench.costs);
        let (mut others, mut turns) = (0.0, 0);
        for (priority, steps) in newcomers {
            bench.add(priority, (steps * bench.shares.chunk as f64) as usize);
            let (ms, numbers) = bench.step();
            if numbers.contains(&oldest) {
                (others, turns) = (0.0, turns + 1);
            } else if !numbers.is_empty() {
                others += ms - bench.costs.step - if decoding { bench.costs.decode } else { 0.0 };
            }
            prop_assert!(others <= (OVERTAKE_STEPS + 1.0) * full);
        }
        prop_assert!(turns > 0 || decoding);
    }
}

#[test]
fn priority_goes_before_length() {
    let mut bench = Bench::new(false, false);
    let (_low, high) = (bench.add(0, 10), bench.add(1, 100));
    assert_eq!(bench.step().1, [high]);
}

#[test]
fn steps_are_short_while_short_prompts_come_and_full_again_afterwards() {
    let mut bench = Bench::new(true, false);
    bench.add(0, 1_000_000);
    let full = bench.step().0;
    bench.add(0, 20);
    let short = bench.step().0;
    assert!((0..SHORT_STEPS).all(|_| bench.step().0 <= 2.0 * short));
    assert!(bench.step().0 > 0.99 * full);
}
