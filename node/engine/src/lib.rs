//! I/O: the [`Engine`] trait, the embedded engine, the mock engine, and other servers as guests.
//!
//! An engine takes [`Job`]s (token ids in, a lease on slots, a channel out), runs them together and
//! tells the block manager which blocks it sealed. It never sees peers or the index, never
//! frees a slot, and never blocks a caller. A [`Resident`] is the scheduler of `batch` on one OS
//! thread, above our own decoder on the CPU or above the mock's timing model. A [`Guest`] is vLLM,
//! SGLang or another server, which owns its KV cache.
//!
//! Invariants, the first two of resident engines only: a sequence's logits have equal bits however its prompt is cut into chunks, whatever
//! runs beside it, and whether its blocks were computed, reused or imported; a shared slot is never
//! written; a job's guard is dropped exactly when no more write to its slots can land; every job's
//! channel ends with one `Finished` or `Failed`, unless its reader left; a constrained answer that
//! ends by itself is of its form.

// Does I/O: it owns a thread and reads the clock. Shapes are checked when a model is loaded and
// when a job is taken, so the numeric loops index.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::indexing_slicing)]

mod api;
mod controls;
mod decoder;
mod embedded;
mod guest;
mod guided;
mod inbox;
mod math;
mod meter;
mod mock_engine;
mod outlet;
mod pool;
pub mod python;
mod resident;
mod sampler;
mod worker;

pub use api::{Engine, EngineError, Health, Job};
pub use embedded::EmbeddedConfig;
pub use guest::{
    Endpoint, Guest, GuestConfig, GuestKind, Launch, Launcher, Opened, Place, Server, ServerError,
    Settings,
};
pub use mock_engine::{MockConfig, ScriptError, Scripts, Timing};
pub use pool::storage_namespace;
pub use resident::Resident;
