//! Adds, restarts and removes engines. Each has a job that lasts from its loading to its end.

use crate::actors::tables::TablesRef;
use crate::catalog::Own;
use crate::clock::Clock;
use crate::cluster::heartbeat::Reporter;
use crate::cluster::members::Members;
use crate::config::{EngineConfig, Kind};
use crate::engines::loaded::{Context, Started, Starter};
use crate::engines::queue::Queue;
use crate::engines::relay::{Relay, sickness};
use crate::engines::table::{EngineInstance, Phase, Supervised};
use crate::engines::tiers::Tiers;
use crate::engines::{external, in_process, models};
use crate::events::{Event, Events};
use crate::jobs::Jobs;
use crate::weights::Weights;
use common::CliError;
use parking_lot::Mutex;
use protocol::event::MemberView;
use protocol::id::EngineId;
use protocol::op::EngineEvent;
use protocol::plan::Role;
use protocol::time::Span;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use wiring::Backoff;
use wiring::reload::{Lineup, Plan};
use wiring::standby::{In, Out};

/// Polling interval while an engine is being removed.
const DRAIN_POLL: Duration = Duration::from_millis(20);
/// The blocks of a removed engine stay so long, so that the streams that have moved can fetch them.
const LEND_FOR: Duration = Duration::from_secs(5);

pub(crate) struct Manager {
    pub(crate) lineup: Mutex<Lineup<EngineConfig>>,
    /// Held from the choice of an engine's DRAM pool until the block manager knows the engine.
    pub(crate) tiers: tokio::sync::Mutex<Tiers>,
    /// Places for the engines' events in the block manager's mailbox.
    pub(crate) mail: Arc<Semaphore>,
    pub(crate) reporter: Arc<Reporter>,
    pub(crate) members: Arc<Members>,
    pub(crate) tables: TablesRef,
    pub(crate) weights: Arc<Weights>,
    pub(crate) events: Events,
    pub(crate) jobs: Jobs,
    pub(crate) clock: Clock,
}

impl Manager {
    /// Begins to start and stop engines until those of the configuration run. Returns the names of the engines
    /// that start, and of those that stop.
    pub(crate) fn apply(self: &Arc<Self>) -> [Vec<String>; 2] {
        let engines = self.reporter.engines.all();
        let failed = engines.values().filter(|it| it.failed().is_some());
        self.replace(&failed.map(|it| it.id).collect::<Vec<_>>())
    }

    /// The same, with new engines in place of these.
    fn replace(self: &Arc<Self>, outdated: &[EngineId]) -> [Vec<String>; 2] {
        let (config, engines) = (self.reporter.config.load(), &self.reporter.engines);
        let (mut lineup, running) = (self.lineup.lock(), engines.all());
        // A role changes without a restart.
        let desired: Vec<_> = config
            .engine
            .0
            .iter()
            .map(|it| EngineConfig { role: Role::Auto, ..it.clone() })
            .collect();
        let Plan { stop, start } = lineup.plan(&desired, outdated);
        let stopping = stop.iter().filter_map(|id| running.get(id)).inspect(|it| it.stop.cancel());
        let stopping = stopping.filter(|it| it.failed().is_none()).map(Supervised::name).collect();
        let starting =
            start.into_iter().filter_map(|(id, settings)| self.add(id, settings)).collect();
        for (id, settings) in lineup.ids().zip(&config.engine.0) {
            engines.change(id, |engine| engine.role = settings.role);
        }
        [starting, stopping]
    }

    /// Brings the tiers in line with the engines and the configuration.
    pub(crate) async fn balance(&self) {
        if let Err(error) = self.tiers.lock().await.balance(&self.order()).await {
            tracing::error!("{}", error.line());
        }
    }

    fn order(&self) -> Vec<EngineId> {
        self.lineup.lock().ids().collect()
    }

    fn add(self: &Arc<Self>, id: EngineId, settings: EngineConfig) -> Option<String> {
        if settings.kind == Kind::None {
            if !settings.model.is_empty() {
                tracing::warn!(
                    "the model setting is ignored: a node without an engine serves the models of other nodes"
                );
            }
            return None;
        }
        let (stop, launcher) = (self.jobs.stop().child_token(), Arc::default());
        let engine = Supervised {
            id,
            kind: settings.kind,
            role: settings.role,
            phase: Phase::Loading,
            spec: None,
            instance: None,
            deaths: 0,
            failure: None,
            left_out: 0,
            stop: stop.clone(),
            launcher: Arc::clone(&launcher),
        };
        let (name, data_dir) = (engine.name(), self.reporter.config.load().node.data_dir.clone());
        self.reporter.engines.insert(engine);
        let context = Context { id, settings, data_dir, stop, launcher, clock: self.clock };
        self.jobs.run(&format!("engine-{}", id.0), self.clone().run(context));
        Some(name)
    }

