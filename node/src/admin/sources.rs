//! What `status`, `/metrics` and snapshots read.

use crate::actors::messages::GossipCall;
use crate::actors::records::RecordsRef;
use crate::admin::feed::Feed;
use crate::outdated::Outdated;
use crate::requests::attempt::Local;
use crate::requests::entry::Requests;
use audit::Audit;
use protocol::time::Span;
use std::sync::Arc;
use std::time::Duration;
use tiers::nvme::{NvmeState, NvmeStatus};

/// Longest wait for the NVMe tier's figures: a disk that hangs must not hang `status`.
const DISK_WITHIN: Duration = Duration::from_secs(1);

pub(crate) struct Sources {
    pub(crate) requests: Arc<Requests>,
    pub(crate) records: RecordsRef,
    pub(crate) audit: Arc<Audit>,
    pub(crate) outdated: Outdated,
    pub(crate) feed: Arc<Feed>,
}

impl Sources {
    /// The figures of all NVMe tiers together; `None` without a tier, or when one does not answer.
    pub(crate) async fn disk(&self) -> Option<NvmeStatus> {
        let tiers = self.requests.local.block_manager.disks().await;
        let asked =
            tokio::task::spawn_blocking(move || tiers.iter().map(|tier| tier.status()).reduce(add));
        tokio::time::timeout(DISK_WITHIN, asked).await.ok()?.ok()?
    }

    /// For how long the index has been behind.
    pub(crate) async fn lag(&self) -> Span {
        let (caller, lag) = tokio::sync::oneshot::channel();
        self.requests
            .dispatcher
            .to_gossip(GossipCall::Lag(self.requests.local.clock.now(), caller));
        lag.await.unwrap_or_default()
    }

    /// The node's warnings by their subjects. Each engine has further ones of its own.
    pub(crate) fn warnings(
        &self,
        records: Option<&state::Stats>,
    ) -> [(&'static str, Vec<String>); 12] {
        let Requests { local, transfer, tenants, .. } = &*self.requests;
        let Local { members, engines, pools, bucket, monitor, .. } = &**local;
        let (all, reach, access) = (
            engines.all(),
            members.reach.read().warnings.clone(),
            members.access.borrow().warnings.clone(),
        );
        let displaced = records.map(|it| it.displaced).filter(|it| *it > 0).map(|count| {
            format!(
                "{count} records of stored responses were dropped for room since the start, from the largest tenants; \
                 raise http.responses_mib or lower http.responses_h"
            )
        });
        [
            ("sites", members.site_warnings()),
            ("members", reach),
            ("engines", all.values().flat_map(|engine| engine.warnings(pools)).collect()),
            (
                "overload",
                all.values()
                    .filter_map(|it| Some(it.instance.as_ref()?.queue.warning()?.into()))
                    .collect(),
            ),
            ("config", self.outdated.all().filter_map(|(_, warning)| warning).collect()),
            ("bucket", bucket.iter().flat_map(|it| it.store.warnings()).collect()),
            ("audit", Vec::from_iter(self.audit.failure())),
            ("transfer", Vec::from_iter(transfer.warning())),
            ("access", access),
            ("keys", Vec::from_iter(tenants.key_file_warning())),
            ("records", Vec::from_iter(displaced)),
            ("traces", Vec::from_iter(monitor.traces.warning())),
        ]
    }
}

fn add(mut sum: NvmeStatus, other: NvmeStatus) -> NvmeStatus {
    sum.slots += other.slots;
    sum.blocks += other.blocks;
    sum.data_bytes += other.data_bytes;
    sum.limit += other.limit;
    sum.index_bytes += other.index_bytes;
    sum.quarantines += other.quarantines;
    sum.counters.data_bytes += other.counters.data_bytes;
    sum.counters.read_bytes += other.counters.read_bytes;
    if let NvmeState::Quarantined(_) = other.state {
        sum.state = other.state;
    }
    sum
}
