//! What a run gives back.

use crate::Sample;
use crate::check::{Figures, Violation, Watch};
use crate::world::World;
use protocol::wire::handshake::VERSION;
use serde::Serialize;
use std::collections::BTreeMap;

/// The result of a run; as JSON it is what `sim --json` prints.
#[derive(Clone, PartialEq, Serialize, Debug)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// Digest of everything that happened: equal for equal seeds and scenarios.
    pub digest: String,
    /// Events.
    pub events: u64,
    /// Virtual seconds.
    pub virtual_s: f64,
    /// Nodes.
    pub nodes: u32,
    /// What a checker found; empty when all is well.
    pub violations: Vec<Violation>,
    /// Figures by name; the unit is the last part of the name.
    pub figures: BTreeMap<String, f64>,
    /// The last events before a violation.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub last_events: Vec<String>,
    /// Every request of the safety phase, if [`crate::Options::samples`] asks for them.
    #[serde(skip)]
    pub samples: Vec<Sample>,
}

fn quantile(histogram: Option<&hdrhistogram::Histogram<u64>>, at: f64) -> f64 {
    histogram.filter(|h| !h.is_empty()).map_or(0.0, |h| h.value_at_quantile(at) as f64)
}

fn shares(figures: &Figures) -> Vec<(&'static str, f64)> {
    let names = ["gpu", "dram", "nvme", "peer", "computed"];
    let total = figures.prompt.iter().sum::<u64>().max(1) as f64;
    names.into_iter().zip(figures.prompt.iter().map(|n| *n as f64 / total)).collect()
}

fn figures(world: &World) -> BTreeMap<String, f64> {
    let Watch { figures: f, regret, .. } = &world.watch;
    let seconds = (world.now.0 as f64 / 1e9).max(1e-9);
    let nodes = f64::from(world.scenario.nodes).max(1.0);
    let ttft = |at| quantile(f.ttft_us.as_ref(), at) / 1e3;
    let noticed = |at| quantile(f.noticed_ms.as_ref(), at);
    let share = |part: u64, of: u64| if of > 0 { part as f64 / of as f64 } else { 0.0 };
    let [gossip, serve, blocks, topic] = world.net.bytes.map(|bytes| bytes as f64);
    let stores =
        world.hosts.iter().filter_map(|host| Some(host.live.as_ref()?.store.stats().counters));
    let sum = |of: fn(kvstore::Counters) -> u64| stores.clone().map(of).sum();
    let counts = [
        ("prefetch_used", sum(|c| c.prefetch_used)),
        ("prefetch_late", sum(|c| c.prefetch_late)),
        ("prefetch_wasted", sum(|c| c.prefetch_wasted)),
        ("requests_asked", f.asked),
        ("requests_served", f.served),
        ("requests_failed", f.failed),
        ("clients_vanished", f.vanished),
        ("places_replaced", f.replaced),
        ("sequences_resumed", f.resumed),
        ("handoffs", f.handoffs),
        ("preemptions", f.preemptions),
        ("streams_broken", f.broken),
        ("requests_banned", f.banned),
        ("drains", f.drains),
        ("blocks_fetched", f.verified),
        ("blocks_corrupt", f.corrupt),
        ("crashes", f.crashes),
        ("engine_deaths", f.engine_deaths),
        ("engine_starts", f.engine_starts),
        ("freezes", f.freezes),
        ("cuts", f.cuts),
        ("twins_stopped", f.twins_stopped),
        ("nodes_reborn", f.reborn),
        ("nodes_older", world.hosts.iter().filter(|host| host.version < VERSION).count() as u64),
        ("level_least", world.hosts.iter().map(|host| host.level.into()).min().unwrap_or(0)),
        ("peers_incompatible", f.incompatible),
        ("false_deaths", f.false_deaths),
        ("false_removals", f.false_removals),
        ("purges_applied", f.purges_applied),
        ("orders_applied", f.orders_applied),
        ("objects_read", f.objects_read),
        ("record_calls", f.record_calls),
        ("records_safe", f.records_safe),
        ("records_confirmed", f.records_confirmed),
    ];
    let mut all: BTreeMap<String, f64> =
        counts.into_iter().map(|(name, count)| (name.to_owned(), count as f64)).collect();
    let work = |of: fn([u64; 2]) -> u64, share: f64| {
        let mut all: Vec<u64> = world.hosts.iter().map(|host| of(host.work)).collect();
        all.sort_unstable();
        let at = (all.len().saturating_sub(1) as f64 * share) as usize;
        all.get(at).map_or(0.0, |it| *it as f64 * 2.0 / f64::from(world.scenario.seconds))
    };
    let more = [
        ("node_gossip_p50_bytes_s", work(|[bytes, _]| bytes, 0.5)),
        ("node_gossip_max_bytes_s", work(|[bytes, _]| bytes, 1.0)),
        ("node_p50_events_s", work(|[_, events]| events, 0.5)),
        ("node_max_events_s", work(|[_, events]| events, 1.0)),
        ("ttft_p50_ms", ttft(0.5)),
        ("ttft_p90_ms", ttft(0.9)),
        ("ttft_p99_ms", ttft(0.99)),
        ("death_noticed_p50_ms", noticed(0.5)),
        ("death_noticed_p99_ms", noticed(0.99)),
        ("converged_ms", f.converged_in.map_or(-1.0, protocol::time::Span::as_ms)),
        ("warm_share", share(f.warm_found, f.warm_expected)),
        ("stale_routes_share", share(f.stale_routes, f.placed)),
        ("overcredited_share", share(f.overcredited, f.credited)),
        ("regret_share", regret.share()),
        ("gossip_bytes_s_per_node", gossip / seconds / nodes),
        ("wan_gossip_bytes_s", world.net.wan_gossip_bytes as f64 / seconds),
        ("topic_bytes_s_per_node", topic / seconds / nodes),
        ("serve_bytes_s_per_node", serve / seconds / nodes),
        ("block_bytes_s_per_node", blocks / seconds / nodes),
    ];
    all.extend(more.into_iter().map(|(name, value)| (name.to_owned(), value)));
    all.extend(shares(f).into_iter().map(|(name, value)| (format!("prompt_{name}_share"), value)));
    all
}

impl Report {
    pub(crate) fn of(world: &World) -> Self {
        let violations = world.watch.violations.clone();
        let last_events = if violations.is_empty() { Vec::new() } else { world.last_events() };
        let mut digest = world.digest;
        digest.word(world.events);
        digest.bytes(format!("{:?}", world.net.bytes).as_bytes());
        Self {
            seed: world.seed,
            digest: digest.text(),
            events: world.events,
            virtual_s: world.now.0 as f64 / 1e9,
            nodes: world.scenario.nodes,
            violations,
            figures: figures(world),
            last_events,
            samples: world.clients.samples.iter().flat_map(|it| it.all.values().cloned()).collect(),
        }
    }

    /// Whether no checker found anything.
    pub fn is_fine(&self) -> bool {
        self.violations.is_empty()
    }
}
