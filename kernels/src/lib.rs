//! Memory-mapping and SIMD primitives. Only this crate and `kernels/cuda` have `unsafe`.
//!
//! * [`MappedFile`]: a whole file as bytes, read lazily by the kernel (weights).
//! * [`Pool`]: DRAM slots for blocks; who may read or write a slot is checked here, by an atomic
//!   word per slot, so that no caller can make two parties meet in one slot.
//! * [`rdma`]: queues that send slots to slots on other machines.
//! * [`gpus`]: the memory of NVIDIA's GPUs.
//! * [`prefer_huge_pages`]: advice about memory that is read from end to end (weights).
//!
//! Knows nothing of requests, peers or block keys. Every `unsafe` block states why it is sound.

mod gpus;
mod huge;
mod mapped;
mod pool;
pub mod rdma;
pub mod simd;

pub use gpus::{Gpu, gpus};
pub use huge::prefer_huge_pages;
pub use mapped::MappedFile;
pub use pool::{PAGE, Pool, PoolError, SlotReader, SlotWriter};

/// Gives glibc's heap, which RocksDB uses, one arena, and maps large blocks on their own so that freeing returns them.
/// Otherwise each of up to eight arenas per core keeps the write buffers that it once held. Call it before threads start.
pub fn limit_c_heap() {
    #[cfg(target_env = "gnu")]
    for (option, value) in [(libc::M_ARENA_MAX, 1), (libc::M_MMAP_THRESHOLD, 128 << 10)] {
        // SAFETY: Both options only change where later allocations are placed.
        unsafe { libc::mallopt(option, value) };
    }
}

/// Returns mimalloc's free memory to the system. By itself it keeps what a finished thread has freed: for a
/// tokenizer that was read there, half as much again as a small node uses.
#[cfg(feature = "libmimalloc-sys")]
pub fn release_free_memory() {
    // SAFETY: The function has no preconditions, and touches only memory that is not allocated.
    unsafe { libmimalloc_sys::mi_collect(true) }
}
