//! The DRAM pool of each storage namespace.

use kernels::Pool;
use parking_lot::RwLock;
use protocol::block::{SlotId, StorageId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Each pool has addresses for the whole DRAM tier, because engines keep it while the shares change. Beside it
/// stands its share in slots.
#[derive(Default)]
pub(crate) struct Pools(RwLock<BTreeMap<StorageId, (Arc<Pool>, u32)>>);

impl Pools {
    pub(crate) fn get(&self, storage: StorageId) -> Option<Arc<Pool>> {
        self.0.read().get(&storage).map(|(pool, _)| pool.clone())
    }

    pub(crate) fn all(&self) -> Vec<Arc<Pool>> {
        self.0.read().values().map(|(pool, _)| pool.clone()).collect()
    }

    pub(crate) fn share(&self, storage: StorageId) -> Option<u32> {
        self.0.read().get(&storage).map(|(_, slots)| *slots)
    }

    pub(crate) fn replace(&self, pools: BTreeMap<StorageId, (Arc<Pool>, u32)>) {
        let _freed_outside_the_lock = std::mem::replace(&mut *self.0.write(), pools);
    }

    pub(crate) fn discard(&self, storage: StorageId, slots: &[SlotId]) {
        let Some(pool) = self.get(storage) else { return };
        for error in slots.iter().filter_map(|slot| pool.discard(slot.0).err()) {
            tracing::debug!(%error, "a DRAM slot keeps its memory");
        }
    }
}
