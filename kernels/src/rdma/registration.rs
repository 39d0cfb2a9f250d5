//! Memory that cards may use. Registering pins pages, so it covers only slots that have memory anyway.

use super::card::Card;
use super::verbs::{self, Mr, created};
use crate::Pool;
use std::io;
use std::ops::Range;
use std::sync::{Arc, PoisonError};

/// Largest region. Some cards refuse more than 2 GiB.
const REGION_BYTES: usize = 1 << 30;

/// A run of slots that is registered with one card.
pub(super) struct Region {
    card: Arc<Card>,
    pool: Arc<Pool>,
    first: u32,
    /// The pages that each slot had. The card keeps using those after the pool has discarded them.
    mappings: Vec<Option<u32>>,
    handle: *mut Mr,
    pub(super) key: u32,
}

// SAFETY: the handle is only used to deregister, which any thread may do.
unsafe impl Send for Region {}
// SAFETY: as above.
unsafe impl Sync for Region {}

impl Region {
    fn new(card: &Arc<Card>, pool: &Arc<Pool>, slots: Range<u32>) -> io::Result<Arc<Self>> {
        let (address, bytes) = pool.span(&slots).ok_or(io::ErrorKind::InvalidInput)?;
        let (first, mappings) = (slots.start, slots.map(|slot| pool.mapping(slot)).collect());
        // SAFETY: the range is mapped while the pool lives, which the region keeps. Without remote access, the
        // card touches only slots that a queue owns.
        let (handle, key) = unsafe {
            let handle = (card.verbs.ibv_reg_mr)(
                card.domain,
                address.cast(),
                bytes,
                verbs::ACCESS_LOCAL_WRITE,
            );
            let handle = created(handle, "register memory")?;
            (handle, (*handle).lkey)
        };
        let region =
            Arc::new(Self { card: card.clone(), pool: pool.clone(), first, mappings, handle, key });
        let mut regions = card.regions.write().unwrap_or_else(PoisonError::into_inner);
        regions.retain(|start, other| {
            other.strong_count() > 0 && !(address.addr()..address.addr() + bytes).contains(start)
        });
        regions.insert(address.addr(), Arc::downgrade(&region));
        Ok(region)
    }

    fn slots(&self) -> Range<u32> {
        self.first..self.first + self.mappings.len() as u32
    }

    pub(super) fn covers(&self, pool: &Pool, slot: u32) -> bool {
        let then = slot.checked_sub(self.first).and_then(|at| *self.mappings.get(at as usize)?);
        std::ptr::eq(pool, &*self.pool) && then.is_some() && then == pool.mapping(slot)
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        // SAFETY: a queue keeps the region of each slot that is posted.
        unsafe { (self.card.verbs.ibv_dereg_mr)(self.handle) };
    }
}

/// The regions of one pool on one card. Dropping it unpins them.
pub struct Registration {
    card: Arc<Card>,
    pool: Arc<Pool>,
    regions: Vec<Arc<Region>>,
    /// The pool's count of changes at the last update.
    seen: u64,
}

impl Registration {
    /// Registers nothing yet.
    pub fn new(card: Arc<Card>, pool: Arc<Pool>) -> Self {
        Self { card, pool, regions: Vec::new(), seen: 0 }
    }

    /// Registers the slots that have memory now, and unpins discarded ones. It may take seconds. After an error
    /// it tries again only when the pool has changed.
    pub fn update(&mut self) -> io::Result<()> {
        let Self { card, pool, regions, seen } = self;
        let changes = pool.changes();
        if std::mem::replace(seen, changes) == changes {
            return Ok(());
        }
        regions.retain(|region| region.slots().all(|slot| region.covers(pool, slot)));
        let mut wanted: Vec<bool> =
            (0..pool.slots()).map(|slot| pool.mapping(slot).is_some()).collect();
        for slot in regions.iter().flat_map(|region| region.slots()) {
            wanted.get_mut(slot as usize).into_iter().for_each(|it| *it = false);
        }
        let (most, mut first) = ((REGION_BYTES / Pool::stride(pool.slot_bytes())).max(1), 0);
        for run in wanted.chunk_by(|a, b| a == b).flat_map(|run| run.chunks(most)) {
            let slots = first..first + run.len() as u32;
            first = slots.end;
            if run.first() == Some(&true) {
                regions.push(Region::new(card, pool, slots)?);
            }
        }
        Ok(())
    }
}
