//! Divides the DRAM and NVMe tiers equally among the storage namespaces of the engines, as these come and go.

use crate::actors::block_manager::BlockManagerRef;
use crate::actors::messages::BlockCall;
use crate::blocks::purges::Purges;
use crate::catalog::Own;
use crate::clock::Clock;
use crate::cluster::heartbeat::Reporter;
use crate::cluster::members::Members;
use crate::config::Config;
use crate::engines::loaded::{Loaded, Started, Starter};
use crate::engines::nvme;
use crate::engines::table::Phase;
use crate::limits::{Memory, Wanted};
use common::CliError;
use kernels::Pool;
use protocol::block::StorageId;
use protocol::id::EngineId;
use protocol::op::EngineSpec;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::{JoinHandle, spawn_blocking};

/// Longest wait for others, such as `status`, to let go of an NVMe tier that is to be closed.
const CLOSE_WITHIN: Duration = Duration::from_secs(10);

/// An engine that the block manager knows.
struct User {
    spec: EngineSpec,
    routing: [u8; 32],
    /// Bytes of its weights and its KV pool in this process.
    memory: [u64; 2],
    pool: Option<Arc<Pool>>,
}

/// What decides an NVMe tier's folder and size: the model of its first engine, and the number of shares.
type Placement = ([u8; 32], u64);

pub(crate) struct Tiers {
    users: Vec<User>,
    /// Bytes of DRAM for all namespaces together.
    dram: u64,
    /// With the task that passes on the tier's events, unless the tier is off.
    disks: BTreeMap<StorageId, (Placement, Option<JoinHandle<()>>)>,
    reporter: Arc<Reporter>,
    members: Arc<Members>,
    purges: Arc<Purges>,
    clock: Clock,
}

impl Tiers {
    pub(crate) fn new(
        reporter: Arc<Reporter>,
        members: Arc<Members>,
        purges: Arc<Purges>,
        clock: Clock,
    ) -> Self {
        Self {
            users: Vec::new(),
            dram: 0,
            disks: BTreeMap::new(),
            reporter,
            members,
            purges,
            clock,
        }
    }

    /// Starts an engine on its namespace's DRAM pool and adds it to the block manager. `order` lists the engines as
    /// the configuration does.
    pub(crate) async fn start(
        &mut self,
        loaded: Loaded,
        order: &[EngineId],
    ) -> Result<(Vec<Own>, Started, Starter), CliError> {
        let config = self.reporter.config.load_full();
        let (dram, pool) = self.reserve(&loaded, &config)?;
        let Loaded { routing, weights, kv_pool, start, .. } = loaded;
        let kept = pool.clone().ok();
        let started = spawn_blocking(move || start(pool)).await.map_err(CliError::bug)??;
        let spec = started.1.engine.spec().clone();
        let (id, storage, context) = (spec.engine, spec.storage.clone(), spec.context);
        if self.users.iter().all(|it| it.spec.storage != storage) {
            self.forget_removed();
        }
        let (before, warns) = (std::mem::replace(&mut self.dram, dram), spec.owns_kv);
        self.users.push(User { spec, routing, memory: [weights, kv_pool], pool: kept });
        if let Err(error) = self.balance(order).await {
            self.users.retain(|it| it.spec.engine != id);
            self.dram = before;
            return Err(error);
        }
        let held = self
            .reporter
            .pools
            .share(storage.id())
            .map(|slots| u64::from(slots) * u64::from(storage.block_tokens));
        if let Some(held) = held.filter(|held| warns && *held < context.into()) {
            tracing::warn!(
                engine = id.0,
                "the DRAM tier holds only {held} tokens, less than one context; raise dram.mib"
            );
        }
        Ok(started)
    }

    /// The size of the DRAM tier with one more engine, and that engine's pool or why it has none.
    fn reserve(
        &self,
        loaded: &Loaded,
        config: &Config,
    ) -> Result<(u64, Result<Arc<Pool>, CliError>), CliError> {
        let Some(storage) = &loaded.storage else {
            return Ok((self.dram, Err(CliError::bug("the engine has no DRAM tier"))));
        };
        let engines = self.reporter.engines.all();
        let others = || {
            self.users
                .iter()
                .filter(|it| it.pool.is_some() && engines.contains_key(&it.spec.engine))
        };
        let sum =
            |at: usize, own: u64| others().map(|it| it.memory[at]).fold(own, u64::saturating_add);
        let namespaces = || others().map(|it| &it.spec.storage).chain([storage]);
        let shares = namespaces().map(|it| it.id()).collect::<BTreeSet<_>>().len() as u64;
        let whole = config.dram.mib.saturating_mul(1 << 20);
        let dram = Memory::read().fit_dram(&Wanted {
            weights: sum(0, loaded.weights),
            kv_pool: sum(1, loaded.kv_pool),
            dram: whole,
            block: namespaces().map(|it| it.block_bytes).max().unwrap_or(0).saturating_mul(shares),
        })?;
        let pool = tiers::dram_slots(dram / shares, storage).and_then(|_| {
            self.reporter
                .pools
                .get(storage.id())
                .map_or_else(|| tiers::dram_pool(whole, storage), Ok)
        });
        Ok((dram, pool.map_err(|error| CliError::new(error, "change dram.mib"))))
    }

