//! What one node adds to a snapshot of the cluster.

use crate::actors::messages::BlockCall;
use crate::admin::sources::Sources;
use crate::admin::status;
use crate::admin::types::view::{EventRow, RequestRow, TierRow, Tokens};
use crate::admin::types::{CLASSES, tier_name};
use crate::monitor::history::Window;
use crate::monitor::series::by_source;
use frontend::{Ended, Record};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// Most requests of one report.
pub(crate) const ROWS_MAX: usize = 50;

#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub(crate) struct Report {
    pub(crate) warnings: Vec<String>,
    pub(crate) window: Window,
    pub(crate) tiers: Vec<TierRow>,
    pub(crate) prefetch: BTreeMap<String, u64>,
    pub(crate) requests: Vec<RequestRow>,
    pub(crate) events: Vec<EventRow>,
}

fn row(record: &Record, node: &str) -> RequestRow {
    let ms = |time: Duration| time.as_micros() as f64 / 1e3;
    RequestRow {
        id: record.id.map(|it| it.to_string()).unwrap_or_default(),
        age_s: record.arrived.elapsed().as_secs_f64(),
        entry_node: node.into(),
        serving_node: record.serving().map(|it| it.node.to_string()),
        model: record.model.clone(),
        tenant: record.tenant.as_ref().map(|it| it.0.clone()).unwrap_or_default(),
        session: record.session.as_ref().map(|it| it.as_str().into()),
        outcome: record.ended.map_or("running", Ended::name).into(),
        prompt_tokens: Tokens::from(by_source(&record.prompt)),
        output_tokens: record.output,
        ttft_ms: record.ttft.map(ms),
        duration_ms: record.duration.map(ms),
        miss: record.miss(),
    }
}

/// Blocks that were read ahead of need, by outcome.
pub(crate) fn prefetched(stores: &[kvstore::Stats]) -> [(&'static str, u64); 4] {
    let sum = |of: fn(&kvstore::Counters) -> u64| stores.iter().map(|it| of(&it.counters)).sum();
    [
        ("used", sum(|c| c.prefetch_used)),
        ("late", sum(|c| c.prefetch_late)),
        ("wasted", sum(|c| c.prefetch_wasted)),
        ("failed", sum(|c| c.prefetch_failed)),
    ]
}

fn tier(stats: &kvstore::TierStats) -> TierRow {
    let named = |(name, count): (&str, u64)| (count > 0).then(|| (name.to_owned(), count));
    TierRow {
        tier: tier_name(stats.tier).into(),
        blocks: stats.blocks.into(),
        slots: stats.slots.total().into(),
        pinned: stats.pinned.into(),
        classes: CLASSES.into_iter().zip(stats.classes.map(u64::from)).filter_map(named).collect(),
        evictions: kvstore::Removal::ALL.into_iter().zip(stats.removed).filter_map(named).collect(),
        tenants: BTreeMap::new(),
    }
}

pub(crate) async fn of(sources: &Sources, step_s: u32, rows: usize) -> Report {
    let (local, rows) = (&sources.requests.local, rows.min(ROWS_MAX));
    let (stores, tenants, records) = tokio::join!(
        local.block_manager.stats(),
        local.block_manager.ask(BlockCall::Tenants),
        sources.records.stats()
    );
    let owned = tenants.unwrap_or_default().into_iter().map(|(tier, tenant, blocks)| TierRow {
        tier: tier_name(tier).into(),
        tenants: [(tenant.0, blocks)].into(),
        ..TierRow::default()
    });
    let of_engines = local
        .engines
        .all()
        .into_values()
        .flat_map(|it| status::engine(&it, &local.on_demand).warnings);
    let (node, warnings) =
        (local.members.id.to_string(), sources.warnings(records.as_ref().map(|it| &it.0)));
    let window = local.monitor.history.lock().window(local.monitor.now(), step_s);
    Report {
        warnings: warnings.into_iter().flat_map(|it| it.1).chain(of_engines).collect(),
        window,
        tiers: TierRow::sum(stores.iter().flat_map(|it| &it.tiers).map(tier).chain(owned)),
        prefetch: prefetched(&stores).map(|(name, count)| (name.into(), count)).into(),
        requests: sources
            .requests
            .journal
            .latest(rows)
            .iter()
            .filter_map(|it| it.with(|it| row(it, &node)))
            .collect(),
        events: sources.feed.latest(&node, rows),
    }
}
