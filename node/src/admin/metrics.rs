//! `/metrics`: the parts' plain counters in the OpenMetrics text format.

use crate::admin::sources::Sources;
use crate::admin::status::{self, state_name};
use crate::admin::types::{CLASSES, tier_name};
use crate::cluster::members::Members;
use crate::engines::table::Engines;
use crate::monitor::series::SOURCES;
use crate::requests::tally::Tally;
use axum::extract::State;
use axum::response::IntoResponse;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use protocol::event::MemberState;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tiers::nvme::{NvmeState, NvmeStatus};
use transfer::{Carrier, PathStats, Via};

const PREFIX: &str = "dynamo_node";

type Labelled = Family<[(&'static str, String); 1], Gauge>;

fn counter(registry: &mut Registry, name: &str, help: &str, value: u64) {
    registry.register(name, help, ConstCounter::new(value));
}

fn gauge(registry: &mut Registry, name: &str, help: &str, value: u64) {
    registry.register(name, help, ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX)));
}

fn labelled<'a>(
    registry: &mut Registry,
    name: &str,
    help: &str,
    label: &'static str,
    values: impl IntoIterator<Item = (&'a str, u64)>,
) {
    let family = Labelled::default();
    for (key, value) in values {
        let value = i64::try_from(value).unwrap_or(i64::MAX);
        family.get_or_create(&[(label, key.to_owned())]).inc_by(value);
    }
    registry.register(name, help, family);
}

/// Running totals by label. Release 7366b15 exported them as gauges named `released`, which stay.
/// OpenMetrics forbids a counter `x_total` beside a gauge `x`, so the counter has another name.
fn totals<'a>(
    registry: &mut Registry,
    [name, released]: [&str; 2],
    help: &str,
    label: &'static str,
    values: impl IntoIterator<Item = (&'a str, u64)> + Clone,
) {
    counters(registry, name, help, label, values.clone());
    labelled(registry, released, &format!("Deprecated: use {PREFIX}_{name}_total"), label, values);
}

fn requests(registry: &mut Registry, tally: &Tally) {
    let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    counter(
        registry,
        "requests_served",
        "Requests received by this node that started a response stream",
        load(&tally.served),
    );
    counter(
        registry,
        "requests_refused",
        "Requests received by this node that were refused before a stream started",
        load(&tally.refused),
    );
    counter(
        registry,
        "requests_replaced",
        "Attempts that were retried elsewhere",
        load(&tally.replaced),
    );
    let help = "Times that a stream went on in another attempt";
    counter(registry, "requests_resumed", help, load(&tally.resumed));
    counter(registry, "requests_broken", "Streams that ended in failure", load(&tally.broken));
    let help = "Requests whose client left, or that ended at a stop string or their one tool call";
    counter(registry, "requests_cancelled", help, load(&tally.cancelled));
    counter(
        registry,
        "output_tokens",
        "Tokens generated for requests received by this node",
        load(&tally.output),
    );
    let values = SOURCES.into_iter().zip(tally.prompt.iter().map(load));
    let help = "Prompt tokens by source since start";
    totals(registry, ["input_tokens", "prompt_tokens"], help, "source", values);
}

fn engines(registry: &mut Registry, engines: &Engines) {
    let queues: Vec<_> = engines.running().map(|it| it.queue.stats()).collect();
    let waiting = queues.iter().map(|queue| queue.waiting).sum();
    gauge(registry, "queue_requests", "Requests waiting for an engine on this node", waiting);
    let tokens = queues.iter().map(|queue| queue.waiting_tokens).sum();
    gauge(registry, "queue_tokens", "Uncached prompt tokens of waiting requests", tokens);
    let preempted = queues.iter().map(|queue| queue.preempted).sum();
    counter(
        registry,
        "preemptions",
        "Attempts that gave their KV slots to a higher priority",
        preempted,
    );
    let running = queues.iter().map(|queue| queue.running).sum();
    gauge(registry, "running_requests", "Requests that hold a batch slot on this node", running);
    gauge(registry, "engines_up", "Engines of this node that are up", queues.len() as u64);
    let deaths = engines.all().values().map(|engine| engine.deaths).sum();
    counter(registry, "engine_deaths", "Times that an engine of this node died or hung", deaths);
}

