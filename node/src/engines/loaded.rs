//! The stages of an engine's start, the same for every kind of engine.

use crate::catalog::Own;
use crate::clock::Clock;
use crate::config::EngineConfig;
use common::CliError;
use engine::{Engine, Launcher};
use kernels::Pool;
use protocol::block::StorageNamespace;
use protocol::id::EngineId;
use protocol::op::EngineEvent;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// Events that an engine may be ahead of the block manager; then it waits.
pub(crate) const EVENTS_MAX: usize = 1024;

/// What an engine is loaded with.
pub(crate) struct Context {
    pub(crate) id: EngineId,
    pub(crate) settings: EngineConfig,
    pub(crate) data_dir: PathBuf,
    /// Cancelled when the engine is removed or the node stops.
    pub(crate) stop: CancellationToken,
    /// Set before a server is started, so that it can be stopped while it loads.
    pub(crate) launcher: Arc<OnceLock<Arc<Launcher>>>,
    pub(crate) clock: Clock,
}

/// Given its DRAM tier, starts an engine. It serves the models returned: its own, then its adapters.
type Start = dyn FnOnce(Result<Arc<Pool>, CliError>) -> Result<(Vec<Own>, Started, Starter), CliError>
    + Send;

/// An engine whose model is read, so that the form of its blocks is known.
pub(crate) struct Loaded {
    /// `None` if its blocks stay in the engine.
    pub(crate) storage: Option<StorageNamespace>,
    pub(crate) routing: [u8; 32],
    /// Bytes that it takes in this process.
    pub(crate) weights: u64,
    pub(crate) kv_pool: u64,
    pub(crate) start: Box<Start>,
}

/// Starts an engine again; `None` if its server has changed, so that it must be loaded anew. Slow, and blocking.
pub(crate) type Starter = Arc<dyn Fn() -> Result<Option<Started>, CliError> + Send + Sync>;

/// An engine that has just started.
pub(crate) struct Started {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) events: mpsc::Receiver<EngineEvent>,
    /// How much it is given at once.
    pub(crate) admission: router::admission::Config,
}
