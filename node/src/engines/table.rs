//! The engines of this node, each with its running instance.

use crate::blocks::pools::Pools;
use crate::config::{Kind, MODELS_MAX};
use crate::engines::queue::Queue;
use common::CliError;
use engine::{Engine, Launcher};
use frontend::Loading;
use parking_lot::Mutex;
use protocol::event::EngineLoad;
use protocol::id::EngineId;
use protocol::op::{EngineSpec, LeaseId};
use protocol::plan::Role;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

/// An engine from its start to its death.
pub(crate) struct EngineInstance {
    pub(crate) engine: Arc<dyn Engine>,
    /// It ends with the instance, so that a hung engine keeps no batch slots from the next.
    pub(crate) queue: Queue,
    /// Leases that the engine has given up; at most one message for each.
    pub(crate) releases: mpsc::UnboundedSender<LeaseId>,
    /// The engine's last report; `None` until it has measured its speed.
    load: Mutex<Option<EngineLoad>>,
    /// Set by each attempt, which may be over before anybody looks.
    pub(crate) was_used: AtomicBool,
    death: OnceLock<String>,
    stopping: CancellationToken,
    ended: CancellationToken,
}

impl EngineInstance {
    /// It takes no new work after `stopping`, and ends with `stop` at the latest.
    pub(crate) fn new(
        engine: Arc<dyn Engine>,
        queue: Queue,
        releases: mpsc::UnboundedSender<LeaseId>,
        stopping: CancellationToken,
        stop: &CancellationToken,
    ) -> Self {
        let (load, death, ended) = (Mutex::default(), OnceLock::new(), stop.child_token());
        Self { engine, queue, releases, load, was_used: false.into(), death, stopping, ended }
    }

    fn reported(&self) -> Option<EngineLoad> {
        *self.load.lock()
    }

    pub(crate) fn is_measured(&self) -> bool {
        self.reported().is_some()
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.is_cancelled()
    }

    pub(crate) fn note_load(&self, load: EngineLoad) {
        *self.load.lock() = Some(load);
        if let Some(tokens) = self.engine.tokens_max() {
            self.queue.tell(router::admission::In::Tokens(tokens));
        }
    }

    /// The engine's own load, and what waits for it.
    pub(crate) fn load(&self) -> EngineLoad {
        let total_blocks = self.engine.spec().slots;
        let unmeasured = EngineLoad { total_blocks, ..EngineLoad::default() };
        self.queue.stats().add_to(self.reported().unwrap_or(unmeasured))
    }

    /// Waits for its end: why the engine died, or `None` if it was stopped.
    pub(crate) async fn ended(self: Arc<Self>) -> Option<String> {
        self.ended.child_token().cancelled_owned().await;
        self.death.get().cloned()
    }
}

#[derive(Clone)]
pub(crate) enum Phase {
    Loading,
    /// It has started once, and is restarted when it dies.
    Started,
    /// It did not start. The next reload tries again.
    Failed(CliError),
}

/// An engine from the reload that adds it, through all its restarts, until it has stopped.
#[derive(Clone)]
pub(crate) struct Supervised {
    pub(crate) id: EngineId,
    pub(crate) kind: Kind,
    pub(crate) role: Role,
    pub(crate) phase: Phase,
    /// As it first started.
    pub(crate) spec: Option<Arc<EngineSpec>>,
    /// `None` while it is down.
    pub(crate) instance: Option<Arc<EngineInstance>>,
    /// How often it died.
    pub(crate) deaths: u64,
    /// Why it last died or did not restart.
    pub(crate) failure: Option<String>,
    /// LoRA adapters for which the node has no room.
    pub(crate) left_out: usize,
    pub(crate) stop: CancellationToken,
    pub(crate) launcher: Arc<OnceLock<Arc<Launcher>>>,
}

