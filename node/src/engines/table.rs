//! The engines of this node, each with its running instance.

use crate::engines::queue::Queue;
use engine::Engine;
use parking_lot::{Mutex, RwLock};
use protocol::event::EngineLoad;
use protocol::id::EngineId;
use protocol::op::{EngineSpec, LeaseId};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use tokio::sync::mpsc;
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
    death: OnceLock<String>,
    ended: CancellationToken,
}

impl EngineInstance {
    /// It ends with `stop` at the latest.
    pub(crate) fn new(
        engine: Arc<dyn Engine>,
        queue: Queue,
        releases: mpsc::UnboundedSender<LeaseId>,
        stop: &CancellationToken,
    ) -> Self {
        let (load, death, ended) = (Mutex::default(), OnceLock::new(), stop.child_token());
        Self { engine, queue, releases, load, death, ended }
    }

    fn reported(&self) -> Option<EngineLoad> {
        *self.load.lock()
    }

    pub(crate) fn note_load(&self, load: EngineLoad) {
        *self.load.lock() = Some(load);
    }

    /// The engine's own load, and what waits for it.
    pub(crate) fn load(&self) -> EngineLoad {
        let total_blocks = self.engine.spec().slots;
        self.queue
            .stats()
            .add_to(EngineLoad { total_blocks, ..self.reported().unwrap_or_default() })
    }

    /// Waits for its end: why the engine died, or `None` if the node stops.
    pub(crate) async fn ended(&self) -> Option<String> {
        self.ended.cancelled().await;
        self.death.get().cloned()
    }
}

/// An engine through all its restarts.
#[derive(Clone)]
pub(crate) struct Supervised {
    /// As it first started.
    pub(crate) spec: Arc<EngineSpec>,
    /// `None` while it is down.
    pub(crate) instance: Option<Arc<EngineInstance>>,
    /// How often it died.
    pub(crate) deaths: u64,
    /// Why it last died or did not start.
    pub(crate) failure: Option<String>,
}

/// All engines of this node.
#[derive(Default)]
pub(crate) struct Engines(RwLock<BTreeMap<EngineId, Supervised>>);

impl Engines {
    /// All of them, as they are now.
    pub(crate) fn all(&self) -> Vec<Supervised> {
        self.0.read().values().cloned().collect()
    }

    /// Those that are up.
    pub(crate) fn running(&self) -> impl Iterator<Item = Arc<EngineInstance>> + use<> {
        self.all().into_iter().filter_map(|engine| engine.instance)
    }

    /// One, if it is up.
    pub(crate) fn instance(&self, id: EngineId) -> Option<Arc<EngineInstance>> {
        self.0.read().get(&id)?.instance.clone()
    }

    /// Attempts that run on them or wait for them.
    pub(crate) fn attempts(&self) -> u64 {
        self.running().map(|it| it.queue.stats().requests()).sum()
    }

    /// Whether all that are up have measured their speed.
    pub(crate) fn are_measured(&self) -> bool {
        self.running().all(|instance| instance.reported().is_some())
    }

    /// An engine has started.
    pub(crate) fn up(&self, instance: Arc<EngineInstance>) {
        let spec = Arc::new(instance.engine.spec().clone());
        let mut engines = self.0.write();
        let entry = engines.entry(spec.engine);
        entry.or_insert(Supervised { spec, instance: None, deaths: 0, failure: None }).instance =
            Some(instance);
    }

    /// An engine has died, or did not start again. Its attempts end.
    pub(crate) fn down(&self, id: EngineId, why: String) {
        let mut engines = self.0.write();
        let Some(engine) = engines.get_mut(&id) else { return };
        engine.failure = Some(why.clone());
        if let Some(instance) = engine.instance.take() {
            engine.deaths += 1;
            let _ = instance.death.set(why);
            instance.ended.cancel();
        }
    }
}