fn members(registry: &mut Registry, members: &Members) {
    use MemberState::{Alive, Dead, Draining, Left, Suspect};
    let views = members.views.read();
    let count = |state| views.values().filter(|view| view.state == state).count() as u64;
    let states =
        [Alive, Suspect, Draining, Left, Dead].map(|state| (state_name(state), count(state)));
    labelled(registry, "members", "Members by state as this node sees them", "state", states);
}

fn counters<'a>(
    registry: &mut Registry,
    name: &str,
    help: &str,
    label: &'static str,
    values: impl IntoIterator<Item = (&'a str, u64)>,
) {
    let family = Family::<[(&'static str, String); 1], Counter>::default();
    for (key, value) in values {
        family.get_or_create(&[(label, key.to_owned())]).inc_by(value);
    }
    registry.register(name, help, family);
}

fn retention(registry: &mut Registry, stores: &[kvstore::Stats]) {
    type Pair = [(&'static str, &'static str); 2];
    let (classes, removed) = (Family::<Pair, Gauge>::default(), Family::<Pair, Counter>::default());
    let tiers =
        || stores.iter().flat_map(|stats| &stats.tiers).map(|tier| (tier_name(tier.tier), tier));
    for (name, tier) in tiers() {
        for (class, blocks) in CLASSES.into_iter().zip(tier.classes) {
            classes.get_or_create(&[("tier", name), ("class", class)]).inc_by(blocks.into());
        }
        for (reason, blocks) in kvstore::Removal::ALL.into_iter().zip(tier.removed) {
            removed.get_or_create(&[("tier", name), ("reason", reason)]).inc_by(blocks);
        }
    }
    registry.register("blocks_by_class", "Blocks held by tier and class", classes);
    registry.register("evictions", "Blocks that left a tier, by reason", removed);
    labelled(
        registry,
        "blocks_pinned",
        "Pinned blocks by tier",
        "tier",
        tiers().map(|(name, it)| (name, it.pinned.into())),
    );
    counters(
        registry,
        "pins_refused",
        "Pins of blocks beyond the budget",
        "tier",
        tiers().map(|(name, it)| (name, it.pins_refused)),
    );
    let sum =
        |of: fn(&kvstore::Counters) -> u64| stores.iter().map(|it| of(&it.counters)).sum::<u64>();
    let hits = [
        ("gpu", sum(|c| c.engine_tokens)),
        ("dram", sum(|c| c.dram_tokens)),
        ("nvme", sum(|c| c.nvme_tokens)),
        ("peer", sum(|c| c.peer_tokens)),
        ("miss", sum(|c| c.uncached_tokens)),
    ];
    counters(
        registry,
        "cache_tokens",
        "Prompt tokens of requests that ran here, by where they were found",
        "source",
        hits,
    );
    let fetched = [
        ("verified", sum(|c| c.fetch_verified)),
        ("absent", sum(|c| c.fetch_absent)),
        ("corrupt", sum(|c| c.fetch_corrupt)),
        ("failed", sum(|c| c.fetch_failed)),
    ];
    counters(
        registry,
        "fetch_blocks",
        "Blocks asked of peers and the bucket, by outcome",
        "result",
        fetched,
    );
    let again = sum(|c| c.fetch_fallbacks);
    counter(
        registry,
        "fetch_fallbacks",
        "Blocks that a fetch did not bring and that were sought elsewhere",
        again,
    );
    let ahead = super::report::prefetched(stores);
    counters(
        registry,
        "prefetch_blocks",
        "Blocks that were read ahead of need, by outcome",
        "result",
        ahead,
    );
    let stops = [
        ("hotter_blocks", sum(|c| c.prefetch_held_back)),
        ("too_many", sum(|c| c.prefetch_refused)),
    ];
    counters(
        registry,
        "prefetch_stops",
        "Times that a prefetch paused or was refused",
        "reason",
        stops,
    );
    counter(
        registry,
        "uploads_skipped",
        "Blocks that the bucket was too slow for",
        sum(|c| c.uploads_skipped),
    );
}

fn store(registry: &mut Registry, stores: &[kvstore::Stats]) {
    let sum = |of: fn(&kvstore::Stats) -> usize| stores.iter().map(of).sum::<usize>() as u64;
    let blocks = stores
        .iter()
        .flat_map(|stats| &stats.tiers)
        .map(|tier| (tier_name(tier.tier), u64::from(tier.blocks)));
    labelled(registry, "blocks", "Blocks held by tier", "tier", blocks);
    gauge(registry, "leases", "Active leases on KV block slots", sum(|it| it.leases));
    let help = "Requests waiting for another request's prefill";
    gauge(registry, "prefill_waiting", help, sum(|it| it.prefill_waiting));
    let help = "Requests that waited for another request's prefill since start";
    counter(
        registry,
        "prefill_waits",
        help,
        stores.iter().map(|it| it.counters.prefill_waits).sum(),
    );
    let help = "Blocks in DRAM that no longer matched their digest, and were dropped";
    counter(registry, "dram_corrupt", help, stores.iter().map(|it| it.counters.dram_corrupt).sum());
    gauge(registry, "store_operations", "Block operations in progress", sum(|it| it.operations));
    gauge(registry, "peer_reads", "Block reads by peers in progress", sum(|it| it.reads));
}

fn records(registry: &mut Registry, held: &state::Stats, c: &state::Counters) {
    gauge(registry, "records", "Replicated records stored on this node", held.records);
    gauge(
        registry,
        "records_deleted",
        "Tombstones of deleted records stored on this node",
        held.deletions,
    );
    gauge(
        registry,
        "records_bytes",
        "Bytes of replicated record values stored on this node",
        held.bytes,
    );
    gauge(
        registry,
        "record_calls",
        "Record reads and writes in progress that this node coordinates",
        held.ops,
    );
    let writes = [("safe", c.safe), ("degraded", c.degraded), ("failed", c.not_kept)];
    let help = "Record writes received by this node since start, by outcome";
    totals(registry, ["replicated_record_writes", "record_writes"], help, "result", writes);
    let events = [
        ("reads", c.gets),
        ("unconfirmed", c.unconfirmed),
        ("unavailable", c.unavailable),
        ("acks", c.acks),
        ("retries", c.retries),
        ("read_repairs", c.read_repairs),
        ("mismatches", c.mismatches),
        ("pushed", c.pushed),
        ("taken", c.taken),
        ("handed_over", c.handed_over),
        ("expired", c.expired),
        ("evicted", c.evicted),
        ("refused", c.refused),
        ("disk_failed", c.disk_failed),
        ("improper", c.improper + c.strangers),
    ];
    let help = "Replicated record events on this node since start";
    totals(registry, ["replicated_record_events", "record_events"], help, "event", events);
}

fn disk(registry: &mut Registry, stores: &[kvstore::Stats]) {
    let sum =
        |of: fn(&kvstore::Counters) -> u64| stores.iter().map(|it| of(&it.counters)).sum::<u64>();
    let writes = [
        ("durable", sum(|c| c.nvme_written)),
        ("failed", sum(|c| c.nvme_write_failed)),
        ("refused_class", sum(|c| c.nvme_refused_class)),
        ("refused_busy", sum(|c| c.nvme_refused_busy)),
        ("refused_pinned", sum(|c| c.nvme_refused_pinned)),
        ("refused_unread", sum(|c| c.nvme_refused_unread)),
        ("skipped", sum(|c| c.nvme_skipped)),
    ];
    let help = "NVMe block writes since start, by outcome";
    totals(registry, ["nvme_block_writes", "nvme_writes"], help, "result", writes);
    let reads = [
        ("verified", sum(|c| c.nvme_verified)),
        ("corrupt", sum(|c| c.nvme_corrupt)),
        ("failed", sum(|c| c.nvme_failed)),
        ("late", sum(|c| c.nvme_late)),
    ];
    let help = "NVMe block reads since start, by outcome";
    totals(registry, ["nvme_block_reads", "nvme_reads"], help, "result", reads);
    counter(
        registry,
        "nvme_found",
        "Blocks recovered from NVMe after a restart",
        sum(|c| c.nvme_found),
    );
    let staged = "Blocks loaded from NVMe for peers";
    counter(registry, "nvme_staged", staged, sum(|c| c.read_staged));
}

fn disk_state(registry: &mut Registry, status: &NvmeStatus) {
    let quarantined = u64::from(matches!(status.state, NvmeState::Quarantined(_)));
    gauge(
        registry,
        "nvme_quarantined",
        "1 while the NVMe disk is quarantined after a failure",
        quarantined,
    );
    counter(registry, "nvme_quarantines", "Times the NVMe disk failed", status.quarantines);
    gauge(registry, "nvme_bytes", "Bytes of the NVMe tier's data files", status.data_bytes);
    gauge(
        registry,
        "nvme_limit_bytes",
        "Size limit of the NVMe tier's data files in bytes",
        status.limit,
    );
    gauge(registry, "nvme_index_bytes", "Bytes of the NVMe tier's index", status.index_bytes);
    let written = status.counters.data_bytes;
    counter(registry, "nvme_written_bytes", "Bytes of blocks written to NVMe", written);
    counter(
        registry,
        "nvme_read_bytes",
        "Bytes of blocks read from NVMe",
        status.counters.read_bytes,
    );
}

fn paths(registry: &mut Registry, paths: &[PathStats]) {
    let over =
        |name| paths.iter().filter(|path| path.via.map(Via::name) == Some(name)).count() as u64;
    let count = |of: fn(&PathStats) -> u64| paths.iter().map(of).sum::<u64>();
    let values = Via::NAMES.map(|name| (name, over(name)));
    labelled(registry, "paths", "Peers by the transport last used to reach them", "via", values);
    let used: Vec<_> =
        paths.iter().filter_map(super::status::block_path).map(|it| it.via).collect();
    let names = [Carrier::Encrypted, Carrier::Plain, Carrier::Rdma].map(Carrier::name).into_iter();
    let names = names.chain(Via::NAMES);
    let values = names.map(|name| (name, used.iter().filter(|it| *it == name).count() as u64));
    labelled(registry, "bulk_paths", "Peers by what carried their last large fetch", "via", values);
    gauge(
        registry,
        "paths_missing",
        "Peers that cannot be reached, and get no requests",
        count(|it| it.no_path.into()),
    );
    let slower = count(|it| it.bulk.as_ref().is_some_and(|it| it.why.is_some()).into());
    gauge(
        registry,
        "block_paths_degraded",
        "Peers whose blocks come on a slower path than is configured",
        slower,
    );
    let held = paths.iter().filter(|path| path.quarantined_ms.is_some()).count() as u64;
    gauge(registry, "paths_quarantined", "Peers quarantined after failures", held);
    let blocked = count(|path| path.udp_blocked);
    counter(registry, "udp_blocked", "Fallbacks to TLS-TCP because QUIC got no response", blocked);
    let failures = count(|path| path.failures);
    counter(
        registry,
        "path_failures",
        "Times a peer did not answer or sent wrong blocks",
        failures,
    );
    let corrupt = count(|path| path.corrupt);
    counter(
        registry,
        "corrupt_blocks",
        "Blocks from peers that failed verification and were discarded",
        corrupt,
    );
    let fetched = count(|path| path.fetched_bytes);
    counter(registry, "fetched_bytes", "Bytes of blocks fetched from peers and verified", fetched);
}

pub(crate) async fn serve(State(sources): State<Arc<Sources>>) -> impl IntoResponse {
    let (entry, local) = (&sources.requests, &sources.requests.local);
    let mut registry = Registry::with_prefix(PREFIX);
    let series = local.monitor.series.lock().clone();
    series.register(&mut registry);
    requests(&mut registry, &entry.tally);
    let traces = ["sent", "dropped"]
        .into_iter()
        .zip(local.monitor.traces.counts.iter().map(|it| it.load(Ordering::Relaxed)));
    counters(
        &mut registry,
        "traces",
        "Traces for the OTLP collector, by outcome",
        "result",
        traces,
    );
    let stats = sources.records.stats().await;
    let warnings = sources
        .warnings(stats.as_ref().map(|it| &it.0))
        .map(|(subject, all)| (subject, all.len() as u64));
    let of_engines = local
        .engines
        .all()
        .into_values()
        .map(|it| ("engines", status::engine(&it, &local.on_demand).warnings.len() as u64));
    labelled(
        &mut registry,
        "warnings",
        "Warnings that `status` shows, by subject",
        "subject",
        warnings.into_iter().chain(of_engines),
    );
    let help = "For how long the block index has lacked changes that a living member is known to have made";
    registry.register(
        "index_lag_seconds",
        help,
        ConstGauge::new(sources.lag().await.as_ms() / 1e3),
    );
    let fallbacks = entry.python.load().as_deref().map_or(0, policy::Policy::fallbacks);
    counter(
        &mut registry,
        "policy_fallbacks",
        "Requests that the Python policy did not place in time",
        fallbacks,
    );
    let outdated = sources.outdated.all().map(|(part, warning)| (part, warning.is_some().into()));
    let help = "1 if what the node runs with differs from its files";
    labelled(&mut registry, "config_outdated", help, "part", outdated);
    members(&mut registry, &local.members);
    paths(&mut registry, &entry.transfer.paths());
    engines(&mut registry, &local.engines);
    let index = local.context.index.stats();
    gauge(&mut registry, "index_entries", "Entries of the block index", index.entries);
    gauge(&mut registry, "index_bytes", "Memory used by the block index in bytes", index.bytes);
    let stores = local.block_manager.stats().await;
    store(&mut registry, &stores);
    retention(&mut registry, &stores);
    if let Some(bucket) = &local.bucket {
        counters(
            &mut registry,
            "bucket_blocks",
            "Blocks of the bucket, by outcome",
            "result",
            bucket.store.counts(),
        );
    }
    disk(&mut registry, &stores);
    if let Some(status) = sources.disk().await {
        disk_state(&mut registry, &status);
    }
    if let Some((held, counted)) = stats {
        records(&mut registry, &held, &counted);
    }
    let mut text = String::new();
    if let Err(error) = encode(&mut text, &registry) {
        text = format!("# the metrics could not be written: {error}\n");
    }
    ([("content-type", "application/openmetrics-text; version=1.0.0; charset=utf-8")], text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::prompt::PromptSources;
    use std::collections::BTreeSet;

    #[test]
    fn running_totals_are_counters_and_released_names_stay() {
        let (mut registry, tally) = (Registry::default(), Tally::default());
        tally.add_prompt(&PromptSources { peer: 7, ..PromptSources::default() });
        requests(&mut registry, &tally);
        disk(&mut registry, &[]);
        records(&mut registry, &state::Stats::default(), &state::Counters::default());
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        for name in ["input_tokens_total", "prompt_tokens"] {
            assert!(text.contains(&format!("\n{name}{{source=\"peer\"}} 7\n")), "{text}");
        }
        let mut names = BTreeSet::new();
        for family in text.split("# HELP ").skip(1) {
            assert!(names.insert(family.split(' ').next().unwrap()), "{family}");
            assert!(!family.contains("since start") || family.contains(" counter\n"), "{family}");
        }
        for released in ["nvme_reads", "nvme_writes", "record_writes", "record_events"] {
            assert!(text.contains(&format!("\n{released}{{")), "{released}");
        }
    }
}
