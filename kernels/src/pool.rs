//! DRAM slots: one memfd-backed region, cut into equal slots, with checked access.

use memmap2::{MmapOptions, MmapRaw};
use rustix::fs::{
    FallocateFlags, MemfdFlags, SealFlags, fallocate, fcntl_add_seals, ftruncate, memfd_create,
};
use rustix::mm::{Advice, madvise};
use std::fmt;
use std::io;
use std::ops::{Deref, DerefMut, Range};
use std::os::fd::{AsRawFd, OwnedFd};
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// Slots begin at multiples of this many bytes.
pub const PAGE: usize = 4096;

/// Why a slot cannot be read or written now.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PoolError {
    /// The slot belongs to another generation: the caller's lease has ended.
    #[error("slot {slot} is in generation {current}, not {asked}: the lease has ended")]
    Stale {
        /// Which slot.
        slot: u32,
        /// The slot's generation.
        current: u32,
        /// The caller's generation.
        asked: u32,
    },
    /// Someone writes the slot, or reads it while the caller wants to write. Try later.
    #[error("slot {0} is in use")]
    Busy(u32),
    /// The pool has no such slot.
    #[error("slot {0} is outside the pool")]
    OutOfRange(u32),
}

/// DRAM slots of equal size in one page-aligned region of shared memory.
///
/// The address space is reserved at once and the memory taken page by page when it is first
/// touched, so a pool costs what it holds. Each slot knows the generation of the last writer it
/// admitted and who is in it: any number of readers of that generation, or one writer. A writer
/// with an older generation is refused, so a write that comes late cannot touch the slot's next
/// life.
pub struct Pool {
    /// Address of the region; mapped until drop.
    map: MmapRaw,
    memory: OwnedFd,
    slot_bytes: usize,
    stride: usize,
    states: Box<[AtomicU64]>,
    /// For each slot, a number that is odd while it has memory and grows when that is given back.
    mappings: Box<[AtomicU32]>,
    /// How often one of them has changed.
    changes: AtomicU64,
}

/// State word of a slot: generation in the low half, users in the high half.
#[derive(Clone, Copy)]
struct State(u64);

impl State {
    /// Number of users that means "one writer".
    const WRITER: u32 = u32::MAX;
    const ONE_USER: u64 = 1 << 32;

    fn new(users: u32, generation: u32) -> Self {
        Self((u64::from(users) << 32) | u64::from(generation))
    }

    fn users(self) -> u32 {
        (self.0 >> 32) as u32
    }

    fn generation(self) -> u32 {
        self.0 as u32
    }
}

impl Pool {
    /// Reserves `slots` slots of `slot_bytes` bytes, all zero and in generation 0.
    ///
    /// Errors: no slots or no bytes (`InvalidInput`), or what the system answers when it cannot
    /// give so much address space.
    pub fn new(slot_bytes: usize, slots: u32) -> io::Result<Arc<Self>> {
        let invalid = |what: &str| io::Error::new(io::ErrorKind::InvalidInput, what.to_owned());
        if slot_bytes == 0 || slots == 0 {
            return Err(invalid("a pool needs at least one slot of at least one byte"));
        }
        let stride = Self::stride(slot_bytes);
        let total = stride
            .checked_mul(slots as usize)
            .filter(|total| *total <= isize::MAX as usize)
            .ok_or_else(|| invalid("the pool is too large for the address space"))?;
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let memory = memfd_create("dynamo-node-pool", flags)?;
        ftruncate(&memory, total as u64)?;
        // Nobody can shorten the memory under the mapping (that would end us with SIGBUS).
        fcntl_add_seals(&memory, SealFlags::SHRINK | SealFlags::GROW)?;
        let map = MmapOptions::new().len(total).map_raw(&memory)?;
        let states = (0..slots).map(|_| AtomicU64::new(State::new(0, 0).0)).collect();
        let (mappings, changes) =
            ((0..slots).map(|_| AtomicU32::new(0)).collect(), AtomicU64::new(0));
        Ok(Arc::new(Self { map, memory, slot_bytes, stride, states, mappings, changes }))
    }

