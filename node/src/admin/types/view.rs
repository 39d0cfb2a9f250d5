//! The snapshot of the cluster that `top` and the console show. It has no text of any prompt.

use super::{Member, Pending};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Tenants that a tier names. The others are counted together.
const TENANTS_MAX: usize = 8;
const OTHERS: &str = "(other)";

responses! {
    struct SnapshotQuery {
        /// How far back to look: 5, 10 and so on up to 60. By default as long as the node has run.
        minutes: Option<u32>,
    }

    struct Snapshot {
        cluster: String,
        /// The node that was asked.
        #[serde(rename = "self")]
        id: String,
        /// When to ask again.
        refresh_ms: u64,
        nodes: Vec<Member>,
        /// Living members whose figures are missing.
        pending: Vec<Pending>,
        warnings: Vec<Warning>,
        /// Seconds of each of the 60 steps of `history`.
        step_s: u32,
        /// The oldest step first.
        history: Vec<Rates>,
        /// All requests of that time.
        total: ClassRow,
        classes: Vec<ClassRow>,
        /// The largest flows of blocks in that time.
        moves: Vec<Move>,
        tiers: Vec<TierRow>,
        /// Blocks that were read ahead since the nodes started, by outcome.
        prefetch: BTreeMap<String, u64>,
        /// The newest first.
        requests: Vec<RequestRow>,
        /// The newest first.
        events: Vec<EventRow>,
    }

    struct Warning {
        text: String,
        nodes: Vec<String>,
    }

    /// Of the requests that ended in one step.
    struct Rates {
        requests_s: f64,
        /// Requests that failed or found no engine.
        errors_s: f64,
        output_tokens_s: f64,
        ttft_p50_ms: Option<f64>,
        ttft_p90_ms: Option<f64>,
        cached_share: Option<f64>,
    }

    /// The requests of an SLO class.
    struct ClassRow {
        class: String,
        requests: u64,
        /// Those that failed or found no engine.
        errors: u64,
        /// Those that had targets and met them.
        met: u64,
        missed: u64,
        ttft_p50_ms: Option<f64>,
        ttft_p90_ms: Option<f64>,
        prompt_tokens: Tokens,
    }

    /// Prompt tokens by where they were found.
    struct Tokens {
        gpu: u64,
        dram: u64,
        nvme: u64,
        peer: u64,
        computed: u64,
    }

    struct Move {
        /// A node, or `bucket`.
        from: String,
        to: String,
        bytes: u64,
    }

    /// One tier of all nodes, in blocks. The own caches of vLLM and other servers are not in it.
    struct TierRow {
        tier: String,
        blocks: u64,
        slots: u64,
        pinned: u64,
        classes: BTreeMap<String, u64>,
        /// The largest ones. Of a tier with over 16,384 slots they are estimated from that many.
        tenants: BTreeMap<String, u64>,
        /// Since the nodes started, by reason.
        evictions: BTreeMap<String, u64>,
    }

    struct RequestRow {
        id: String,
        /// Since it arrived.
        age_s: f64,
        entry_node: String,
        serving_node: Option<String>,
        model: String,
        tenant: String,
        session: Option<String>,
        /// As in the metric `http_requests_total`, or `running`.
        outcome: String,
        prompt_tokens: Tokens,
        output_tokens: u32,
        ttft_ms: Option<f64>,
        duration_ms: Option<f64>,
        /// Why some of its prompt was computed.
        miss: Option<String>,
    }

    struct EventRow {
        node: String,
        age_s: f64,
        text: String,
    }
}

impl From<[u64; 5]> for Tokens {
    fn from([gpu, dram, nvme, peer, computed]: [u64; 5]) -> Self {
        Self { gpu, dram, nvme, peer, computed }
    }
}

impl Tokens {
    /// The cached ones, by their names.
    pub(crate) fn cached(&self) -> [(&'static str, u64); 4] {
        [("gpu", self.gpu), ("dram", self.dram), ("nvme", self.nvme), ("peer", self.peer)]
    }

    pub(crate) fn total(&self) -> u64 {
        self.cached().iter().fold(self.computed, |sum, it| sum.saturating_add(it.1))
    }

    pub(crate) fn cached_share(&self) -> Option<f64> {
        (self.total() > 0).then(|| 1.0 - self.computed as f64 / self.total() as f64)
    }
}

pub(crate) fn add(
    counts: &mut BTreeMap<String, u64>,
    more: impl IntoIterator<Item = (String, u64)>,
) {
    for (name, more) in more {
        let count = counts.entry(name).or_default();
        *count = count.saturating_add(more);
    }
}

impl TierRow {
    /// One row for each tier, the fastest first.
    pub(crate) fn sum(rows: impl Iterator<Item = Self>) -> Vec<Self> {
        let mut all =
            ["gpu", "dram", "nvme"].map(|tier| Self { tier: tier.into(), ..Self::default() });
        for row in rows {
            let Some(sum) = all.iter_mut().find(|it| it.tier == row.tier) else { continue };
            for (own, more) in [
                (&mut sum.blocks, row.blocks),
                (&mut sum.slots, row.slots),
                (&mut sum.pinned, row.pinned),
            ] {
                *own = own.saturating_add(more);
            }
            add(&mut sum.classes, row.classes);
            add(&mut sum.tenants, row.tenants);
            add(&mut sum.evictions, row.evictions);
        }
        for sum in &mut all {
            let mut tenants = Vec::from_iter(std::mem::take(&mut sum.tenants));
            tenants.sort_by_key(|(name, blocks)| (name == OTHERS, u64::MAX - blocks));
            let named = |(nth, (name, blocks))| {
                (if nth < TENANTS_MAX { name } else { OTHERS.into() }, blocks)
            };
            add(&mut sum.tenants, tenants.into_iter().enumerate().map(named));
        }
        all.into_iter().filter(|it| it.slots > 0).collect()
    }
}