impl Supervised {
    pub(crate) fn name(&self) -> String {
        format!("{}/{}", self.spec.as_ref().map_or(self.kind.name(), |it| &it.kind), self.id.0)
    }

    /// Why it did not start.
    pub(crate) fn failed(&self) -> Option<&CliError> {
        if let Phase::Failed(error) = &self.phase { Some(error) } else { None }
    }

    /// Until it has measured its speed, nothing is placed on it.
    pub(crate) fn is_loading(&self) -> bool {
        let unmeasured =
            self.deaths == 0 && self.instance.as_ref().is_some_and(|it| !it.is_measured());
        (matches!(self.phase, Phase::Loading) || unmeasured) && !self.stop.is_cancelled()
    }

    /// Why it did not start, or what it cannot do.
    pub(crate) fn warnings(&self, pools: &Pools) -> impl Iterator<Item = String> + use<> {
        let Self { id, left_out, .. } = self;
        let failed = self.failed().map(|error| {
            format!(
                "engine {} did not start: {}, then run `dynamo-node reload`",
                id.0,
                error.line()
            )
        });
        let adapters = (*left_out > 0).then(|| {
            format!(
                "{left_out} LoRA adapters are not served: a node has at most {MODELS_MAX} models"
            )
        });
        let dram = self.spec.as_ref().and_then(|spec| {
            kvstore::dram_warning(*id, &spec.storage, pools.share(spec.storage.id())?)
        });
        [failed, adapters, dram].into_iter().flatten()
    }
}

type Table = BTreeMap<EngineId, Supervised>;

/// All engines of this node.
#[derive(Default)]
pub(crate) struct Engines(watch::Sender<Table>);

impl Engines {
    /// All of them, as they are now.
    pub(crate) fn all(&self) -> Table {
        self.0.borrow().clone()
    }

    /// Those that are up.
    pub(crate) fn running(&self) -> impl Iterator<Item = Arc<EngineInstance>> + use<> {
        let running: Vec<_> =
            self.0.borrow().values().filter_map(|it| it.instance.clone()).collect();
        running.into_iter()
    }

    /// One, if it is up.
    pub(crate) fn instance(&self, id: EngineId) -> Option<Arc<EngineInstance>> {
        self.0.borrow().get(&id)?.instance.clone()
    }

    /// Attempts that run on them or wait for them.
    pub(crate) fn attempts(&self) -> u64 {
        self.running().map(|it| it.queue.stats().requests()).sum()
    }

    /// The quickest kind of those that are loading.
    pub(crate) fn loading(&self) -> Option<Loading> {
        let kind = |engine: &Supervised| match engine.kind {
            Kind::Guest(_) => Loading::Server,
            _ => Loading::InProcess,
        };
        self.0.borrow().values().filter(|it| it.is_loading()).map(kind).min()
    }

    /// Waits until all that were removed have stopped.
    pub(crate) async fn stopped(&self) {
        let _ =
            self.0.subscribe().wait_for(|all| all.values().all(|it| !it.stop.is_cancelled())).await;
    }

    pub(super) fn insert(&self, engine: Supervised) {
        self.0.send_modify(|all| drop(all.insert(engine.id, engine)));
    }

    pub(super) fn remove(&self, id: EngineId) {
        self.0.send_modify(|all| drop(all.remove(&id)));
    }

    pub(super) fn change(&self, id: EngineId, change: impl FnOnce(&mut Supervised)) {
        self.0.send_modify(|all| all.get_mut(&id).map_or((), change));
    }

    /// An engine has died or did not restart, for the reason `why`; or it is stopped. Its attempts end.
    pub(super) fn down(&self, id: EngineId, why: Option<String>) {
        self.change(id, |engine| {
            engine.failure.clone_from(&why);
            if let Some(instance) = engine.instance.take() {
                engine.deaths += u64::from(why.is_some());
                let _ = why.map(|why| instance.death.set(why));
                instance.ended.cancel();
            }
        });
    }
}