    async fn run(self: Arc<Self>, context: Context) {
        let Reporter { engines, catalog, block_manager, pools, on_demand, .. } = &*self.reporter;
        let (id, stop) = (context.id, context.stop.clone());
        match self.start(context).await {
            Ok(Some((models, started, starter))) => {
                self.keep(models, started, starter, &stop).await;
            }
            Err(error) if !stop.is_cancelled() => {
                self.stop_server(id).await;
                on_demand.tell(id, In::Remove);
                self.weights.withdraw(id);
                engines.change(id, |engine| engine.phase = Phase::Failed(error));
                // A node whose only engine does not start ends with that error.
                if id.0 > 0 || engines.all().len() > 1 {
                    engines.all()[&id].warnings(pools).for_each(|it| tracing::error!("{it}"));
                }
                self.balance().await;
                stop.cancelled().await;
            }
            _ => {}
        }
        if self.jobs.stop().is_cancelled() {
            return;
        }
        engines.down(id, None);
        block_manager.send(kvstore::In::Engine(id, EngineEvent::Died("it was removed".into())));
        // The catalog takes every engine in a view for another node's.
        let is_offered = |view: &MemberView| view.offers().any(|it| it.engine == id);
        while self.members.view_of(&self.members.id, is_offered) == Some(true) {
            tokio::time::sleep(DRAIN_POLL).await;
        }
        catalog.remove(id, &self.members.views.read());
        self.stop_server(id).await;
        on_demand.tell(id, In::Remove);
        self.weights.withdraw(id);
        engines.remove(id);
        tracing::info!(engine = id.0, "the engine is removed");
        tokio::time::sleep(LEND_FOR).await;
        self.balance().await;
    }

    /// Returns when nothing is left of an engine's server, if the node started it.
    async fn stop_server(&self, id: EngineId) {
        let launcher =
            self.reporter.engines.all().get(&id).and_then(|it| it.launcher.get().cloned());
        if let Some(launcher) = launcher {
            launcher.stop().await;
        }
    }

    /// `None` if the engine is removed while it loads.
    async fn start(
        &self,
        mut context: Context,
    ) -> Result<Option<(Vec<Own>, Started, Starter)>, CliError> {
        let (stop, model) = (context.stop.clone(), models::wanted(&context.settings).to_owned());
        let load = async {
            self.weights.provide(context.id, &mut context.settings).await?;
            self.reporter.engines.stopped().await;
            if let Some(settings) = context.settings.on_demand() {
                self.reporter.on_demand.tell(context.id, In::Add(settings));
                self.reporter.on_demand.told(context.id, Out::Start).await;
            }
            let load = move || match context.settings.kind {
                Kind::Guest(kind) => external::load(kind, context),
                _ => in_process::load(context),
            };
            spawn_blocking(load)
                .await
                .map_err(|_| CliError::bug(format!("loading {model} panicked")))?
        };
        let Some(loaded) = stop.run_until_cancelled(load).await.transpose()? else {
            return Ok(None);
        };
        let started = self.tiers.lock().await.start(loaded, &self.order()).await?;
        kernels::release_free_memory();
        // Blocks from before the start may have been purged meanwhile.
        let has_bucket = !self.reporter.config.load().bucket.url.is_empty();
        if has_bucket || self.reporter.block_manager.blocks().await[2] > 0 {
            self.tables.catch_up_on_purges().await;
        }
        Ok(Some(started))
    }

    /// Keeps an engine in service until it is removed and has drained.
    async fn keep(
        self: &Arc<Self>,
        models: Vec<Own>,
        started: Started,
        starter: Starter,
        stop: &CancellationToken,
    ) {
        let Reporter { engines, catalog, block_manager, pools, config, on_demand, .. } =
            &*self.reporter;
        let (id, spec) = (started.engine.spec().engine, Arc::new(started.engine.spec().clone()));
        let left_out =
            catalog.add(models, config.load().engine.0.len(), &self.members.views.read());
        engines.change(id, |engine| (engine.spec, engine.left_out) = (Some(spec), left_out));
        engines.all()[&id].warnings(pools).for_each(|it| tracing::error!("{it}"));
        self.weights.settle(id);
        let (mut next, mut backoff) = (Some(started), Backoff::default());
        while let Some(started) = next {
            let stopping = stop.child_token();
            let (began, death) = (self.clock.now(), self.serve(started, &stopping));
            on_demand.tell(id, In::Started);
            self.reporter.report().await;
            let drained = async {
                stop.run_until_cancelled(on_demand.told(id, Out::Stop)).await;
                stopping.cancel();
                self.drain(id).await;
            };
            let why = tokio::select! {
                why = death => Some(why),
                () = drained => None,
            };
            match why.clone() {
                Some(reason) => self.events.publish(Event::EngineDied { engine: id.0, reason }),
                None if stop.is_cancelled() => return,
                None => tracing::info!(engine = id.0, "the engine stops until it is needed"),
            }
            engines.down(id, why.clone());
            let died = EngineEvent::Died(why.unwrap_or_else(|| "it was stopped".into()));
            block_manager.send(kvstore::In::Engine(id, died));
            // Waits for the block manager, so no operation for the old engine reaches the new one.
            self.reporter.report().await;
            let wait = backoff.after(self.clock.now().since(began));
            let again = async {
                match on_demand.state(id) {
                    Some(_) => Some(self.start_on_demand(id, &starter).await),
                    None => self.restart(id, &starter, wait).await,
                }
            };
            next = stop.run_until_cancelled(again).await.flatten();
        }
    }