    /// Bytes of memory that one slot of `slot_bytes` takes: rounded up to whole pages.
    pub fn stride(slot_bytes: usize) -> usize {
        slot_bytes.checked_next_multiple_of(PAGE).unwrap_or(usize::MAX)
    }

    /// Usable bytes of each slot.
    pub fn slot_bytes(&self) -> usize {
        self.slot_bytes
    }

    /// A descriptor through which another process can map the slots. The pool cannot check that
    /// process's access: tell it only of slots that nobody else writes meanwhile.
    pub fn share(&self, writable: bool) -> io::Result<OwnedFd> {
        if writable {
            return self.memory.try_clone();
        }
        Ok(std::fs::File::open(format!("/proc/self/fd/{}", self.memory.as_raw_fd()))?.into())
    }

    /// Number of slots.
    pub fn slots(&self) -> u32 {
        self.states.len() as u32
    }

    /// Takes a slot for writing, alone, and moves it to `generation`, which must not be older than
    /// the slot's.
    pub fn writer(self: &Arc<Self>, slot: u32, generation: u32) -> Result<SlotWriter, PoolError> {
        self.enter(slot, |state| {
            if generation < state.generation() {
                return Err(state.stale(slot, generation));
            }
            match state.users() {
                0 => Ok(State::new(State::WRITER, generation)),
                _ => Err(PoolError::Busy(slot)),
            }
        })?;
        self.mark_resident(slot);
        Ok(SlotWriter { pool: Arc::clone(self), slot })
    }

    /// Takes a slot for reading, together with other readers; `generation` must be the slot's.
    pub fn reader(self: &Arc<Self>, slot: u32, generation: u32) -> Result<SlotReader, PoolError> {
        self.enter(slot, |state| {
            if generation != state.generation() {
                return Err(state.stale(slot, generation));
            }
            match state.users() {
                users if users >= State::WRITER - 1 => Err(PoolError::Busy(slot)),
                users => Ok(State::new(users + 1, generation)),
            }
        })?;
        Ok(SlotReader { pool: Arc::clone(self), slot })
    }

    /// Gives a slot's memory back to the system, unless the slot is in use. Its bytes are then zero.
    pub fn discard(self: &Arc<Self>, slot: u32) -> io::Result<()> {
        let alone = |state: State| match state.users() {
            0 => Ok(State::new(State::WRITER, state.generation())),
            _ => Err(PoolError::Busy(slot)),
        };
        self.enter(slot, alone).map_err(io::Error::other)?;
        let _writer = SlotWriter { pool: Arc::clone(self), slot };
        let (flags, stride) =
            (FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, self.stride as u64);
        fallocate(&self.memory, flags, u64::from(slot) * stride, stride)?;
        self.remap(slot, |number| Some((number | 1).wrapping_add(1)));
        Ok(())
    }

    /// Faults the pages of these slots in, so that their first copy need not. Their bytes stay as they are.
    pub fn populate(&self, slots: Range<u32>) -> io::Result<()> {
        let (address, bytes) = self.span(&slots).ok_or(io::ErrorKind::InvalidInput)?;
        // SAFETY: the range lies inside the mapping, and this advice neither reads nor writes it.
        if unsafe { madvise(address.cast(), bytes, Advice::LinuxPopulateWrite) }.is_err() {
            // Before Linux 5.14 the pages can be allocated, but not mapped.
            let start = u64::from(slots.start) * self.stride as u64;
            fallocate(&self.memory, FallocateFlags::KEEP_SIZE, start, bytes as u64)?;
        }
        slots.for_each(|slot| self.mark_resident(slot));
        Ok(())
    }

    /// Address and length of a run of slots; `None` if it is empty or not inside the pool.
    pub(crate) fn span(&self, slots: &Range<u32>) -> Option<(*mut u8, usize)> {
        let inside = !slots.is_empty() && slots.end <= self.slots();
        inside.then(|| (self.address(slots.start), slots.len() * self.stride))
    }

