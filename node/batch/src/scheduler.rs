//! The machine: jobs come, wait, run and end.

mod ops;
mod report;
mod step;
#[cfg(test)]
mod tests;

use crate::early::Early;
use crate::share::Shares;
use crate::slots::Slots;
use crate::staging::Staging;
use crate::{Compute, In, Job, Out, Sequence};
use ops::Import;
use protocol::block::SlotRef;
use protocol::machine::Machine;
use protocol::op::{EngineEvent, EngineSpec, LeaseId, OpId};
use protocol::prompt::{Finish, FinishReason, Refusal, StreamItem};
use protocol::time::{Span, Time};
use report::Reporter;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Jobs that may wait; beyond it submitters are told to come again.
const JOBS_MAX: usize = 1024;
/// After so long.
const RETRY_AFTER: Span = Span::secs(1);

/// Settings of a [`Scheduler`]. No size may be zero.
#[derive(Clone, PartialEq, Debug)]
pub struct Config {
    /// What the engine is.
    pub spec: EngineSpec,
    /// Number of token ids.
    pub vocabulary: u32,
    /// Most sequences that run together.
    pub max_batch: u32,
    /// Most prompt tokens of one step.
    pub prefill_chunk: u32,
    /// Most tokens of one step, prompt and answer tokens together; at least `max_batch`.
    pub max_batched_tokens: u32,
}

/// Faults of the block manager that a scheduler has noticed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Stats {
    /// Blocks reused or copied in that were not what their sequence's tokens imply.
    pub wrong_blocks: u64,
    /// Slots written by another while a sequence relied on them.
    pub overwritten: u64,
    /// Inputs that break the contract: a slot outside the pool or of an older generation, an unsealed
    /// block reused or exported, a lease used twice. After a restart an export may meet an empty
    /// slot.
    pub violations: u64,
}

/// The order in which sequences get a batch slot: higher priority, then earlier arrival, then as
/// they came.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Place {
    priority: Reverse<i32>,
    arrived: Time,
    number: u64,
}

/// Sequences with what the compute keeps for them.
type Sequences<S> = BTreeMap<Place, Box<(Sequence, S)>>;

/// See the crate's documentation.
///
/// Inputs never compute. A tick either begins a step or ends one, so the results of a step can be
/// passed on and new inputs taken before the next is planned.
pub struct Scheduler<C: Compute> {
    config: Config,
    compute: C,
    slots: Slots,
    staging: Staging,
    waiting: Sequences<C::State>,
    running: Sequences<C::State>,
    /// Of each lease in either map.
    places: BTreeMap<LeaseId, Place>,
    /// Jobs so far.
    jobs: u64,
    early: Early,
    reads: BTreeMap<OpId, Import>,
    shares: Shares,
    /// When the running step ends.
    step_ends: Option<Time>,
    /// When the last one should have ended, unless the engine has been idle since.
    step_ended: Option<Time>,
    /// When to plan next, while no step runs.
    wake: Option<Time>,
    reporter: Reporter,
    stats: Stats,
}

impl<C: Compute> Scheduler<C> {
    /// A scheduler with an empty pool.
    pub fn new(config: Config, compute: C) -> Self {
        Self {
            compute,
            slots: Slots::new(config.spec.slots),
            staging: Staging::default(),
            waiting: BTreeMap::new(),
            running: BTreeMap::new(),
            places: BTreeMap::new(),
            jobs: 0,
            early: Early::default(),
            reads: BTreeMap::new(),
            shares: Shares::new(config.prefill_chunk as usize),
            step_ends: None,
            step_ended: None,
            wake: None,
            reporter: Reporter::default(),
            stats: Stats::default(),
            config,
        }
    }

    /// Its settings.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// What it computes with.
    pub fn compute_mut(&mut self) -> &mut C {
        &mut self.compute
    }

    /// Faults noticed so far.
    pub fn stats(&self) -> Stats {
        Stats { wrong_blocks: self.compute.wrong_blocks(), ..self.stats }
    }

    /// When the running step ends.
    pub fn step_ends(&self) -> Option<Time> {
        self.step_ends
    }

    /// How long a step with a full chunk is expected to take.
    pub fn full_step(&self) -> Span {
        Span::from_ms(self.shares.full_step(&self.compute.costs()))
    }

    fn block(&self) -> usize {
        self.config.spec.storage.block_tokens as usize
    }

    fn sequence(&mut self, lease: LeaseId) -> Option<&mut Sequence> {
        let place = self.places.get(&lease)?;
        let found = self.running.get_mut(place).or_else(|| self.waiting.get_mut(place));
        found.map(|entry| &mut entry.0)
    }

    fn submit(&mut self, now: Time, job: Job<C::State>, out: &mut Vec<Out>) {
        let lease = job.grant.lease;
        if self.places.contains_key(&lease) {
            // Nothing can be said about one of the two without saying it about the other.
            self.stats.violations += 1;
            return;
        }
        if let Err(refusal) = self.admissible(&job) {
            out.push(Out::Refused(lease, refusal));
            return self.done(now, lease, out);
        }
        self.jobs += 1;
        let place =
            Place { priority: Reverse(job.priority), arrived: job.arrived, number: self.jobs };
        let EngineSpec { context, storage, .. } = &self.config.spec;
        let (mut sequence, state) =
            Sequence::new(job, self.block(), *context as usize, storage.checkpoint_pieces());
        let notes = self.early.claim(lease);
        for (index, slot) in notes.imported {
            if sequence.importable(index as usize, slot) {
                sequence.imported(index as usize);
            }
        }
        notes.pieces.into_iter().for_each(|(at, bytes)| sequence.resume.decided(at, Some(bytes)));
        notes.missed.iter().for_each(|index| sequence.missed(*index as usize));
        self.places.insert(lease, place);
        self.waiting.insert(place, Box::new((sequence, state)));
    }

