//! Prefetch: blocks brought up from NVMe before anybody asks for them.
//!
//! A prefetch is ordered, or follows from when a turn is expected back. It reads only while no request
//! does, takes a stated share of DRAM at a time, and evicts only what is clearly worth less. Each block
//! asked for ends as used, late (a request wanted it while it was on its way), wasted (its time was
//! over), or failed.
//!
//! Behind a long queue, running requests evict what was read for the waiting ones, again and again, and
//! those reads delay their own. So expected turns are read only while enough of the reads are used.

use crate::inbound::Cause;
use crate::messages::{Out, Prepare};
use crate::onboard::Shape;
use crate::retain::{Owner, Stamp};
use crate::store::Store;
use crate::tier::{Selection, Tier};
use crate::turns::{DUE, Expected, UNKNOWN, Worth};
use protocol::block::{BlockKey, SlotId};
use protocol::hash::PrefixHash;
use protocol::id::RequestId;
use protocol::kv::{Blocks, Done, Stop};
use protocol::time::{Span, Time};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Between two looks at what a prefetch lacks: it may have been evicted since, or have found room.
const LOOK_EVERY: Span = Span::secs(1);
/// A block that is used pays for so many reads.
const READS_PER_USE: f64 = 4.0;
/// At most a DRAM's worth of reads is unpaid, and that much is forgiven in this time.
const FORGIVEN_IN: Span = Span::secs(300);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum PrefetchId {
    Asked(u64),
    /// For the turn after this request.
    After(RequestId),
}

#[derive(Debug)]
struct Guess {
    prefix: PrefixHash,
    /// What was last used behind that prefix is wanted too.
    onward: bool,
    worth: Arc<Worth>,
    look: Time,
    until: Time,
    /// Blocks that it has asked for and that no request has wanted yet.
    unused: BTreeSet<BlockKey>,
}

/// The prefetches now.
#[derive(Debug, Default)]
pub(crate) struct Prefetches {
    guesses: BTreeMap<PrefetchId, Guess>,
    looks: BTreeSet<(Time, PrefetchId)>,
    /// What each is still to ask for, from the root on.
    lacking: BTreeMap<PrefetchId, VecDeque<BlockKey>>,
    /// On their way, and not wanted by a request.
    coming: BTreeMap<BlockKey, PrefetchId>,
    /// Come, and not used.
    here: BTreeMap<BlockKey, PrefetchId>,
    /// Reads for expected turns that no use has paid for, and when some were last forgiven.
    unpaid: f64,
    forgiven: Time,
}

impl Prefetches {
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.looks.first().map(|(time, _)| *time)
    }

    /// A request wants a block that is on its way; true when it was a guess.
    pub(crate) fn late(&mut self, key: &BlockKey) -> bool {
        let guess = self.coming.remove(key);
        self.pay(guess)
    }

    /// A request uses a block that is here; true when it was a guess.
    pub(crate) fn used(&mut self, key: &BlockKey) -> bool {
        let guess = self.here.remove(key);
        self.pay(guess)
    }

    fn pay(&mut self, guess: Option<PrefetchId>) -> bool {
        if guess.is_some() {
            self.unpaid = (self.unpaid - READS_PER_USE).max(0.0);
        }
        guess.is_some()
    }
}

impl Store {
    fn key(&self, prefix: PrefixHash) -> Option<BlockKey> {
        self.engines.values().next().map(|state| state.key(prefix))
    }

    /// The last of the blocks in a tier: that of the prefix, or the end of what was used last.
    fn last_of(&self, tier: &Tier, blocks: &Blocks) -> Option<SlotId> {
        let claimed = match blocks {
            Blocks::Prefix(tenant, prefix) => {
                let slot = tier.find(&self.key(*prefix)?)?;
                return tier.owner(slot).is_none_or(|it| it.tenant == *tenant).then_some(slot);
            }
            Blocks::Session(tenant, id) => tier.latest(
                tier.of_session(&Owner { tenant: tenant.clone(), session: Some(id.clone()) }),
            ),
            Blocks::Tenant(_) | Blocks::Producer(_) => return None,
        };
        let selection = Selection::of(std::slice::from_ref(blocks));
        claimed
            .or_else(|| tier.latest(tier.select(Some(&selection), self.keypair.node()).into_iter()))
    }