    /// Names the pages that a slot has now; `None` while it has none.
    pub(crate) fn mapping(&self, slot: u32) -> Option<u32> {
        Some(self.mappings.get(slot as usize)?.load(Ordering::Acquire))
            .filter(|number| number % 2 == 1)
    }

    /// Grows whenever a slot gets or loses its memory.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    fn mark_resident(&self, slot: u32) {
        self.remap(slot, |number| (number % 2 == 0).then_some(number | 1));
    }

    fn remap(&self, slot: u32, next: impl Fn(u32) -> Option<u32>) {
        let number = self.mappings.get(slot as usize);
        if number
            .is_some_and(|it| it.fetch_update(Ordering::AcqRel, Ordering::Acquire, next).is_ok())
        {
            self.changes.fetch_add(1, Ordering::Release);
        }
    }

    fn state(&self, slot: u32) -> Option<&AtomicU64> {
        self.states.get(slot as usize)
    }

    fn enter(
        &self,
        slot: u32,
        next: impl Fn(State) -> Result<State, PoolError>,
    ) -> Result<(), PoolError> {
        let word = self.state(slot).ok_or(PoolError::OutOfRange(slot))?;
        let mut seen = State(word.load(Ordering::Relaxed));
        loop {
            let wanted = next(seen)?.0;
            // Acquire: what the last user of the slot did is visible to the next.
            let swap =
                word.compare_exchange_weak(seen.0, wanted, Ordering::Acquire, Ordering::Relaxed);
            match swap {
                Ok(_) => return Ok(()),
                Err(now) => seen = State(now),
            }
        }
    }

    /// Address of a slot that the caller has entered, or otherwise knows to be inside the pool.
    fn address(&self, slot: u32) -> *mut u8 {
        // SAFETY: slot < slots, and slots × stride is the length of the mapping.
        unsafe { self.map.as_mut_ptr().add(slot as usize * self.stride) }
    }
}

impl State {
    fn stale(self, slot: u32, asked: u32) -> PoolError {
        PoolError::Stale { slot, current: self.generation(), asked }
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pool({} × {} bytes)", self.states.len(), self.slot_bytes)
    }
}

/// One slot, taken for writing; given back when dropped. Its bytes are what was there before.
pub struct SlotWriter {
    pub(crate) pool: Arc<Pool>,
    pub(crate) slot: u32,
}

/// One slot, taken for reading; given back when dropped. Its bytes do not change meanwhile.
pub struct SlotReader {
    pub(crate) pool: Arc<Pool>,
    pub(crate) slot: u32,
}

impl Deref for SlotWriter {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the slot lies inside the mapping, which `pool` keeps; all bytes are initialised
        // (zero pages); the state word lets nobody else in while this writer lives.
        unsafe { slice::from_raw_parts(self.pool.address(self.slot), self.pool.slot_bytes) }
    }
}

impl DerefMut for SlotWriter {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `deref`; `&mut self` makes the borrow exclusive.
        unsafe { slice::from_raw_parts_mut(self.pool.address(self.slot), self.pool.slot_bytes) }
    }
}

impl Deref for SlotReader {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the slot lies inside the mapping, which `pool` keeps; all bytes are initialised;
        // the state word lets only readers in while this one lives.
        unsafe { slice::from_raw_parts(self.pool.address(self.slot), self.pool.slot_bytes) }
    }
}

impl AsRef<[u8]> for SlotReader {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for SlotWriter {
    fn drop(&mut self) {
        if let Some(word) = self.pool.state(self.slot) {
            let generation = State(word.load(Ordering::Relaxed)).generation();
            word.store(State::new(0, generation).0, Ordering::Release);
        }
    }
}

impl Drop for SlotReader {
    fn drop(&mut self) {
        if let Some(word) = self.pool.state(self.slot) {
            word.fetch_sub(State::ONE_USER, Ordering::Release);
        }
    }
}

impl fmt::Debug for SlotWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SlotWriter({})", self.slot)
    }
}

impl fmt::Debug for SlotReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SlotReader({})", self.slot)
    }
}

#[cfg(test)]
mod tests;
