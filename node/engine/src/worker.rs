//! A resident engine's thread: gives the scheduler what came in and the time, and does what it wants.

mod pulse;

pub(crate) use pulse::Pulse;

use crate::api::Job;
use crate::inbox::{Command, Inbox};
use crate::outlet::{Delivery, Outlet};
use batch::{Compute, In, Out, Scheduler, Stats};
use kernels::Pool;
use protocol::block::SlotRef;
use protocol::id::RequestId;
use protocol::machine::Machine;
use protocol::op::{Copied, EngineEvent, Grant, LeaseId, OpId};
use protocol::prompt::{Refusal, StreamItem};
use protocol::time::Time;
use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc::Sender;

/// How often channels are looked at between steps: readers and their leaving send no message.
const POLL: Duration = Duration::from_millis(5);
/// Bytes exported between two ticks, so that a long list of exports does not hold up decoding.
const EXPORT_BYTES: u64 = 4 << 20;

type State<B> = <<B as Backend>::Compute as Compute>::State;

/// A kind of resident engine.
pub(crate) trait Backend: Send + 'static {
    type Compute: Compute<State: Send> + Send;

    /// What the compute keeps for a job.
    fn state(&self, job: &mut Job<Grant>) -> State<Self>;
}

/// A sequence's way out, and its hold on its slots.
struct Stream {
    request: RequestId,
    outlet: Outlet,
    /// The scheduler knows that the reader is slow.
    blocked: bool,
    /// The scheduler knows that the reader left.
    gone: bool,
    guard: Box<dyn Send>,
}

/// Everything the thread owns.
pub(crate) struct Worker<B: Backend> {
    scheduler: Scheduler<B::Compute>,
    backend: B,
    dram: Arc<Pool>,
    inbox: Arc<Inbox>,
    pulse: Arc<Pulse>,
    events: Sender<EngineEvent>,
    epoch: Instant,
    streams: BTreeMap<LeaseId, Stream>,
    /// Ways out of ended sequences that still hold items.
    drains: Vec<Outlet>,
    delivery: Delivery,
    /// Copies from the pool to DRAM, oldest first.
    exports: VecDeque<(OpId, SlotRef, SlotRef)>,
    /// The faults that the log has told.
    told: Stats,
}

impl<B: Backend> Worker<B> {
    pub(crate) fn new(
        scheduler: Scheduler<B::Compute>,
        backend: B,
        dram: Arc<Pool>,
        inbox: Arc<Inbox>,
        pulse: Arc<Pulse>,
        events: Sender<EngineEvent>,
        epoch: Instant,
    ) -> Self {
        let (streams, drains, exports, told) = Default::default();
        Self {
            scheduler,
            backend,
            dram,
            inbox,
            pulse,
            events,
            epoch,
            streams,
            drains,
            delivery: Delivery::new(),
            exports,
            told,
        }
    }

    /// Runs until the owner leaves or something panics; then fails what is left.
    pub(crate) fn run_to_end(&mut self) {
        match catch_unwind(AssertUnwindSafe(|| self.run())) {
            Ok(()) => self.fail_all(&Refusal::Gone),
            Err(panic) => {
                let reason = format!("the engine's thread panicked: {}", message(&*panic));
                self.pulse.die(reason.clone());
                self.fail_all(&Refusal::Crashed(reason.clone()));
                self.tell(EngineEvent::Died(reason));
            }
        }
        while !self.drains.is_empty() {
            self.sweep();
            std::thread::sleep(POLL);
        }
    }

    fn run(&mut self) {
        let mut longest = Duration::ZERO;
        while self.inbox.is_open() {
            let begun = Instant::now();
            let full_step = Duration::from_nanos(self.scheduler.full_step().0);
            self.pulse.begin(begun, longest.max(full_step));
            for _ in 0..self.inbox.count() {
                match self.inbox.take() {
                    Some(Command::Job(job)) => self.submit(*job),
                    Some(Command::Op(op)) => self.give(In::Op(op)),
                    None => break,
                }
            }
            self.sweep();
            self.export_some();
            self.drive(Scheduler::tick);
            self.tell_faults();
            longest = longest.max(begun.elapsed());
            self.pulse.rest();
            if self.exports.is_empty() {
                let deadline = self.scheduler.deadline().map(|time| self.instant(time));
                let paused = !self.streams.is_empty() && self.scheduler.step_ends().is_none();
                let poll = (paused || !self.drains.is_empty()).then(|| Instant::now() + POLL);
                self.inbox.wait([deadline, poll].into_iter().flatten().min());
            }
        }
    }

    fn time(&self, instant: Instant) -> Time {
        let since = instant.saturating_duration_since(self.epoch);
        Time(u64::try_from(since.as_nanos()).unwrap_or(u64::MAX))
    }

    fn instant(&self, time: Time) -> Instant {
        self.epoch.checked_add(Duration::from_nanos(time.0)).unwrap_or_else(Instant::now)
    }

