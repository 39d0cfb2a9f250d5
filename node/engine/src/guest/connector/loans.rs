//! The blocks that requests may load and those that they save.
//!
//! A block is promised only while it lies in DRAM and is held there, so a load cannot fail. It stays
//! held until every worker has read it or the scheduler has dropped the request, whatever becomes of
//! the job meanwhile.

mod pages;

use super::keys::{Key, Keys};
use super::messages::{Layout, Match, Plan, Progress, Question, Saves};
use super::offer::Offer;
use crate::guest::{Outbox, random};
use pages::{Keyed, Partial};
use protocol::block::{Generation, SlotId, SlotRef};
use protocol::hash::{GRANULE, PrefixHash, RoutingKey, Token};
use protocol::op::{EngineEvent, EngineOp, Grant, GuestEvent, LeaseId, OwnKv, Staged};
use protocol::prompt::PromptSources;
use protocol::time::Time;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// Unguessable, because other clients of the engine could name one too.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Deserialize)]
#[serde(from = "String")]
pub(in crate::guest) struct LoanId(u128);

impl From<String> for LoanId {
    fn from(text: String) -> Self {
        Self(u128::from_str_radix(&text, 16).unwrap_or(0))
    }
}

impl std::fmt::Display for LoanId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

#[derive(Clone, PartialEq, Debug)]
enum Phase {
    /// It waits to be scheduled, and blocks may be promised.
    Waiting,
    /// The workers read these blocks.
    Loading(Range<u32>),
    Running,
    /// The block manager looks for its blocks anew.
    Preempted,
}

struct Loan {
    lease: LeaseId,
    guard: Box<dyn Send>,
    key: RoutingKey,
    prompt_tokens: u32,
    /// Where the first image of its prompt begins.
    image: Option<u32>,
    /// Names of the granules of the prompt, of those after it, and the tokens that have none yet.
    prefix: Arc<Vec<PrefixHash>>,
    more: Vec<PrefixHash>,
    tail: Vec<Token>,
    offer: Offer,
    phase: Phase,
    /// How often it was preempted.
    round: u32,
    /// The checkpoints to save on the way through the prompt.
    wanted: Vec<u32>,
    /// The first block that is neither in DRAM nor saved.
    next: u32,
    /// Set when the request is first scheduled.
    sources: Option<PromptSources>,
    /// It ends when the job, the scheduler and the workers are all done with it.
    has_job: bool,
    claimed: bool,
    steps: u32,
    keyed: Option<Keyed>,
}

impl Loan {
    fn append(&mut self, tokens: &[Token]) {
        self.tail.extend(tokens);
        let granules = self.tail.chunks_exact(GRANULE);
        let used = granules.len() * GRANULE;
        for granule in granules {
            let parent = self.more.last().or(self.prefix.last()).copied();
            self.more.extend(self.key.extend(parent, granule, &[]));
        }
        self.tail.drain(..used);
    }

    /// The name of the prefix of so many tokens, if they are known.
    fn name(&self, tokens: u32) -> Option<PrefixHash> {
        let at = (tokens as usize / GRANULE).checked_sub(1)?;
        self.prefix.get(at).or_else(|| self.more.get(at - self.prefix.len())).copied()
    }

    /// The engine has `have` blocks of `size` tokens and loads `loads` more.
    fn start(&mut self, [have, loads]: [u32; 2], size: u32) {
        let loaded = have..have.saturating_add(loads);
        let gpu = have.saturating_mul(size).min(self.prompt_tokens);
        let mut sources = PromptSources { gpu, ..self.offer.sources(loaded.clone(), size) };
        sources.computed = self.prompt_tokens.saturating_sub(sources.cached());
        self.sources.get_or_insert(sources);
        self.phase = Phase::Loading(loaded);
    }

    /// Lets go of its blocks in DRAM.
    fn give_back(&mut self, outbox: &Outbox) {
        let loaded = match std::mem::replace(&mut self.phase, Phase::Running) {
            Phase::Loading(loaded) => loaded,
            _ => 0..0,
        };
        self.offer.give_back(self.lease, &loaded, outbox);
    }
}

/// The copies of one step of the engine.
#[derive(Default)]
struct Step {
    /// Workers that have yet to make them.
    workers: u32,
    /// The loans that it concerns, and whether each loads.
    loans: Vec<(LoanId, bool)>,
    /// What is staged then.
    saves: Vec<EngineEvent>,
    /// The pages of which it saves one part.
    parts: Vec<(u32, Key)>,
}

