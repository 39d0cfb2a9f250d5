//! The cost function of NVIDIA Dynamo 1.6.1 with its default weights, for comparisons: the blocks that
//! an engine would have to prefill, plus those that it would have active.

use super::Policy;
use crate::price::Prices;

pub(super) const POLICY: Policy = Policy { name: "dynamo", fetches: false, choose };

/// What a block in these tiers is worth, beside one in the engine's pool.
const DRAM: f64 = 0.75;
const NVME: f64 = 0.25;

fn choose(prices: &Prices<'_>, seed: u64) -> Option<usize> {
    prices.least(seed, |one| {
        let (tokens, block) = (f64::from(prices.query.tokens), f64::from(one.block_tokens.max(1)));
        let [gpu, dram, nvme] = one.cached.map(f64::from);
        let credit = gpu + DRAM * (dram - gpu).max(0.0) + NVME * (nvme - gpu.max(dram)).max(0.0);
        let prefill = f64::from(one.load.prefill_tokens) + tokens - credit;
        // Dynamo leaves out the blocks that are active already. Here the cached ones stand for them.
        (prefill + tokens - gpu) / block + f64::from(one.load.active_blocks)
    })
}