    fn submit(&mut self, mut job: Job<Grant>) {
        // The stream first, so that it is told when the job makes the backend panic.
        let stream = Stream {
            request: job.request,
            outlet: Outlet::new(job.sink.clone()),
            blocked: false,
            gone: false,
            guard: std::mem::replace(&mut job.guard, Box::new(())),
        };
        self.streams.insert(job.kv.lease, stream);
        let state = self.backend.state(&mut job);
        self.give(In::Submit(Box::new(batch::Job {
            grant: job.kv,
            prompt: job.prompt,
            sampling: job.sampling,
            limits: job.limits,
            priority: job.priority,
            arrived: self.time(job.arrived),
            serving_node: job.serving_node,
            resumed: job.resumed,
            state,
        })));
    }

    fn give(&mut self, input: In<State<B>>) {
        self.drive(|scheduler, now, out| scheduler.handle(now, input, out));
    }

    /// Calls the scheduler and does what it wants.
    fn drive(&mut self, call: impl FnOnce(&mut Scheduler<B::Compute>, Time, &mut Vec<Out>)) {
        let (now, mut out) = (self.time(Instant::now()), Vec::new());
        call(&mut self.scheduler, now, &mut out);
        while !out.is_empty() {
            for wish in std::mem::take(&mut out) {
                self.perform(now, wish, &mut out);
            }
        }
        self.delivery.send();
    }

    fn perform(&mut self, now: Time, wish: Out, out: &mut Vec<Out>) {
        match wish {
            Out::Item(lease, item) => self.send(lease, item),
            Out::Refused(lease, refusal) => self.send(lease, StreamItem::Failed(refusal)),
            Out::Event(event) => self.tell(event),
            Out::Done(lease) => {
                if let Some(Stream { outlet, guard, .. }) = self.streams.remove(&lease) {
                    self.drains.extend((!outlet.is_clear()).then_some(outlet));
                    drop(guard);
                }
            }
            Out::Write { op, from, to } => self.exports.push_back((op, from, to)),
            Out::Read { op, from, digest } => {
                let reader = self.dram.reader(from.slot.0, from.generation.0);
                let bytes = reader.inspect_err(|error| tracing::debug!(%error, "import failed"));
                self.scheduler.copy_in(now, op, bytes.ok().as_deref(), digest, out);
            }
        }
    }

    fn export_some(&mut self) {
        let blocks = EXPORT_BYTES.div_ceil(self.scheduler.config().spec.storage.block_bytes.max(1));
        for _ in 0..blocks {
            let Some((op, from, to)) = self.exports.pop_front() else { return };
            let writer = self.dram.writer(to.slot.0, to.generation.0);
            let bytes = writer.inspect_err(|error| tracing::debug!(%error, "export failed"));
            // The writer is dropped before the manager hears of the block.
            self.drive(|scheduler, _, out| {
                scheduler.copy_out(op, from, bytes.ok().as_deref_mut(), out);
            });
        }
    }

    fn send(&mut self, lease: LeaseId, item: StreamItem) {
        let Some(stream) = self.streams.get_mut(&lease) else { return };
        if let StreamItem::Failed(refusal) = &item {
            tracing::warn!(request = %stream.request, %refusal, "sequence failed");
        }
        stream.outlet.send(item, &mut self.delivery);
    }

    /// Looks at the channels: who left, who is full, and who has room again.
    fn sweep(&mut self) {
        self.drains.retain_mut(|outlet| !outlet.flush(&mut self.delivery));
        let mut inputs = Vec::new();
        for (lease, stream) in &mut self.streams {
            let blocked = !stream.outlet.flush(&mut self.delivery);
            if stream.outlet.is_closed() && !std::mem::replace(&mut stream.gone, true) {
                inputs.push(In::Gone(*lease));
            } else if std::mem::replace(&mut stream.blocked, blocked) != blocked {
                inputs.push(In::Blocked(*lease, blocked));
            }
        }
        self.delivery.send();
        inputs.into_iter().for_each(|input| self.give(input));
    }

    fn tell_faults(&mut self) {
        let stats = self.scheduler.stats();
        if std::mem::replace(&mut self.told, stats) != stats {
            tracing::error!(?stats, "the engine found blocks with wrong contents or misused slots");
        }
    }

    /// Fails all sequences, and all jobs that were not looked at.
    fn fail_all(&mut self, refusal: &Refusal) {
        self.inbox.close();
        let untaken =
            std::iter::from_fn(|| self.inbox.take()).filter_map(|command| match command {
                Command::Job(job) => Some((Outlet::new(job.sink), job.guard)),
                Command::Op(_) => None,
            });
        let streams = std::mem::take(&mut self.streams).into_values();
        for (mut outlet, guard) in
            streams.map(|stream| (stream.outlet, stream.guard)).chain(untaken)
        {
            outlet.send(StreamItem::Failed(refusal.clone()), &mut self.delivery);
            self.delivery.send();
            self.drains.push(outlet);
            // A guard is foreign code; one that panics must not keep the others.
            let _ = catch_unwind(AssertUnwindSafe(|| drop(guard)));
        }
    }

    /// Tells the block manager, waiting while it is busy; a manager that left needs nothing.
    fn tell(&self, event: EngineEvent) {
        if matches!(event, EngineEvent::Imported { copied: Copied::Corrupt, .. }) {
            tracing::error!("a block in DRAM is corrupt; check this machine's memory for faults");
        }
        let _ = self.events.blocking_send(event);
    }
}

/// The text of a panic.
fn message(panic: &(dyn std::any::Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("unknown cause")
}
