//! An engine that runs inside the node: the batch scheduler and its compute, on one OS thread.

use crate::api::{Engine, EngineError, Health, Job};
use crate::inbox::Inbox;
use crate::worker::{Backend, Pulse, Worker};
use batch::Scheduler;
use kernels::Pool;
use protocol::op::{EngineEvent, EngineOp, EngineSpec};
use protocol::prompt::Refusal;
use std::fmt;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::mpsc::Sender;

/// The embedded engine ([`Resident::embedded`]) or the mock ([`Resident::mock`]). Dropping it stops
/// it: what still runs fails with [`Refusal::Gone`].
pub struct Resident {
    spec: EngineSpec,
    vocabulary: u32,
    inbox: Arc<Inbox>,
    pulse: Arc<Pulse>,
}

impl Resident {
    /// Starts the engine's thread. Deadlines of leases count from `epoch`.
    pub(crate) fn start<B: Backend>(
        (scheduler, backend): (Scheduler<B::Compute>, B),
        inbox: Arc<Inbox>,
        dram: Arc<Pool>,
        events: Sender<EngineEvent>,
        epoch: Instant,
    ) -> Result<Arc<Self>, EngineError> {
        let batch::Config { spec, vocabulary, .. } = scheduler.config().clone();
        let (slot, block) = (dram.slot_bytes() as u64, spec.storage.block_bytes);
        if slot < block {
            let problem = format!("hold {slot} bytes, a block has {block}");
            return Err(EngineError::Setting { setting: "dram slots", problem });
        }
        let thread = std::thread::Builder::new().name(format!("engine-{}", spec.engine.0));
        let pulse = Arc::<Pulse>::default();
        let engine =
            Arc::new(Self { spec, vocabulary, inbox: inbox.clone(), pulse: pulse.clone() });
        let mut worker = Worker::new(scheduler, backend, dram, inbox, pulse, events, epoch);
        thread.spawn(move || worker.run_to_end())?;
        Ok(engine)
    }
}

impl Engine for Resident {
    fn spec(&self) -> &EngineSpec {
        &self.spec
    }

    fn submit(&self, job: Job) -> Result<(), Refusal> {
        self.inbox.offer(Box::new(job.resident(&self.spec, self.vocabulary)?))
    }

    fn perform(&self, op: EngineOp) {
        self.inbox.perform(op);
    }

    fn health(&self) -> Health {
        self.pulse.health(Instant::now())
    }
}

impl fmt::Debug for Resident {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resident").field("spec", &self.spec).finish_non_exhaustive()
    }
}

impl Drop for Resident {
    fn drop(&mut self) {
        self.inbox.close();
    }
}
