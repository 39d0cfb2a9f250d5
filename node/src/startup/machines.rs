//! Builds the pure machines from the configuration.

use crate::actors::records::disk;
use crate::clock::Clock;
use crate::cluster::membership::Membership;
use crate::data_dir::DataDir;
use crate::database::database_error;
use crate::engines::start::Served;
use common::{CliError, entropy};
use policy::Spec;
use protocol::block::StorageId;
use protocol::op::EngineSpec;
use protocol::plan::{EngineProfile, Profile};
use protocol::time::Span;
use std::collections::BTreeMap;
use wiring::request::Context;

/// The machines, not yet running.
pub(super) struct Machines {
    pub(super) gossip: gossip::Gossip,
    pub(super) router: router::Router,
    pub(super) stores: kvstore::Stores,
    pub(super) records: state::State,
}

/// Also returns what requests read of the router.
pub(super) fn build(
    dir: &DataDir,
    membership: &Membership,
    served: &Served,
    clock: Clock,
) -> Result<(Machines, Context), CliError> {
    let stores = stores(dir, served).map_err(CliError::bug)?;
    let settings = &dir.config.gossip;
    let mut config = gossip::Config::new(
        dir.keypair.clone(),
        dir.incarnation,
        membership.cert.clone(),
        membership.issuer,
        dir.contact(),
        u64::from_le_bytes(entropy()?),
    );
    config.issuing = membership.issuing();
    config.profile = Some(profile(dir, served));
    config.level = dir.level;
    config.level_after = Span::secs(settings.level_after_s.into());
    config.batch_every = Span::millis(settings.batch_ms);
    config.heartbeat_every = Span::millis(settings.heartbeat_ms);
    config.suspect_after = Span::millis(settings.suspect_ms);
    config.dead_after = Span::millis(settings.dead_ms);
    let (router, index, loads) = router::Router::new(router::Config {
        params: placement_params(dir),
        ..router::Config::new(dir.node(), dir.incarnation)
    });
    let policy = Spec::parse(&dir.config.placement.policy)?.built_in;
    let seed = u64::from_le_bytes(entropy()?);
    let mut requests = Context::new((dir.node(), dir.incarnation), (index, loads), policy, seed);
    requests.shares.clone_from(&dir.config.placement.shares);
    let gossip = gossip::Gossip::new(config, clock.now());
    let kept = disk::load(&dir.records, Clock::unix()).map_err(database_error)?;
    let config = state::Config::new(dir.node(), dir.incarnation);
    let records = state::State::new(config, clock.now(), kept);
    Ok((Machines { gossip, router, stores, records }, requests))
}

fn profile(dir: &DataDir, served: &Served) -> Profile {
    let engine = |spec: &EngineSpec| {
        let dram = served.dram.get(&spec.storage.id()).filter(|_| spec.shares_kv());
        let role = dir.config.engine.0[usize::from(spec.engine.0)].role;
        EngineProfile {
            engine: spec.engine,
            role,
            dram_blocks: dram.map_or(0, |pool| pool.slots()),
        }
    };
    Profile {
        labels: dir.config.node.labels.clone(),
        taints: dir.config.node.taints.clone(),
        engines: served.engines.iter().map(|(first, _)| engine(first.engine.spec())).collect(),
    }
}

/// A store for each storage namespace, and an empty one for a node without engines.
fn stores(dir: &DataDir, served: &Served) -> Result<kvstore::Stores, kvstore::ConfigError> {
    let mut namespaces: BTreeMap<StorageId, Vec<EngineSpec>> = BTreeMap::new();
    for spec in served.engines.iter().map(|(first, _)| first.engine.spec()) {
        namespaces.entry(spec.storage.id()).or_default().push(spec.clone());
    }
    if namespaces.is_empty() {
        namespaces.insert(StorageId::default(), Vec::new());
    }
    kvstore::Stores::new(namespaces.into_iter().map(|(storage, engines)| {
        let block_tokens = engines.first().map_or(16, |spec| spec.storage.block_tokens);
        let dram = served.dram.get(&storage);
        kvstore::Config {
            keypair: dir.keypair.clone(),
            incarnation: dir.incarnation,
            engines,
            dram_slots: dram.map_or(0, |pool| pool.slots()),
            dram_slot_bytes: dram.map_or(0, |pool| pool.slot_bytes() as u64),
            nvme_slots: served.disks.get(&storage).map_or(0, |(tier, _)| tier.slots()),
            retention: kvstore::Retention {
                bucket: !dir.config.bucket.url.is_empty(),
                ..dir.config.kv.clone()
            },
            buggify: None,
            decode_batch: 16 / block_tokens.clamp(1, 16),
            limits: kvstore::Limits::default(),
        }
    }))
}

fn placement_params(dir: &DataDir) -> router::Params {
    let settings = &dir.config.placement;
    let given = |value: f64| (value > 0.0).then_some(value);
    router::Params {
        assume_bandwidth_bytes_s: given(settings.assume_bandwidth_mb_s).map(|mb| mb * 1e6),
        assume_prefill_tokens_s: given(settings.assume_prefill_tokens_s),
        ..router::Params::default()
    }
}
