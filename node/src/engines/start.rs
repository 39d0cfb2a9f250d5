//! Starts the engines that the configuration names, and the tiers below them.

use crate::catalog::Own;
use crate::clock::Clock;
use crate::config::{Config, Kind, MODELS_MAX};
use crate::engines::loaded::{Context, Loaded, Started, Starter};
use crate::engines::{external, in_process, nvme};
use crate::limits::{Memory, Wanted};
use common::CliError;
use engine::Launcher;
use kernels::Pool;
use protocol::block::StorageId;
use protocol::id::EngineId;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::runtime::Handle;

/// The models and the engines, read and started; nothing with the engine `none`.
#[derive(Default)]
pub(crate) struct Served {
    pub(crate) models: Vec<Own>,
    pub(crate) engines: Vec<(Started, Starter)>,
    /// Why the others did not start, and what these cannot do.
    pub(crate) warnings: Vec<String>,
    pub(crate) launchers: Vec<Arc<Launcher>>,
    pub(crate) dram: BTreeMap<StorageId, Arc<Pool>>,
    pub(crate) disks: BTreeMap<StorageId, nvme::Started>,
}

/// Reads the models and starts the engines. It fails only if none starts. Slow, and blocking.
pub(crate) fn start(config: &Config, clock: Clock) -> Result<Served, CliError> {
    let (mut served, mut faults, mut engines) = (Served::default(), Vec::new(), Vec::new());
    for (id, loaded) in load(config, clock) {
        match loaded {
            Ok(loaded) => engines.push((id, loaded)),
            Err(fault) => faults.push((id, fault)),
        }
    }
    let pools = pools(config, engines.iter().map(|(_, loaded)| loaded))?;
    let mut adapters = Vec::new();
    for (id, Loaded { storage, routing, launcher, start, .. }) in engines {
        let dram = storage.as_ref().and_then(|storage| pools.get(&storage.id()).cloned());
        let dram = dram.unwrap_or_else(|| Err(CliError::bug("the engine has no DRAM tier")));
        if let (Some(storage), Ok(dram)) = (&storage, &dram)
            && served.dram.insert(storage.id(), dram.clone()).is_none()
        {
            let disk = nvme::start(config, storage, &routing, dram, pools.len() as u64, clock)?;
            served.disks.extend(disk.map(|disk| (storage.id(), disk)));
            served.warnings.extend(kvstore::dram_warning(id, storage, dram.slots()));
        }
        match start(dram) {
            Ok((mut models, started, starter)) => {
                adapters.extend(models.drain(1..));
                served.models.extend(models);
                served.engines.push((started, starter));
                served.launchers.extend(launcher);
            }
            Err(fault) => faults.push((id, fault)),
        }
    }
    let room = MODELS_MAX - served.models.len();
    if adapters.len() > room {
        served.warnings.push(format!(
            "{} LoRA adapters are not served: a node has at most {MODELS_MAX} models",
            adapters.len() - room
        ));
    }
    served.models.extend(adapters.into_iter().take(room));
    let first = (served.engines.is_empty() && !faults.is_empty()).then(|| faults.remove(0).1);
    for (id, fault) in faults {
        served.warnings.push(format!(
            "engine {} did not start: {}; {}, then restart the node",
            id.0,
            fault.message(),
            fault.help()
        ));
    }
    served.warnings.iter().for_each(|why| tracing::error!("{why}"));
    first.map_or(Ok(served), Err)
}

/// All at once, because each can take minutes.
fn load(config: &Config, clock: Clock) -> Vec<(EngineId, Result<Loaded<'_>, CliError>)> {
    let runtime = &Handle::current();
    let load = move |id, settings| {
        let _entered = runtime.enter();
        let context = Context { id, settings, data_dir: &config.node.data_dir, clock };
        match context.settings.kind {
            Kind::Guest(kind) => Some(external::load(kind, context)),
            Kind::Embedded | Kind::Mock => Some(in_process::load(context)),
            Kind::None if context.settings.model.is_empty() => None,
            Kind::None => {
                tracing::warn!(
                    "the model setting is ignored: a node without an engine serves the models of other nodes"
                );
                None
            }
        }
    };
    std::thread::scope(|scope| {
        let engines = (0..).map(EngineId).zip(&config.engine.0);
        let threads: Vec<_> =
            engines.map(|(id, settings)| (id, scope.spawn(move || load(id, settings)))).collect();
        let panicked = |_| Some(Err(CliError::bug("loading the engine panicked")));
        threads
            .into_iter()
            .filter_map(|(id, thread)| Some((id, thread.join().unwrap_or_else(panicked)?)))
            .collect()
    })
}

/// Divides the DRAM tier equally among the storage namespaces.
fn pools<'a>(
    config: &Config,
    engines: impl Iterator<Item = &'a Loaded<'a>>,
) -> Result<BTreeMap<StorageId, Result<Arc<Pool>, CliError>>, CliError> {
    let dram = config.dram.mib.saturating_mul(1 << 20);
    let (mut wanted, mut namespaces) =
        (Wanted { weights: 0, kv_pool: 0, dram, block: 0 }, BTreeMap::new());
    for loaded in engines {
        wanted.weights = wanted.weights.saturating_add(loaded.weights);
        wanted.kv_pool = wanted.kv_pool.saturating_add(loaded.kv_pool);
        namespaces.extend(loaded.storage.iter().map(|storage| (storage.id(), storage)));
    }
    let Some(largest) = namespaces.values().map(|storage| storage.block_bytes).max() else {
        return Ok(BTreeMap::new());
    };
    let shares = namespaces.len() as u64;
    let each = Memory::read()
        .fit_dram(&Wanted { block: largest.saturating_mul(shares), ..wanted })?
        / shares;
    let pool = |storage| {
        tiers::dram_pool(each, storage).map_err(|error| CliError::new(error, "change dram.mib"))
    };
    Ok(namespaces.into_iter().map(|(id, storage)| (id, pool(storage))).collect())
}