pub(super) struct Loans {
    block_tokens: u32,
    workers: u32,
    /// Of one block.
    parts: u32,
    /// Of one checkpoint.
    pieces: u32,
    /// No longer prefix fits into DRAM.
    blocks_max: u32,
    /// Requests that computed blocks because their checkpoint did not arrive with them.
    pub(super) lost_checkpoints: u64,
    /// Blocks loaded by preempted requests.
    pub(super) loaded_again: u64,
    loans: BTreeMap<LoanId, Loan>,
    leases: BTreeMap<LeaseId, LoanId>,
    steps: BTreeMap<u64, Step>,
    last_step: u64,
    /// Pages that some workers have yet to save, by data-parallel rank and key.
    partial: BTreeMap<(u32, Key), Partial>,
    /// Slots of the staging area. The last one is used first, so most are never touched.
    free: Vec<u32>,
    outbox: Outbox,
}

impl Loans {
    pub(super) fn new(
        layout: &Layout,
        staging_slots: u32,
        dram_slots: u32,
        outbox: Outbox,
    ) -> Self {
        Self {
            block_tokens: layout.block_tokens,
            workers: layout.workers,
            parts: layout.parts(),
            pieces: layout.pieces,
            blocks_max: dram_slots.saturating_sub(layout.pieces),
            lost_checkpoints: 0,
            loaded_again: 0,
            loans: BTreeMap::new(),
            leases: BTreeMap::new(),
            steps: BTreeMap::new(),
            last_step: 0,
            partial: BTreeMap::new(),
            free: (0..staging_slots).rev().collect(),
            outbox,
        }
    }

    pub(super) fn open(
        &mut self,
        prompt: &[Token],
        kv: &OwnKv,
        grant: Grant,
        guard: Box<dyn Send>,
        keys: Option<Keys>,
    ) -> LoanId {
        let lease = grant.lease;
        let loan = Loan {
            lease,
            guard,
            key: kv.key.clone(),
            prompt_tokens: prompt.len() as u32,
            image: prompt.iter().position(|it| it.is_of_image()).map(|at| at as u32),
            prefix: kv.prefix.clone(),
            more: Vec::new(),
            tail: prompt.get(kv.prefix.len() * GRANULE..).unwrap_or_default().to_vec(),
            offer: Offer::new(&grant),
            phase: Phase::Waiting,
            round: 0,
            wanted: grant.checkpoints.wanted,
            next: grant.ready,
            sources: None,
            has_job: true,
            claimed: false,
            steps: 0,
            keyed: keys.map(Keyed::new),
        };
        let id = LoanId(random());
        self.loans.insert(id, loan);
        self.leases.insert(lease, id);
        id
    }

    pub(super) fn sources(&self, id: LoanId) -> Option<PromptSources> {
        self.loans.get(&id)?.sources
    }

    fn of_lease(&mut self, lease: LeaseId, phase: &Phase) -> Option<&mut Loan> {
        self.loans.get_mut(self.leases.get(&lease)?).filter(|loan| loan.phase == *phase)
    }

    /// Takes an operation of the block manager, other than an export.
    pub(super) fn perform(&mut self, operation: &EngineOp) {
        match operation {
            EngineOp::Import { op, lease, index, from, .. } => {
                let loan = self.of_lease(*lease, &Phase::Waiting);
                if !loan.is_some_and(|loan| loan.offer.arrived(*index, from.slot.0, *op)) {
                    super::decline(operation, &self.outbox);
                }
            }
            EngineOp::Missed { lease, index } => {
                if let Some(loan) = self.of_lease(*lease, &Phase::Waiting) {
                    loan.offer.missed(*index);
                }
            }
            EngineOp::Lend(grant) => {
                if let Some(loan) = self.of_lease(grant.lease, &Phase::Preempted) {
                    (loan.offer, loan.phase) = (Offer::new(grant), Phase::Waiting);
                }
            }
            EngineOp::Discard(slot) => self.free.push(slot.slot.0),
            EngineOp::Export { .. } | EngineOp::Grant { .. } => {}
        }
    }

    /// The blocks after those that the engine has; `None` for an unknown loan.
    pub(super) fn claim(&mut self, question: &Question, now: Time) -> Option<Match> {
        let Question { loan, have, tokens, round, ahead } = *question;
        let loan = self.loans.get_mut(&loan)?;
        // The engine has made other tokens of the images than the node expects, so the names do not fit its blocks.
        if loan.image.is_some() && round == 0 && tokens != Some(loan.prompt_tokens) {
            return None;
        }
        loan.claimed = true;
        if loan.phase == Phase::Running && round > loan.round {
            (loan.phase, loan.round) = (Phase::Preempted, round);
            self.outbox.tell(EngineEvent::Guest(GuestEvent::Preempted(loan.lease)));
        }
        // The last token is always computed.
        let usable = tokens.unwrap_or(loan.prompt_tokens).saturating_sub(1) / self.block_tokens;
        let promise = match loan.phase {
            Phase::Waiting => {
                loan.offer.promise(have..usable, self.pieces, ahead.unwrap_or(u32::MAX), now)
            }
            Phase::Running => Match { slots: Some(Vec::new()), ..Match::default() },
            Phase::Loading(_) | Phase::Preempted => Match::default(),
        };
        Some(Match { next: loan.next, wanted: loan.wanted.clone(), ..promise })
    }