    /// Plans an ordered prefetch. It counts the blocks that this node has of it in the fullest tier.
    pub(crate) fn prefetch(
        &mut self,
        id: PrefetchId,
        blocks: &Blocks,
        from: Time,
        until: Time,
    ) -> Done {
        let chain = |name| {
            let tier = self.tier(name)?;
            Some(tier.with_parents(&[self.last_of(tier, blocks)?]).len() as u64)
        };
        let found = self.own_tiers().into_iter().filter_map(chain).max().unwrap_or(0);
        let last = self.last_of(&self.disk.tier, blocks).and_then(|slot| self.disk.tier.copy(slot));
        let refused = last.is_some_and(|last| {
            let (prefix, worth) = (last.key.prefix, Worth::new(DUE, 0));
            !self.plan(id, Expected { prefix, worth, from, until })
        });
        Done { blocks: found, refused: if refused { found } else { 0 }, rows: Vec::new() }
    }

    /// A request has ended; `told` is as for [`crate::turns::Turns::end`].
    pub(crate) fn turn_ended(&mut self, now: Time, request: RequestId, told: Option<(Stop, bool)>) {
        let (id, expected) = (PrefetchId::After(request), self.turns.end(now, request, told));
        self.end_prefetch(id);
        if let Some(expected) =
            expected.filter(|_| self.retention.prefetch && self.disk.is_online())
        {
            self.plan(id, expected);
        }
    }

    /// The next turn of a conversation waits for admission.
    pub(crate) fn queued(&mut self, now: Time, prepare: &Prepare) {
        let state = self.engines.get(&prepare.engine);
        let Some(Ok(shape)) = state.map(|state| Shape::of(prepare, state, 0)) else { return };
        let owner = Owner { tenant: prepare.tenant.clone(), session: prepare.session.clone() };
        let Some((last, expected)) = self.turns.queued(now, &owner, &shape.names) else { return };
        let (id, Prefetches { guesses, looks, .. }) =
            (PrefetchId::After(last), &mut self.prefetches);
        if let Some(guess) = guesses.get_mut(&id) {
            looks.remove(&(guess.look, id));
            (guess.look, guess.until) = (expected.from, expected.until);
            looks.insert((guess.look, id));
        } else if self.retention.prefetch && self.disk.is_online() {
            self.plan(id, expected);
        }
    }

    fn plan(&mut self, id: PrefetchId, Expected { prefix, worth, from, until }: Expected) -> bool {
        let guesses = &mut self.prefetches.guesses;
        if guesses.contains_key(&id) || guesses.len() >= self.limits.prefetches {
            self.counters.prefetch_refused += 1;
            return false;
        }
        let (look, onward) = (from.min(until), matches!(id, PrefetchId::After(_)));
        guesses.insert(id, Guess { prefix, onward, worth, look, until, unused: BTreeSet::new() });
        self.prefetches.looks.insert((look, id));
        true
    }

    /// The blocks of a guess that only NVMe has. A guess never fills more than half of DRAM.
    fn lacking(&self, guess: &Guess) -> Option<VecDeque<BlockKey>> {
        let disk = &self.disk.tier;
        let slot = disk.find(&self.key(guess.prefix)?)?;
        let last = if guess.onward { disk.latest([slot].into_iter())? } else { slot };
        let (key, engines) = (disk.key(last)?, || self.engines.values());
        let is_up = self.dram.has(&key) || engines().any(|it| it.tier.has(&key));
        // The last block can be up without the checkpoints before it.
        if is_up && !key.storage.has_checkpoints() {
            return None;
        }
        let chain = disk.with_checkpoints(disk.with_parents(&[last]));
        let keys = chain.into_iter().take(self.dram.counts().total() as usize / 2);
        Some(keys.filter_map(|slot| disk.key(slot)).filter(|key| !self.dram.has(key)).collect())
    }

