//! Loans to SGLang. Its workers name pages by their keys, each for itself, and know nothing of requests.

use super::{Loan, LoanId, Loans, Phase, Step};
use crate::guest::connector::keys::{Key, Keys};
use crate::guest::connector::messages::{Found, Pages, Wish};
use protocol::block::{Generation, SlotId, SlotRef};
use protocol::hash::Token;
use protocol::op::{EngineEvent, GuestEvent, Staged};
use protocol::time::Time;
use std::collections::BTreeSet;

/// What a loan to SGLang has beside the rest.
pub(super) struct Keyed {
    keys: Keys,
    /// Loads under way.
    loads: u32,
    /// The request has its first token, and so loads nothing more.
    has_started: bool,
    /// More of its tokens may come.
    is_answering: bool,
}

impl Keyed {
    pub(super) fn new(keys: Keys) -> Self {
        Self { keys, loads: 0, has_started: false, is_answering: true }
    }

    /// True if its slots in DRAM are no longer needed.
    pub(super) fn end_load(&mut self) -> bool {
        self.loads -= 1;
        self.has_started && self.loads == 0
    }
}

/// A page in the staging area.
pub(super) struct Partial {
    pub(super) loan: LoanId,
    pub(super) staged: Staged,
    /// The parts that a worker was told to write. None is written twice, because the slot may be reused by then.
    granted: BTreeSet<u32>,
    written: u32,
}

impl Loan {
    fn common(&self, pages: &Pages) -> u32 {
        self.keyed.as_ref().map_or(0, |it| it.keys.common(pages.first, &pages.keys))
    }

    /// The slots in DRAM of as many of the pages as it holds.
    fn held(&self, pages: &Pages) -> Vec<Option<u32>> {
        let indexes = (pages.first..).take(self.common(pages) as usize);
        let slots = indexes.filter(|_| self.phase == Phase::Waiting).map(|at| self.offer.slot(at));
        slots.take_while(Option::is_some).collect()
    }
}

impl Loans {
    pub(in crate::guest) fn is_fetching(&self, id: LoanId, now: Time) -> bool {
        self.loans.get(&id).is_some_and(|loan| loan.offer.is_fetching(now))
    }

    /// The request has its first token. So many of its prompt's tokens were `cached`, with the `loaded` ones.
    pub(in crate::guest) fn started(&mut self, id: LoanId, cached: u32, loaded: u32) {
        let (Some(loan), size) = (self.loans.get_mut(&id), self.block_tokens) else { return };
        loan.start([cached.saturating_sub(loaded) / size, loaded / size], size);
        loan.next = loan.next.max(cached / size);
        loan.keyed.iter_mut().for_each(|it| it.has_started = true);
        if loan.keyed.as_ref().is_none_or(|it| it.loads == 0) {
            loan.give_back(&self.outbox);
        }
    }

    pub(in crate::guest) fn answered(&mut self, id: LoanId, tokens: &[Token]) {
        if let Some(loan) = self.loans.get_mut(&id) {
            loan.append(tokens);
            loan.keyed.iter_mut().for_each(|it| it.keys.append(tokens));
        }
    }

    /// The answer has ended with so many tokens `computed`. Returns the blocks that SGLang has yet to save.
    pub(in crate::guest) fn unsaved(&mut self, id: LoanId, computed: u32) -> u32 {
        let Some(Loan { keyed: Some(keyed), next, image, .. }) = self.loans.get_mut(&id) else {
            return 0;
        };
        keyed.is_answering = false;
        // The keys of pages from an image on depend on its tensors, so they are not known here.
        let computed = computed.min(image.unwrap_or(u32::MAX));
        let partial = self.partial.values().filter(|page| page.loan == id).count() as u32;
        (computed / self.block_tokens).min(self.blocks_max).saturating_sub(*next) + partial
    }

    pub(in crate::guest::connector) fn pages(&mut self, group: u32, pages: &Pages) -> Found {
        let mut step = Step { workers: 1, ..Step::default() };
        let found = match pages.wish {
            _ if pages.part >= self.parts => Found::default(),
            Wish::Save => self.save(group, pages, &mut step),
            Wish::Look | Wish::Load => {
                let held = self.loans.iter_mut().map(|(id, loan)| (loan.held(pages), *id, loan));
                let best = held.filter(|(slots, ..)| !slots.is_empty()).max_by_key(|it| it.0.len());
                let Some((slots, id, loan)) = best else { return Found::default() };
                if pages.wish == Wish::Load {
                    loan.keyed.iter_mut().for_each(|it| it.loads += 1);
                    step.loans.push((id, true));
                }
                Found { slots, ..Found::default() }
            }
        };
        for (id, _) in &step.loans {
            self.loans.entry(*id).and_modify(|loan| loan.steps += 1);
        }
        Found { step: self.begin(step), ..found }
    }

    /// Gives the pages slots in the staging area, under the lease of the loan that has most of them.
    fn save(&mut self, group: u32, pages: &Pages, step: &mut Step) -> Found {
        let owner = self.loans.iter().map(|(id, loan)| (loan.common(pages), *id)).max();
        let (mut found, size) = (Found::default(), self.block_tokens);
        let Some((known, id)) = owner else { return found };
        for (index, key) in (pages.first..).zip(&pages.keys[..known as usize]) {
            let loan = &self.loans[&id];
            let name = loan.name((index + 1).saturating_mul(size));
            let Some(name) = name.filter(|_| index < self.blocks_max && !loan.offer.has(index))
            else {
                found.slots.push(None);
                continue;
            };
            if !self.partial.contains_key(&(group, *key)) {
                let Some(slot) = self.free.pop() else { break };
                let from = SlotRef { slot: SlotId(slot), generation: Generation(0) };
                let (lease, parent) = (loan.lease, loan.name(index * size));
                let staged = Staged { lease, index, name, parent, from };
                let page = Partial { loan: id, staged, granted: BTreeSet::new(), written: 0 };
                self.partial.insert((group, *key), page);
            }
            let page = self.partial.get_mut(&(group, *key));
            let page = page.and_then(|page| page.granted.insert(pages.part).then_some(page));
            found.slots.push(page.as_ref().map(|page| page.staged.from.slot.0));
            if let Some(page) = page {
                step.parts.push((group, *key));
                step.loans.push((page.loan, false));
            }
        }
        let taken = found.slots.len() as u32;
        for loan in self.loans.values_mut() {
            if let common @ 1.. = loan.common(pages).min(taken) {
                loan.next = loan.next.max(pages.first + common);
            }
        }
        let last = pages.keys[..known as usize].last().or(pages.parent.as_ref());
        let mut all = self.loans.values().filter_map(|loan| loan.keyed.as_ref());
        found.later = taken < known
            || (known as usize) < pages.keys.len()
                && all.any(|it| it.is_answering && it.keys.all.last() == last);
        found
    }

    /// A worker has written its part of a page.
    pub(super) fn saved_part(&mut self, key: (u32, Key)) {
        let Some(page) = self.partial.get_mut(&key) else { return };
        page.written += 1;
        if page.written == self.parts {
            self.outbox.tell(EngineEvent::Guest(GuestEvent::Staged(page.staged)));
            self.partial.remove(&key);
        }
    }
}
