//! Tells gossip what this node's next heartbeat says.

use crate::actors::block_manager::BlockManagerRef;
use crate::actors::dispatch::Dispatcher;
use crate::actors::messages::TransferMessage;
use crate::blocks::pools::Pools;
use crate::catalog::Catalog;
use crate::config::{LiveConfig, NodeConfig};
use crate::drain::DrainState;
use crate::engines::table::{Engines, Supervised};
use protocol::card::BlobDigest;
use protocol::event::EngineReport;
use protocol::plan::{EngineProfile, Profile};
use std::sync::Arc;
use std::time::Duration;
use wiring::Input;

const REPORT_EVERY: Duration = Duration::from_millis(200);

pub(crate) struct Reporter {
    pub(crate) config: LiveConfig,
    pub(crate) pools: Arc<Pools>,
    pub(crate) engines: Arc<Engines>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) block_manager: BlockManagerRef,
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) drain: Arc<DrainState>,
}

impl Reporter {
    pub(crate) fn engine_reports(&self) -> impl Iterator<Item = EngineReport> {
        let running = self.engines.running().filter(|it| !it.is_stopping());
        let reports = running.map(|it| it.engine.spec().report(BlobDigest([0; 32]), it.load()));
        reports.flat_map(|report| self.catalog.reports(&report))
    }

    fn profile(&self) -> Profile {
        let profile = |Supervised { role, spec, .. }: Supervised| {
            let spec = spec?;
            let dram = self.pools.share(spec.storage.id()).filter(|_| spec.shares_kv());
            Some(EngineProfile { engine: spec.engine, role, dram_blocks: dram.unwrap_or(0) })
        };
        let NodeConfig { labels, taints, .. } = &self.config.load().node;
        let engines = self.engines.all().into_values().filter_map(profile).collect();
        let nixl = self.engines.running().filter(|it| it.engine.has_nixl());
        let labels = labels
            .iter()
            .cloned()
            .chain(nixl.map(|it| Profile::nixl_label(it.engine.spec().engine)));
        Profile {
            labels: labels.take(Profile::LIST_MAX).collect(),
            taints: taints.clone(),
            engines,
        }
    }

    /// Reports once, after the block manager has handled all earlier messages.
    pub(crate) async fn report(&self) {
        let blocks = self.block_manager.blocks().await;
        self.dispatcher.send(Input::Gossip(gossip::In::Profile(Box::new(self.profile()))));
        self.dispatcher.send(Input::Gossip(gossip::In::Report {
            engines: self.engine_reports().collect(),
            owed_bytes: self.drain.work(0).owed_bytes,
            blocks,
            draining: self.drain.is_on(),
        }));
    }

    /// Reports a few times a second. The transfer agent does so at the same time, which saves a wake-up.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut every = tokio::time::interval(REPORT_EVERY);
        every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            every.tick().await;
            self.report().await;
            self.dispatcher.to_transfer_agent(TransferMessage::ReportPaths);
        }
    }
}