    /// Ends the guesses whose time is over, and asks for as many blocks as may be on their way.
    pub(crate) fn prefetch_on(&mut self, now: Time, out: &mut Vec<Out>) {
        let Prefetches { unpaid, forgiven, .. } = &mut self.prefetches;
        let share = now.since(std::mem::replace(forgiven, now)).as_ms() / FORGIVEN_IN.as_ms();
        *unpaid = (*unpaid - share * f64::from(self.dram.counts().total())).max(0.0);
        while let Some((look, id)) =
            self.prefetches.looks.first().copied().filter(|(at, _)| *at <= now)
        {
            self.prefetches.looks.remove(&(look, id));
            let Some(guess) = self.prefetches.guesses.get(&id).filter(|guess| guess.until > now)
            else {
                self.end_prefetch(id);
                continue;
            };
            let (keys, look) = (self.lacking(guess), guess.until.min(now + LOOK_EVERY));
            self.prefetches.lacking.extend(keys.map(|keys| (id, keys)));
            self.prefetches.guesses.entry(id).and_modify(|guess| guess.look = look);
            self.prefetches.looks.insert((look, id));
        }
        let share = (self.dram.counts().total() / self.limits.stage_share.max(1)).max(1) as usize;
        while (self.disk.reads()..share).contains(&self.prefetches.coming.len())
            && let Some(mut first) = self.prefetches.lacking.first_entry()
        {
            let (id, key) = (*first.key(), first.get_mut().pop_front());
            // What follows a block that does not come has no parent.
            if key.and_then(|key| self.bring_ahead(id, key, out)).is_none() {
                self.prefetches.lacking.remove(&id);
            }
        }
    }

    /// Asks for one block; `None` when it will not be there.
    fn bring_ahead(&mut self, id: PrefetchId, key: BlockKey, out: &mut Vec<Out>) -> Option<()> {
        let known = |key| self.dram.find(key).is_some() || self.inbound.contains(key);
        if known(&key) {
            return Some(());
        }
        let guess = self.prefetches.guesses.get(&id)?;
        let is_expected = guess.onward;
        if is_expected && self.prefetches.unpaid >= f64::from(self.dram.counts().total()) {
            self.counters.prefetch_held_back += 1;
            return None;
        }
        let (worth, until) = (Some(Arc::clone(&guess.worth)), guess.until);
        let block = self.disk.tier.copy(self.disk.tier.find(&key)?)?;
        block.parent.as_ref().is_none_or(known).then_some(())?;
        // Its parent is no victim.
        let parent = block.parent.and_then(|parent| self.dram.find(&parent));
        parent.into_iter().for_each(|slot| self.dram.hold(slot));
        let fits = self.dram.has_room_for(&Stamp { worth: worth.clone(), ..block.stamp });
        parent.into_iter().for_each(|slot| self.dram.unhold(slot));
        self.counters.prefetch_held_back += u64::from(!fits);
        fits.then(|| self.load(&key, Cause::Prefetch, until, out))??;
        self.inbound.stamp(&key)?.worth = worth;
        self.counters.prefetch_asked += 1;
        self.prefetches.unpaid += f64::from(u8::from(is_expected));
        self.prefetches.coming.insert(key, id);
        self.prefetches.guesses.get_mut(&id)?.unused.insert(key);
        Some(())
    }

    /// A block that was asked for ahead of need has come, or will not.
    pub(crate) fn ahead_decided(&mut self, key: &BlockKey, came: bool) {
        let Some(id) = self.prefetches.coming.remove(key) else {
            return;
        };
        if !came {
            self.counters.prefetch_failed += 1;
        } else if self.prefetches.guesses.get(&id).is_none_or(|guess| !guess.unused.contains(key))
            || self.prefetches.here.insert(*key, id).is_some()
        {
            // Its time is over, or it came twice and was not used in between.
            self.counters.prefetch_wasted += 1;
        }
    }

    /// Ends a prefetch; what is on its way still comes. False if it is not known.
    pub(crate) fn end_prefetch(&mut self, id: PrefetchId) -> bool {
        let Some(guess) = self.prefetches.guesses.remove(&id) else {
            return false;
        };
        self.prefetches.looks.remove(&(guess.look, id));
        self.prefetches.lacking.remove(&id);
        if !guess.onward {
            guess.worth.set(UNKNOWN);
        }
        for key in guess.unused {
            if self.prefetches.here.get(&key) == Some(&id) {
                self.prefetches.here.remove(&key);
                self.counters.prefetch_wasted += 1;
            }
        }
        true
    }
}
