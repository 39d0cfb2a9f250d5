//! Tells the audit log which blocks have left the cache, and which pins found no budget.

use crate::actors::block_manager::BlockManagerRef;
use crate::admin::types::tier_name;
use crate::events::{Event, Events};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const REPORT_EVERY: Duration = Duration::from_secs(60);

pub(crate) struct Removals {
    /// The totals by tier and reason at the last event.
    reported: Mutex<BTreeMap<String, u64>>,
    block_manager: BlockManagerRef,
    events: Events,
}

impl Removals {
    pub(crate) fn new(block_manager: BlockManagerRef, events: Events) -> Self {
        Self { reported: Mutex::default(), block_manager, events }
    }

    /// Publishes those since the last time.
    pub(crate) async fn report(&self) {
        let (mut totals, stores) =
            (BTreeMap::<String, u64>::new(), self.block_manager.stats().await);
        let tiers = || stores.iter().flat_map(|stats| &stats.tiers);
        for tier in tiers() {
            let counts = kvstore::Removal::ALL.into_iter().zip(tier.removed);
            for (why, count) in counts.chain([("pin_refused", tier.pins_refused)]) {
                *totals.entry(format!("{}_{why}", tier_name(tier.tier))).or_default() += count;
            }
        }
        let mut reported = self.reported.lock();
        let since = |(what, total): (String, u64)| {
            let more = total.saturating_sub(reported.insert(what.clone(), total).unwrap_or(0));
            (more > 0).then_some((what, more))
        };
        let blocks: BTreeMap<_, _> = totals.into_iter().filter_map(since).collect();
        if !blocks.is_empty() {
            let max_age_late_ms =
                tiers().map(|tier| tier.overdue).max().unwrap_or_default().as_ms();
            self.events.publish(Event::Retention { blocks, max_age_late_ms });
        }
    }

    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            tokio::time::sleep(REPORT_EVERY).await;
            self.report().await;
        }
    }
}
