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

/// Returns mimalloc's free memory to the system. By itself it keeps what a finished thread has freed: for a
/// tokenizer that was read there, half as much again as a small node uses.
#[cfg(feature = "libmimalloc-sys")]
pub fn release_free_memory() {
    // SAFETY: The function has no preconditions, and touches only memory that is not allocated.
    unsafe { libmimalloc_sys::mi_collect(true) }
}