    fn forget_removed(&mut self) {
        let engines = self.reporter.engines.all();
        self.users.retain(|it| engines.contains_key(&it.spec.engine));
    }

    /// Gives each namespace its share, and closes those without engines.
    pub(crate) async fn balance(&mut self, order: &[EngineId]) -> Result<(), CliError> {
        // A removed engine's blocks stay while its successor may be loading.
        let awaited = |id| self.users.iter().all(|it| it.spec.engine != id);
        let engines = self.reporter.engines.all();
        if !engines.values().any(|it| matches!(it.phase, Phase::Loading) && awaited(it.id)) {
            self.forget_removed();
        }
        self.users.sort_by_key(|it| {
            order.iter().position(|id| *id == it.spec.engine).unwrap_or(usize::MAX)
        });
        let mut shared: BTreeMap<StorageId, (&User, Arc<Pool>)> = BTreeMap::new();
        for (user, pool) in self.users.iter().filter_map(|it| Some((it, it.pool.clone()?))) {
            shared.entry(user.spec.storage.id()).or_insert((user, pool));
        }
        let (shares, block_manager) = (shared.len() as u64, &self.reporter.block_manager);
        let is_outdated = |storage: &StorageId, (placement, _): &mut (Placement, _)| {
            shared.get(storage).is_none_or(|(first, _)| *placement != (first.routing, shares))
        };
        for (storage, (_, events)) in self.disks.extract_if(.., is_outdated).collect::<Vec<_>>() {
            close_disk(block_manager, storage, events).await?;
        }
        let share = |(storage, (first, pool)): (&StorageId, &(&User, Arc<Pool>))| {
            let slots = tiers::dram_slots(self.dram / shares, &first.spec.storage).unwrap_or(1);
            (*storage, (pool.clone(), slots))
        };
        self.reporter.pools.replace(shared.iter().map(share).collect());
        let config = self.reporter.config.load_full();
        let stores = self.stores(&config);
        let configured = block_manager.ask(|reply| BlockCall::Configure(stores, reply)).await;
        configured.map_err(CliError::bug)?.map_err(CliError::bug)?;
        for (storage, (first, pool)) in shared {
            if self.disks.contains_key(&storage) {
                continue;
            }
            let (config, form, model, clock) =
                (config.clone(), first.spec.storage.clone(), first.routing, self.clock);
            let opened =
                spawn_blocking(move || nvme::start(&config, &form, &model, &pool, shares, clock));
            let mut follower = None;
            if let Some((tier, mut events)) = opened.await.map_err(CliError::bug)?? {
                self.purges.add_disk(storage, tier, events.try_recv().ok()).await?;
                follower = Some(tokio::spawn(block_manager.clone().follow_disk(storage, events)));
            }
            self.disks.insert(storage, ((model, shares), follower));
        }
        Ok(())
    }

    /// A store for each storage namespace, or an empty one for a node without engines.
    fn stores(&self, config: &Config) -> Vec<kvstore::Config> {
        let mut namespaces: BTreeMap<StorageId, Vec<EngineSpec>> = BTreeMap::new();
        for User { spec, .. } in &self.users {
            namespaces.entry(spec.storage.id()).or_default().push(spec.clone());
        }
        if namespaces.is_empty() {
            namespaces.insert(StorageId::default(), Vec::new());
        }
        let (pools, Members { keypair, incarnation, .. }) = (&self.reporter.pools, &*self.members);
        let store = |(storage, engines): (StorageId, Vec<EngineSpec>)| kvstore::Config {
            keypair: keypair.clone(),
            incarnation: *incarnation,
            decode_batch: 16
                / engines.first().map_or(16, |it| it.storage.block_tokens).clamp(1, 16),
            engines,
            dram_slots: pools.share(storage).unwrap_or(0),
            dram_slot_bytes: pools.get(storage).map_or(0, |pool| pool.slot_bytes() as u64),
            nvme_slots: 0,
            retention: kvstore::Retention {
                bucket: !config.bucket.url.is_empty(),
                ..config.kv.clone()
            },
            buggify: None,
            limits: kvstore::Limits::default(),
        };
        namespaces.into_iter().map(store).collect()
    }
}

/// Returns when the tier's folder can be opened again.
async fn close_disk(
    block_manager: &BlockManagerRef,
    storage: StorageId,
    events: Option<JoinHandle<()>>,
) -> Result<(), CliError> {
    let taken = block_manager.ask(|reply| BlockCall::TakeDisk(storage, reply)).await;
    let Some((tier, events)) = taken.ok().flatten().zip(events) else { return Ok(()) };
    let close = move || {
        let began = Instant::now();
        while Arc::strong_count(&tier) > 1 && began.elapsed() < CLOSE_WITHIN {
            std::thread::sleep(Duration::from_millis(5));
        }
    };
    spawn_blocking(close).await.map_err(CliError::bug)?;
    events.abort();
    let _ = events.await;
    block_manager.tell(BlockCall::SetDisk(storage, None));
    Ok(())
}