    fn admissible(&mut self, job: &Job<C::State>) -> Result<(), Refusal> {
        self.config.spec.accepts(self.config.vocabulary, &job.prompt, &job.grant)?;
        if self.waiting.len() >= JOBS_MAX {
            return Err(Refusal::Busy { retry_after: RETRY_AFTER });
        }
        let ready = (job.prompt.len() / self.block()).min(job.grant.ready as usize);
        if job.grant.slots.iter().take(ready).any(|slot| self.slots.version(*slot).is_none()) {
            self.stats.violations += 1;
            return Err(Refusal::Failed("a block reported as ready is not in its slot".into()));
        }
        Ok(())
    }

    /// Ends a sequence whose reader left: now, or when the step that computes it has ended.
    fn cancel(&mut self, now: Time, lease: LeaseId, out: &mut Vec<Out>) {
        let Some(sequence) = self.sequence(lease) else { return };
        sequence.gone = true;
        if sequence.in_step.is_none()
            && let Some(place) = self.places.get(&lease).copied()
        {
            self.end(now, place, End::Gone, out);
        }
    }

    /// Ends a sequence: its last items, its slots.
    fn end(&mut self, now: Time, place: Place, end: End, out: &mut Vec<Out>) {
        let running = self.running.remove(&place);
        running.iter().for_each(|entry| self.slots.let_go(entry.0.slots()));
        let Some(mut entry) = running.or_else(|| self.waiting.remove(&place)) else { return };
        self.staging.save((&self.config.spec, &self.compute), &mut entry, true, out);
        let (mut sequence, _) = *entry;
        let lease = sequence.lease;
        self.places.remove(&lease);
        let changed =
            |(slot, seen): &(&SlotRef, &Option<u32>)| self.slots.version(**slot) != **seen;
        let overwritten = sequence.slots().iter().zip(&sequence.versions).filter(changed).count();
        self.stats.overwritten += overwritten as u64;
        let last = match end {
            End::Gone => None,
            End::Failed(refusal) => Some(StreamItem::Failed(refusal)),
            End::Finished(reason, hidden) => Some(StreamItem::Finished(Finish {
                reason,
                prompt: sequence.sources(),
                output_tokens: sequence.generated() as u32 + hidden,
            })),
        };
        if let Some(last) = last {
            out.extend(sequence.items().chain([last]).map(|item| Out::Item(lease, item)));
        }
        self.done(now, lease, out);
    }

    /// The last word about a lease. Its slots come back only when it is released, some time later;
    /// the others wait for them instead of ending one after the other.
    fn done(&mut self, now: Time, lease: LeaseId, out: &mut Vec<Out>) {
        self.early.ended(lease);
        self.running.values_mut().for_each(|entry| entry.0.room_comes(now));
        out.push(Out::Done(lease));
    }

    fn restart(&mut self, out: &mut Vec<Out>) {
        let reason = "the engine process died and was restarted";
        self.step_ends = None;
        self.reads.clear();
        self.slots.clear();
        self.staging.clear();
        self.early.forget();
        self.running.clear();
        self.waiting.clear();
        let leases = std::mem::take(&mut self.places);
        for lease in leases.keys() {
            out.push(Out::Item(*lease, StreamItem::Failed(Refusal::Crashed(reason.into()))));
            self.early.ended(*lease);
        }
        out.push(Out::Event(EngineEvent::Died(reason.into())));
        out.extend(leases.into_keys().map(Out::Done));
    }

    /// Something happened that the next plan and the next report must see.
    fn changed(&mut self, now: Time) {
        self.wake = Some(now);
        self.reporter.changed();
    }
}

/// How a sequence ends.
enum End {
    /// With so many tokens that were generated but not shown.
    Finished(FinishReason, u32),
    Failed(Refusal),
    Gone,
}

impl<C: Compute> Machine for Scheduler<C> {
    type In = In<C::State>;
    type Out = Out;

    fn handle(&mut self, now: Time, input: Self::In, out: &mut Vec<Out>) {
        self.changed(now);
        match input {
            In::Submit(job) => self.submit(now, *job, out),
            In::Op(op) => self.op(now, op, out),
            In::Gone(lease) => self.cancel(now, lease, out),
            In::Blocked(lease, blocked) => {
                if let Some(sequence) = self.sequence(lease) {
                    sequence.blocked = blocked;
                }
            }
            In::Restart => self.restart(out),
        }
    }

    fn tick(&mut self, now: Time, out: &mut Vec<Out>) {
        match self.step_ends {
            None => self.plan(now, out),
            Some(ends) if ends <= now => self.end_step(now, out),
            Some(_) => {}
        }
        self.report(now, out);
    }

    fn deadline(&self) -> Option<Time> {
        [self.step_ends.or(self.wake), self.reporter.due()].into_iter().flatten().min()
    }
}
