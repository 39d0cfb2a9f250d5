//! The stores of one node, one for each storage namespace, as one machine.

use crate::config::{Config, ConfigError};
use crate::messages::{In, Out};
use crate::ops::Ops;
use crate::stats::{Counters, Stats};
use crate::store::Store;
use protocol::block::{BlockKey, SlotId, StorageId};
use protocol::event::{BlockEvent, Holder};
use protocol::id::EngineId;
use protocol::kv::{Blocks, Done};
use protocol::machine::Machine;
use protocol::time::Time;
use std::collections::BTreeMap;

/// Operations are numbered from the number of their store, shifted by so many bits.
const OP_BITS: u32 = 48;

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Stores {
    /// The first also answers what is for none of them.
    open: Vec<Store>,
    /// Kept so that totals never fall.
    closed: BTreeMap<StorageId, Counters>,
    /// The number of the last store that was opened.
    last: u16,
    tombstones: u64,
}

impl Stores {
    /// Opens, changes and closes stores until there is one for each configuration. A store that is open keeps its
    /// NVMe tier. A node without engines needs one store without any, which answers for it.
    pub fn configure(
        &mut self,
        now: Time,
        configs: Vec<Config>,
        out: &mut Vec<Out>,
    ) -> Result<(), ConfigError> {
        configs.iter().try_for_each(Config::check)?;
        let before = out.len();
        let unwanted = |store: &mut Store| configs.iter().all(|it| it.storage() != store.storage);
        for mut store in self.open.extract_if(.., unwanted) {
            store.close(now, out);
            self.closed.insert(store.storage, store.counters);
        }
        self.announce_again(before, out);
        for config in configs {
            if let Some(store) = self.open.iter_mut().find(|it| it.storage == config.storage()) {
                store.configure(now, &config, out);
                continue;
            }
            let mut store = Store::new(config)?;
            self.last = self.last.wrapping_add(1);
            store.ops = Ops::after(u64::from(self.last) << OP_BITS);
            store.counters = self.closed.remove(&store.storage).unwrap_or_default();
            store.tombstones = self.tombstones;
            self.open.push(store);
        }
        Ok(())
    }

    /// A store's NVMe tier has ended and answers nothing more. The next has so many slots, and has missed these
    /// purges.
    pub fn replace_disk(
        &mut self,
        storage: StorageId,
        slots: u32,
        purged: &[Blocks],
        out: &mut Vec<Out>,
    ) {
        let before = out.len();
        if let Some(store) = self.open.iter_mut().find(|store| store.storage == storage) {
            store.replace_disk(slots, purged, out);
        }
        self.announce_again(before, out);
    }

    /// The next DRAM slots whose pages are to be faulted in, because a first copy into them is slow. With `all`,
    /// that goes on until every slot has memory.
    pub fn populate(&mut self, all: bool) -> Option<(StorageId, Vec<SlotId>)> {
        let mut next = self.open.iter_mut().map(|store| (store.storage, store.populate(all)));
        next.find(|(_, slots)| !slots.is_empty())
    }

    /// The state of each store. Of closed ones only the counters are left.
    pub fn stats(&self) -> Vec<Stats> {
        let closed = self.closed.values().map(|it| Stats { counters: *it, ..Stats::default() });
        self.open.iter().map(Store::stats).chain(closed).collect()
    }

    /// About how many blocks each tenant has in each tier of each store.
    pub fn tenants(&self) -> Vec<(protocol::block::Tier, protocol::id::TenantId, u64)> {
        let tiers = self
            .open
            .iter()
            .flat_map(|it| it.engines.values().map(|it| &it.tier).chain([&it.dram, &it.disk.tier]));
        tiers.flat_map(|tier| tier.tenants()).collect()
    }

    /// [`BlockEvent::Cleared`] has no namespace, so it also takes the other stores' blocks out of the index.
    fn announce_again(&self, from: usize, out: &mut Vec<Out>) {
        let cleared = |holder| {
            out.iter().skip(from).any(|it| *it == Out::Event(BlockEvent::Cleared { holder }))
        };
        let (dram, nvme) = (cleared(Holder::Dram), cleared(Holder::Nvme));
        for store in &self.open {
            let tiers = [dram.then_some(&store.dram), nvme.then_some(&store.disk.tier)];
            out.extend(tiers.into_iter().flatten().flat_map(|tier| tier.held()).map(Out::Event));
        }
    }

    /// The position of the store that an input is for; `None` if it is for all.
    fn addressee(&self, input: &In) -> Option<usize> {
        let find = |is: &dyn Fn(&Store) -> bool| self.open.iter().position(is).unwrap_or(0);
        let engine = |id: &EngineId| find(&|store| store.engines.contains_key(id));
        let storage = |id: StorageId| find(&|store| store.storage == id);
        let keys = |keys: &[BlockKey]| keys.first().map_or(0, |key| storage(key.storage));
        Some(match input {
            In::Prepare(prepare) | In::Pull(prepare) | In::Queued(prepare) => {
                engine(&prepare.engine)
            }
            In::Engine(id, _) | In::EngineUp(id) => engine(id),
            In::Submitted(id) | In::Released(id) => {
                find(&|store| store.leases.contains_key(id) || store.flights.contains(id))
            }
            In::Fetched { op, .. } | In::FetchEnded { op } | In::Uploaded(op) => {
                find(&|store| store.ops.last() >> OP_BITS == op.0 >> OP_BITS)
            }
            In::Read { keys: wanted, .. } => keys(wanted),
            In::ReadDone(read) => find(&|store| store.reads.contains(*read)),
            In::Disk(id, _) => storage(*id),
            In::Order(..) | In::Purge { .. } | In::SessionFinal { .. } => return None,
        })
    }
}

impl Machine for Stores {
    type In = In;
    type Out = Out;

    fn handle(&mut self, now: Time, input: In, out: &mut Vec<Out>) {
        match input {
            In::Purge { tombstones, .. } => self.tombstones = tombstones,
            In::Disk(id, _) if self.open.iter().all(|store| store.storage != id) => return,
            _ => {}
        }
        let Some(position) = self.addressee(&input) else {
            // A starting node applies the purges that it has missed while no store is open yet.
            let mut all = match input {
                In::Purge { call, .. } => Some((call, Done::default())),
                _ => None,
            };
            let before = out.len();
            self.open.iter_mut().for_each(|store| store.handle(now, input.clone(), out));
            for done in out.extract_if(before.., |effect| matches!(effect, Out::Done(..))) {
                let Out::Done(call, Done { blocks, refused, rows }) = done else { continue };
                let (_, all) = all.get_or_insert((call, Done::default()));
                (all.blocks, all.refused) = (all.blocks + blocks, all.refused + refused);
                all.rows.extend(rows);
            }
            return out.extend(all.map(|(call, done)| Out::Done(call, done)));
        };
        let (before, disk) = (out.len(), matches!(input, In::Disk(..)));
        if let Some(store) = self.open.get_mut(position) {
            store.handle(now, input, out);
        }
        if disk {
            self.announce_again(before, out);
        }
    }

    fn tick(&mut self, now: Time, out: &mut Vec<Out>) {
        self.open.iter_mut().for_each(|store| store.tick(now, out));
    }

    fn deadline(&self) -> Option<Time> {
        self.open.iter().filter_map(Store::deadline).min()
    }
}