    /// Gives each full block that DRAM lacks a slot in the staging area, as far as there are any.
    pub(super) fn step(&mut self, requests: &[Progress]) -> Plan {
        let mut step = Step { workers: self.workers, ..Step::default() };
        let requests = requests.iter().map(|progress| self.advance(progress, &mut step)).collect();
        Plan { step: self.begin(step), requests }
    }

    /// The number of a step, unless it has nothing to copy.
    fn begin(&mut self, step: Step) -> Option<u64> {
        if step.loans.is_empty() {
            return None;
        }
        self.last_step += 1;
        self.steps.insert(self.last_step, step);
        Some(self.last_step)
    }

    fn advance(&mut self, progress: &Progress, step: &mut Step) -> Saves {
        let Some(loan) = self.loans.get_mut(&progress.loan) else {
            let checkpoints = vec![Vec::new(); progress.checkpoints.len()];
            return Saves { saves: Vec::new(), checkpoints, next: u32::MAX };
        };
        let start = progress.start.filter(|_| loan.phase == Phase::Waiting);
        let (size, loads) = (self.block_tokens, start.is_some_and(|[_, n]| n > 0));
        if let Some(start @ [have, more]) = start {
            if loan.round > 0 {
                self.loaded_again += u64::from(more);
            } else if loan.offer.lost_checkpoint(have.saturating_add(more)) {
                self.lost_checkpoints += 1;
            }
            loan.start(start, size);
            if !loads {
                loan.give_back(&self.outbox);
            }
        }
        loan.append(&progress.tokens);
        let (lease, before, mut granted) = (loan.lease, step.saves.len(), Saves::default());
        let staged = |slot| SlotRef { slot: SlotId(slot), generation: Generation(0) };
        while loan.next < progress.full.min(self.blocks_max)
            && let Some(name) = loan.name((loan.next + 1).saturating_mul(size))
        {
            let index = loan.next;
            if !loan.offer.has(index) {
                let Some(slot) = self.free.pop() else { break };
                let (parent, from) = (loan.name(index * size), staged(slot));
                let block = Staged { lease, index, name, parent, from };
                step.saves.push(EngineEvent::Guest(GuestEvent::Staged(block)));
                granted.saves.push([index, slot]);
            }
            loan.next += 1;
        }
        for blocks in progress.checkpoints.iter().copied() {
            let rest = self.free.len().checked_sub(self.pieces as usize);
            let slots = match rest.filter(|_| blocks <= loan.next) {
                _ if blocks > progress.full.min(self.blocks_max) => Vec::new(),
                Some(rest) => self.free.split_off(rest),
                None => break,
            };
            if !slots.is_empty() {
                let from = slots.iter().copied().map(staged).collect();
                step.saves.push(EngineEvent::Checkpoint { lease, blocks, from });
            }
            granted.checkpoints.push(slots);
        }
        if loads || step.saves.len() > before {
            loan.steps += 1;
            step.loans.push((progress.loan, loads));
        }
        Saves { next: if loan.next < self.blocks_max { loan.next } else { u32::MAX }, ..granted }
    }

    /// One worker has made the copies of a step.
    pub(super) fn done(&mut self, number: u64) {
        let Some(mut step) = self.steps.remove(&number) else { return };
        step.workers -= 1;
        if step.workers > 0 {
            return drop(self.steps.insert(number, step));
        }
        step.saves.into_iter().for_each(|staged| self.outbox.tell(staged));
        step.parts.into_iter().for_each(|page| self.saved_part(page));
        for (id, loaded) in step.loans {
            let outbox = self.outbox.clone();
            self.change(id, |loan| {
                loan.steps -= 1;
                if loaded && loan.keyed.as_mut().is_none_or(Keyed::end_load) {
                    loan.give_back(&outbox);
                }
            });
        }
    }

    pub(super) fn job_ended(&mut self, id: LoanId) {
        self.change(id, |loan| loan.has_job = false);
    }

    pub(super) fn request_ended(&mut self, id: LoanId) {
        self.change(id, |loan| loan.claimed = false);
    }

    #[cfg(test)]
    pub(super) fn free_slots(&self) -> usize {
        self.free.len()
    }

    /// Changes a loan, and ends it if nobody needs it any more.
    fn change(&mut self, id: LoanId, change: impl FnOnce(&mut Loan)) {
        let Some(loan) = self.loans.get_mut(&id) else { return };
        change(loan);
        if !loan.has_job
            && !loan.claimed
            && loan.steps == 0
            && let Some(mut loan) = self.loans.remove(&id)
        {
            self.leases.remove(&loan.lease);
            let unfinished = self.partial.extract_if(.., |_, page| page.loan == id);
            self.free.extend(unfinished.map(|(_, page)| page.staged.from.slot.0));
            loan.give_back(&self.outbox);
            self.outbox.release(loan.guard);
        }
    }
}
