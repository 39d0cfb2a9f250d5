//! Changes a running store: its engines, its rules, and the sizes of its tiers.

use crate::config::{Config, Retention};
use crate::messages::Out;
use crate::store::{EngineState, Store};
use protocol::block::SlotId;
use protocol::id::{EngineId, TenantId};
use protocol::kv::Blocks;
use protocol::time::{Span, Time};

/// DRAM shrinks in steps, because the system takes about a second to free a few gigabytes.
const SHRINK_BYTES: u64 = 32 << 20;
const SHRINK_EVERY: Span = Span::millis(20);
/// DRAM that is faulted in at one time.
const POPULATE_BYTES: u64 = 256 << 20;
/// A quarter of a tier of this size is faulted in before its first use. A smaller one costs nothing until then.
const LARGE_BYTES: u64 = 4 << 30;

impl Store {
    /// Takes over the engines, the size of DRAM and the rules of a checked configuration.
    pub(crate) fn configure(&mut self, now: Time, config: &Config, out: &mut Vec<Out>) {
        self.now = now;
        let wanted = |id: &EngineId| config.engines.iter().any(|spec| spec.engine == *id);
        let removed: Vec<_> = self.engines.keys().copied().filter(|id| !wanted(id)).collect();
        removed.iter().for_each(|id| self.engine_died(*id, out));
        self.land(now, out);
        self.engines.retain(|id, _| wanted(id));
        for spec in &config.engines {
            let new = || EngineState::new(spec.clone(), config);
            self.engines.entry(spec.engine).or_insert_with(new);
        }
        if self.retention != config.retention {
            self.set_rules(now, &config.retention, out);
        }
        if self.dram.limit() != config.dram_slots {
            self.dram.configure(config.dram_slots, &self.retention);
            self.shrink_at = Some(now);
        }
    }

    fn set_rules(&mut self, now: Time, rules: &Retention, out: &mut Vec<Out>) {
        // Blocks that were computed without a maximum age, or under a longer one, may be too old already.
        let is_stricter = |tenant: &TenantId| {
            let before = self.retention.max_age(tenant);
            rules.max_age(tenant).is_some_and(|most| before.is_none_or(|before| most < before))
        };
        let tenants = rules.tenants.keys().cloned().map(TenantId).filter(is_stricter);
        let too_old: Vec<_> = tenants.map(Blocks::Tenant).collect();
        self.purge(now, &too_old, out);
        self.retention = rules.clone();
        let engines = self.engines.values_mut().map(|state| &mut state.tier);
        for tier in engines.chain([&mut self.dram, &mut self.disk.tier]) {
            tier.configure(tier.limit(), rules);
        }
    }

    /// See [`crate::Stores::populate`].
    pub(crate) fn populate(&mut self, all: bool) -> Vec<SlotId> {
        let bytes = self.engines.values().next().map_or(1, |it| it.spec.storage.block_bytes).max(1);
        let limit = self.dram.limit();
        let least = match u64::from(limit).saturating_mul(bytes) {
            _ if all => limit,
            LARGE_BYTES.. => limit / 4,
            _ => 0,
        };
        self.dram.populate(least, POPULATE_BYTES.div_ceil(bytes) as usize)
    }

    pub(crate) fn shrink(&mut self, now: Time, out: &mut Vec<Out>) {
        if self.shrink_at.is_none_or(|at| at > now) {
            return;
        }
        let bytes = self.engines.values().next().map_or(1, |it| it.spec.storage.block_bytes);
        let slots = self.dram.shrink(SHRINK_BYTES.div_ceil(bytes.max(1)) as usize, out);
        out.extend((!slots.is_empty()).then_some(Out::Discard(self.storage, slots)));
        self.shrink_at = self.dram.is_oversized().then_some(now + SHRINK_EVERY);
    }

    /// Announces that all blocks are gone, and answers the peers that wait for some.
    pub(crate) fn close(&mut self, now: Time, out: &mut Vec<Out>) {
        for id in self.engines.keys().copied().collect::<Vec<_>>() {
            self.engine_died(id, out);
        }
        self.land(now, out);
        self.replace_disk(0, &[], out);
        self.expire_reads(now + self.limits.read, out);
        if self.dram.stats().blocks > 0 {
            self.dram.reset(out);
        }
    }
}