    /// Frees all that an engine holds, and starts it when it is needed.
    async fn start_on_demand(&self, id: EngineId, starter: &Starter) -> Started {
        let Reporter { engines, block_manager, on_demand, .. } = &*self.reporter;
        loop {
            self.stop_server(id).await;
            kernels::release_free_memory();
            on_demand.tell(id, In::Stopped);
            self.reporter.report().await;
            on_demand.told(id, Out::Start).await;
            tracing::info!(engine = id.0, "the engine is needed, and starts");
            self.reporter.report().await;
            let (starter, mut is_late) = (starter.clone(), false);
            let give_up = async {
                on_demand.told(id, Out::Stop).await;
                is_late = true;
                loop {
                    self.stop_server(id).await;
                    tokio::time::sleep(DRAIN_POLL).await;
                }
            };
            let started = tokio::select! {
                started = spawn_blocking(move || starter()) => started,
                never = give_up => never,
            };
            let why = match started.map_err(CliError::bug).flatten() {
                Ok(Some(started)) => {
                    block_manager.send(kvstore::In::EngineUp(id));
                    return started;
                }
                Err(error) if !is_late => error.line(),
                _ => "it did not come up in ten times its usual time; see its log".into(),
            };
            tracing::warn!(engine = id.0, reason = why, "the engine did not start");
            engines.down(id, Some(why));
        }
    }

    /// Returns when the requests of an engine that stops have moved or ended, or `node.drain_s` is over.
    async fn drain(&self, id: EngineId) {
        // Entry nodes move their streams when they see that the engine is no longer offered.
        self.reporter.report().await;
        let requests =
            || self.reporter.engines.instance(id).map_or(0, |it| it.queue.stats().requests());
        let drained = async {
            while requests() > 0 {
                tokio::time::sleep(DRAIN_POLL).await;
            }
        };
        let within = Duration::from_secs(self.reporter.config.load().node.drain_s.into());
        if tokio::time::timeout(within, drained).await.is_err() {
            tracing::warn!(
                engine = id.0,
                "stopping the engine with {} unfinished requests",
                requests()
            );
        }
    }

    /// Tries until it starts, the first time after `wait`. `None` if a new engine replaces it.
    async fn restart(
        self: &Arc<Self>,
        id: EngineId,
        starter: &Starter,
        mut wait: Span,
    ) -> Option<Started> {
        let mut last = String::new();
        loop {
            tokio::time::sleep(Duration::from_nanos(wait.0)).await;
            let (starter, tried) = (starter.clone(), self.clock.now());
            let why = match spawn_blocking(move || starter()).await {
                Ok(Ok(None)) => {
                    tracing::info!(
                        engine = id.0,
                        "the engine's server has changed; loading it anew"
                    );
                    self.replace(&[id]);
                    return None;
                }
                Ok(Ok(started)) => {
                    self.reporter.block_manager.send(kvstore::In::EngineUp(id));
                    tracing::info!(engine = id.0, "the engine is up again");
                    return started;
                }
                Ok(Err(error)) => error.line(),
                Err(panic) => panic.to_string(),
            };
            wait = Backoff::after_failed_start(self.clock.now().since(tried));
            if why != last {
                tracing::warn!(engine = id.0, reason = why, "the engine is still down");
                last.clone_from(&why);
            }
            self.reporter.engines.down(id, Some(why));
        }
    }

    /// Registers an instance at once. The future says why it ended.
    fn serve(
        &self,
        started: Started,
        stop: &CancellationToken,
    ) -> impl Future<Output = String> + use<> {
        let Started { engine, events, admission } = started;
        let ((release, releases), queue) =
            (mpsc::unbounded_channel(), Queue::new(admission, self.clock));
        let id = engine.spec().engine;
        let instance =
            Arc::new(EngineInstance::new(engine, queue, release, stop.clone(), self.jobs.stop()));
        self.reporter.engines.change(id, |engine| {
            (engine.phase, engine.instance) = (Phase::Started, Some(instance.clone()));
        });
        let (mail, block_manager) = (self.mail.clone(), self.reporter.block_manager.clone());
        async move {
            let relay = Relay {
                engine: id,
                mail: &mail,
                load: |load| instance.note_load(load),
                store: |input, permit| block_manager.send_with(input, permit),
            };
            tokio::select! {
                why = relay.run(events, releases) => why,
                why = sickness(|| instance.engine.health()) => why,
            }
        }
    }
}
