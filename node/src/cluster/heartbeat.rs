//! Tells gossip what this node's next heartbeat says.

use crate::actors::block_manager::BlockManagerRef;
use crate::actors::dispatch::Dispatcher;
use crate::actors::messages::TransferMessage;
use crate::blocks::pools::Pools;
use crate::catalog::Catalog;
use crate::cluster::members::Members;
use crate::config::{LiveConfig, NodeConfig};
use crate::drain::DrainState;
use crate::engines::standby::OnDemand;
use crate::engines::table::{Engines, Supervised};
use protocol::card::BlobDigest;
use protocol::event::EngineReport;
use protocol::plan::{EngineProfile, Profile, Standby, StandbyState};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use wiring::{Input, standby};

const REPORT_EVERY: Duration = Duration::from_millis(200);

pub(crate) struct Reporter {
    pub(crate) config: LiveConfig,
    pub(crate) pools: Arc<Pools>,
    pub(crate) engines: Arc<Engines>,
    pub(crate) on_demand: Arc<OnDemand>,
    pub(crate) members: Arc<Members>,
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

    fn standby(&self) -> Vec<Standby> {
        let offers = |Supervised { id, spec, stop, .. }: Supervised| {
            let (state, start) = self.on_demand.state(id).filter(|_| !stop.is_cancelled())?;
            let reports =
                self.catalog.reports(&spec?.report(BlobDigest([0; 32]), Default::default()));
            Some(reports.into_iter().map(move |report| Standby { report, state, start }))
        };
        self.engines.all().into_values().filter_map(offers).flatten().collect()
    }

    /// Tells the scheduler of the engines that run on demand what waits for them, here and in the site.
    fn note_demand(&self) {
        for Supervised { id, instance, .. } in self.engines.all().into_values() {
            if instance.is_some_and(|it| {
                it.was_used.swap(false, Ordering::Relaxed) || it.queue.stats().requests() > 0
            }) {
                self.on_demand.tell(id, standby::In::Used);
            }
            let is_next =
                self.on_demand.state(id).is_some_and(|(state, _)| state != StandbyState::Running)
                    && {
                        let views = self.members.views.read();
                        views
                            .get(&self.members.id)
                            .is_some_and(|own| standby::is_next(own, id, views.values()))
                    };
            self.on_demand.tell(id, standby::In::Next(is_next));
        }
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
            standby: self.standby(),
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
            self.note_demand();
            self.report().await;
            self.dispatcher.to_transfer_agent(TransferMessage::ReportPaths);
        }
    }
}
