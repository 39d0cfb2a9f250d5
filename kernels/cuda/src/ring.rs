//! Page-locked memory through which batches pass, so that the node's pools need not be locked.

use crate::driver::{Result, call};
use crate::plan::{Span, take};
use cudarc::driver::sys;
use memmap2::{MmapOptions, MmapRaw};
use std::collections::VecDeque;

/// Batches under way at once: the CPU fills or empties one while the GPU has others.
pub(crate) const SLOTS: usize = 4;
/// Fewer bytes are not worth a thread.
const THREAD_BYTES: usize = 1 << 20;

pub(crate) struct Ring {
    map: MmapRaw,
    pub(crate) slot_bytes: usize,
    threads: usize,
}

impl Ring {
    pub(crate) fn new(slot_bytes: usize, threads: usize, numa_node: Option<u32>) -> Result<Self> {
        let map = MmapOptions::new().len(slot_bytes.saturating_mul(SLOTS)).map_anon();
        let map = MmapRaw::from(map.map_err(|error| format!("{error}; free some memory"))?);
        let (start, bytes) = (map.as_mut_ptr(), map.len());
        if let Some(nodes) = numa_node.and_then(|node| 1u64.checked_shl(node)) {
            // SAFETY: Only a preference for this mapping. Linux reads one bit less than it is told of the mask.
            unsafe {
                libc::syscall(
                    libc::SYS_mbind,
                    start,
                    bytes,
                    libc::MPOL_PREFERRED,
                    &nodes,
                    65usize,
                    0,
                )
            };
        }
        // SAFETY: It is mapped until it is unregistered.
        unsafe { call!(cuMemHostRegister_v2(start.cast(), bytes, 0)) }?;
        Ok(Self { map, slot_bytes, threads: threads.max(1) })
    }

    pub(crate) fn address(&self, slot: usize) -> usize {
        self.map.as_mut_ptr() as usize + slot % SLOTS * self.slot_bytes
    }

    /// Copies `spans` into a slot, or with `save` out of it.
    ///
    /// # Safety
    /// The spans are valid for that and fit into a slot, which the GPU does not use meanwhile.
    pub(crate) unsafe fn copy(&self, slot: usize, mut spans: VecDeque<Span>, save: bool) {
        let bytes: usize = spans.iter().map(|span| span.bytes).sum();
        let (each, mut start) =
            (bytes.div_ceil(self.threads).max(THREAD_BYTES), self.address(slot));
        let copy = |mut at: usize, spans: VecDeque<Span>| {
            for Span { address, bytes } in spans {
                let (from, to) = if save { (at, address) } else { (address, at) };
                // SAFETY: The caller's promise; each thread has its own part.
                unsafe { std::ptr::copy_nonoverlapping(from as *const u8, to as *mut u8, bytes) };
                at += bytes;
            }
        };
        std::thread::scope(|scope| {
            for _ in 1..bytes.div_ceil(each) {
                let part = take(&mut spans, each);
                scope.spawn(move || copy(start, part));
                start += each;
            }
            copy(start, spans);
        });
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // SAFETY: It is registered, and a lane has no work under way between its calls.
        let _ = unsafe { sys::cuMemHostUnregister(self.map.as_mut_ptr().cast()) };
    }
}
