//! A request's start: what of its prompt is here, what is brought up or fetched, and its slots.

use crate::checkpoints::Position;
use crate::fallback::Fallbacks;
use crate::inbound::{Arrival, Cause, Source as From};
use crate::lease::{Fill, Lease, LeasedBlock};
use crate::messages::{Out, Prepare};
use crate::ops::Wanted;
use crate::retain::Wishes;
use crate::store::{EngineState, Store};
use protocol::block::{BlockKey, SlotId, SlotRef};
use protocol::checkpoint::Offered;
use protocol::hash::{GRANULE, PrefixHash};
use protocol::id::EngineId;
use protocol::op::{Arriving, ArrivingFrom, FetchOp, Fetched, Grant, LeaseId, OpId};
use protocol::plan::Source;
use protocol::prompt::Refusal;
use protocol::time::Time;
use protocol::wire::blocks::BLOCKS_MAX;

/// The next turn may write so much of a prompt's end differently: the generation prompt, a reminder.
pub(crate) const TAIL_TOKENS: u32 = 128;

/// What a request needs of an engine, in blocks.
pub(crate) struct Shape {
    /// Names of the prompt's full blocks.
    pub(crate) names: Vec<PrefixHash>,
    /// Most blocks that can be reused: at least one prompt token is always computed.
    pub(crate) usable: usize,
    /// The checkpoints to bring, by the blocks before each; ascending.
    pub(crate) offered: Vec<u32>,
    /// Slots leased now.
    first: u32,
    /// Slots it can ever need.
    cap: u32,
}

impl Shape {
    pub(crate) fn of(prepare: &Prepare, state: &EngineState, batch: u32) -> Result<Self, Refusal> {
        let (size, slots) = (state.block_tokens(), state.spec.slots);
        let tokens = prepare.prompt_tokens;
        let limit = state.spec.context.min(slots.saturating_mul(size)).saturating_sub(1);
        if tokens > limit {
            return Err(Refusal::TooLong { tokens, limit });
        }
        if tokens == 0 || prepare.prefix.len() != tokens as usize / GRANULE {
            return Err(Refusal::Failed(
                "the prompt is empty or does not match its prefix hashes".into(),
            ));
        }
        let names = prepare.prefix.chunks_exact(state.granules());
        let most = tokens.saturating_add(prepare.max_tokens).min(state.spec.context);
        let cap = most.div_ceil(size).min(slots);
        Ok(Self {
            names: names.filter_map(|granules| granules.last().copied()).collect(),
            usable: (tokens - 1) as usize / size as usize,
            offered: Vec::new(),
            first: tokens.div_ceil(size).saturating_add(batch).min(cap),
            cap,
        })
    }
}

/// A fetch being put together.
struct Draft {
    source: usize,
    op: FetchOp,
    wanted: Vec<Wanted>,
    fallbacks: Fallbacks,
}

/// The fetches and reads of one request.
#[derive(Default)]
struct Fetching {
    ops: Vec<FetchOp>,
    draft: Option<Draft>,
    /// The deadline of its reads from NVMe.
    read_until: Option<Time>,
}

/// For whom blocks are fetched.
struct Asker<'a> {
    prepare: &'a Prepare,
    cause: Cause,
    wishes: Wishes,
}

impl Store {
    /// Answers a request for slots.
    pub(crate) fn grant_or_refuse(&mut self, now: Time, prepare: &Prepare, out: &mut Vec<Out>) {
        match self.admit(now, prepare, out) {
            Ok(()) => {
                self.counters.granted += 1;
                // Only now, when what it brought has been counted as used.
                let lease = self.leases.get(&prepare.lease);
                if let Some(last) = lease.and_then(|lease| lease.wishes.turn.as_ref()?.continues) {
                    self.end_prefetch(crate::prefetch::PrefetchId::After(last));
                }
            }
            Err(refusal) => {
                match refusal {
                    Refusal::Busy { .. } => self.counters.refused_busy += 1,
                    _ => self.counters.refused_other += 1,
                }
                out.push(Out::Refused(prepare.lease, refusal));
            }
        }
    }

    fn admit(&mut self, now: Time, prepare: &Prepare, out: &mut Vec<Out>) -> Result<(), Refusal> {
        let id = prepare.lease;
        let busy = Refusal::Busy { retry_after: self.limits.retry_after };
        if self.leases.contains_key(&id) || self.flights.contains(&id) {
            return Err(Refusal::Failed("the lease is in use".into()));
        }
        if self.leases.len() >= self.limits.leases || self.buggify.refuses_prepare() {
            return Err(busy);
        }
        let state = self.engines.get(&prepare.engine).filter(|state| state.alive);
        let mut shape = Shape::of(prepare, state.ok_or(Refusal::Gone)?, self.decode_batch)?;
        self.choose_checkpoints(prepare, &mut shape);
        let state = self.engines.get_mut(&prepare.engine).ok_or(Refusal::Gone)?;
        if state.spec.owns_kv {
            self.lend_to_guest(now, prepare, &shape, out);
            return Ok(());
        }
        let ready = lease_run(state, &shape);
        let Some(fresh) = lease_fresh(state, &shape, ready.len(), out) else {
            ready.iter().rev().for_each(|slot| state.tier.unlease(*slot));
            return Err(busy);
        };
        state.leases.insert(id);
        let engine_tokens = (ready.len() as u32).saturating_mul(state.block_tokens());
        let mut blocks: Vec<LeasedBlock> = Vec::new();
        let shared = ready.iter().map(|slot| (state.tier.current(*slot), Fill::Full));
        for (slot, fill) in shared.chain(fresh.into_iter().map(|slot| (slot, Fill::Open))) {
            let name = shape.names.get(blocks.len()).copied();
            blocks.push(LeasedBlock { fill, ..LeasedBlock::open(slot, name) });
        }
        let wishes = self.begin_turn(now, prepare, &shape);
        let marks = self.marks(prepare, &shape, &wishes);
        let lease =
            Lease { marks, ..Lease::new(prepare, wishes, shape.cap, blocks, engine_tokens) };
        let slots = lease.blocks.iter().map(|block| block.slot).collect();
        self.leases.insert(id, lease);
        self.renew_claims(now, id, &shape, &ready, out);
        let mut grant = Grant { ready: ready.len() as u32, ..Grant::new(id, slots) };
        let fetches = self.onboard(now, prepare, &shape, ready.len(), &mut grant, out);
        let grows = grant.arriving.iter().any(|arriving| arriving.from != ArrivingFrom::Dram);
        out.push(Out::Granted(grant));
        if grows {
            out.extend(fetches.into_iter().map(Out::Fetch));
            // What comes from elsewhere can stay in DRAM only on top of what the engine has before it.
            self.write_through(now, id, out);
        }
        Ok(())
    }

    fn wishes(&self, now: Time, prepare: &Prepare) -> (Wishes, u64) {
        let (mut wishes, clipped) = Wishes::read(prepare, now, &self.limits);
        wishes.age = self.retention.max_age(&prepare.tenant).map(|most| now + most);
        (wishes, clipped)
    }

    /// What a request that is granted now brings to its blocks.
    pub(crate) fn begin_turn(&mut self, now: Time, prepare: &Prepare, shape: &Shape) -> Wishes {
        let (mut wishes, clipped) = self.wishes(now, prepare);
        self.counters.claims_clipped += clipped;
        let size = self.engines.get(&prepare.engine).map_or(1, EngineState::block_tokens);
        let begin = crate::turns::Begin {
            request: prepare.request,
            owner: &wishes.owner,
            names: &shape.names,
            head: (wishes.head / size) as usize,
            tail: TAIL_TOKENS.div_ceil(size) as usize,
            tokens: prepare.prompt_tokens,
            hint: prepare.tool_latency,
            ahead: prepare.max_tokens == 1,
        };
        wishes.turn = Some(self.turns.begin(now, &begin));
        wishes
    }

    /// The prompt's blocks that are here are used again: their claims are renewed.
    pub(crate) fn renew_claims(
        &mut self,
        now: Time,
        id: LeaseId,
        shape: &Shape,
        ready: &[SlotId],
        out: &mut Vec<Out>,
    ) {
        let Some(lease) = self.leases.get(&id) else { return };
        let Some(state) = self.engines.get(&lease.engine) else { return };
        let checkpoints = lease.marks.iter().chain(&shape.offered);
        let pieces: Vec<_> = checkpoints.map(|at| state.pieces_at(&shape.names, *at)).collect();
        let blocks = [(state.blocks_of(&shape.names), ready)].into_iter();
        for (chain, ready) in blocks.chain(pieces.into_iter().map(|pieces| (pieces, &[][..]))) {
            let mut chain = chain.iter().enumerate();
            chain.all(|(at, position)| self.renew(now, id, position, ready.get(at).copied(), out));
        }
    }

    /// Renews the claims on one block, which the engine may have in a slot. False if it is not here.
    fn renew(
        &mut self,
        now: Time,
        id: LeaseId,
        Position { key, claimed, .. }: &Position,
        engine: Option<SlotId>,
        out: &mut Vec<Out>,
    ) -> bool {
        let (dram, nvme) = (self.dram.find(key), self.disk.tier.find(key));
        let Some(lease) = self.leases.get(&id).filter(|_| dram.or(engine).or(nvme).is_some())
        else {
            return false;
        };
        let stamp = lease.wishes.stamp(claimed.start, claimed.end, now, &self.limits);
        if let Some((state, slot)) = self.engines.get_mut(&lease.engine).zip(engine) {
            state.tier.claim(slot, &stamp);
        }
        if let Some(slot) = dram {
            self.dram.claim(slot, &stamp);
            self.dram.touch(slot);
        }
        match nvme {
            Some(slot) => {
                let before = self.kept(slot);
                self.disk.tier.claim(slot, &stamp);
                self.disk.tier.touch(slot);
                self.keep(now, slot, &before, out);
            }
            // It was not worth a write, or the write failed: now it has come back.
            None => self.offer(*key, stamp.pins()),
        }
        true
    }

    /// Completes a grant with what arrives after the first `ready` blocks, up to the first block that
    /// nobody has, and with the checkpoints that far. Returns the fetches for it.
    pub(crate) fn onboard(
        &mut self,
        now: Time,
        prepare: &Prepare,
        shape: &Shape,
        ready: usize,
        grant: &mut Grant,
        out: &mut Vec<Out>,
    ) -> Vec<FetchOp> {
        let (id, mut fetching) = (prepare.lease, Fetching::default());
        let asker = self.asker(now, prepare, Cause::Lease(id));
        let state = self.engines.get(&prepare.engine).filter(|state| state.uses_dram);
        let names = shape.names.get(..shape.usable).unwrap_or_default();
        let blocks = state.map(|state| state.blocks_of(names)).unwrap_or_default();
        let pieces = |at: &u32| Some((*at, state?.pieces_at(names, *at)));
        let offered: Vec<_> = shape.offered.iter().filter_map(pieces).collect();
        // Held meanwhile, because making room for blocks from afar may evict them.
        let here = offered.iter().filter_map(|(_, pieces)| self.dram.find(&pieces.last()?.key));
        let here: Vec<SlotId> = here.collect();
        here.iter().for_each(|slot| self.dram.hold(*slot));
        let rest = blocks.get(ready..).unwrap_or_default();
        grant.arriving = self.gather(now, &asker, (ready as u32, rest), &mut fetching, out);
        let reached = (ready + grant.arriving.len()) as u32;
        for (blocks, pieces) in offered.iter().filter(|(blocks, _)| *blocks <= reached) {
            let Some(lease) = self.leases.get_mut(&id) else { break };
            let first = lease.add_pieces(pieces.len());
            grant.arriving.extend(self.gather(now, &asker, (first, pieces), &mut fetching, out));
            grant.checkpoints.offered.push(Offered { blocks: *blocks, first });
        }
        here.iter().for_each(|slot| self.dram.unhold(*slot));
        grant.checkpoints.wanted = self.wanted_checkpoints(id, shape);
        grant.pins_end = self.pins_end(prepare, shape);
        self.send_draft(&mut fetching);
        fetching.ops
    }

    /// Finds a chain whose indexes begin at `first`: in DRAM, on its way into it, with peers where the
    /// plan says so, else on NVMe. Ends where nobody has it.
    fn gather(
        &mut self,
        now: Time,
        asker: &Asker<'_>,
        (first, chain): (u32, &[Position]),
        fetching: &mut Fetching,
        out: &mut Vec<Out>,
    ) -> Vec<Arriving> {
        let (id, engine, mut arriving) = (asker.prepare.lease, asker.prepare.engine, Vec::new());
        for (index, position) in (first..).zip(chain) {
            let (key, rest) = (&position.key, chain.get(arriving.len()..).unwrap_or_default());
            let mut found = self.bring(now, id, index, key, out);
            if found.is_none() {
                let coming = self.ask(now, asker, position, fetching, out).or_else(|| {
                    let until = self.read_deadline(now, engine, rest, fetching);
                    self.load(key, Cause::Lease(id), until, out)
                });
                found = coming.and_then(|()| self.join(id, index, key, out));
            }
            let Some((from, mut deadline)) = found else { break };
            if from == ArrivingFrom::Nvme {
                // A read for somebody else may be in less of a hurry.
                deadline = deadline.min(self.read_deadline(now, engine, rest, fetching));
            }
            arriving.push(self.arriving(id, Arriving { index, from, deadline }));
        }
        arriving
    }

    /// Notes that a sequence waits for a block.
    pub(crate) fn arriving(&mut self, id: LeaseId, arriving: Arriving) -> Arriving {
        let block = self.leases.get_mut(&id).and_then(|lease| lease.block_mut(arriving.index));
        block.into_iter().for_each(|block| block.fill = Fill::Arriving(arriving.from));
        arriving
    }

    /// Fetches what DRAM lacks of a prompt, as far as its source reaches and there is room.
    pub(crate) fn pull(&mut self, now: Time, prepare: &Prepare, out: &mut Vec<Out>) {
        let Some(state) = self.engines.get(&prepare.engine).filter(|state| state.uses_dram) else {
            return;
        };
        let Ok(shape) = Shape::of(prepare, state, 0) else { return };
        let (blocks, mut fetching) = (state.blocks_of(&shape.names), Fetching::default());
        let asker = self.asker(now, prepare, Cause::Prefetch);
        for block in blocks {
            let here = self.is_near(&block.key);
            if !here && self.ask(now, &asker, &block, &mut fetching, out).is_none() {
                break;
            }
        }
        self.send_draft(&mut fetching);
        out.extend(fetching.ops.into_iter().map(Out::Fetch));
    }

    fn asker<'a>(&self, now: Time, prepare: &'a Prepare, cause: Cause) -> Asker<'a> {
        let own = self.leases.get(&prepare.lease).map(|lease| lease.wishes.clone());
        Asker { prepare, cause, wishes: own.unwrap_or_else(|| self.wishes(now, prepare).0) }
    }

    /// A block that is in DRAM or on its way into it.
    pub(crate) fn bring(
        &mut self,
        now: Time,
        id: LeaseId,
        index: u32,
        key: &BlockKey,
        out: &mut Vec<Out>,
    ) -> Option<(ArrivingFrom, Time)> {
        let Some(slot) = self.dram.find(key) else {
            return self.join(id, index, key, out);
        };
        let signed = Box::new(self.dram.signed(slot)?.clone());
        self.counters.prefetch_used += u64::from(self.prefetches.used(key));
        self.import(id, index, slot, signed, self.dram.age(slot), out);
        Some((ArrivingFrom::Dram, now + self.limits.import))
    }

    /// Until when reading from NVMe is better than computing: the whole run that begins `chain` is
    /// read at once, so each of its blocks has as long as computing all of them would take. The reads
    /// before it count too: if all were given up, the engine would compute those blocks first.
    fn read_deadline(
        &self,
        now: Time,
        engine: EngineId,
        chain: &[Position],
        fetching: &mut Fetching,
    ) -> Time {
        *fetching.read_until.get_or_insert_with(|| {
            let run = chain.iter().take_while(|it| self.disk.tier.has(&it.key)).count();
            let compute = self.engines.get(&engine).and_then(|state| {
                Some(state.compute(run as u32)? + state.compute(self.disk.reads() as u32)?)
            });
            let limits = &self.limits;
            now + compute.unwrap_or(limits.disk_read).max(limits.disk_read_min).min(limits.fetch)
        })
    }

    /// Adds a block to the fetch from the peer that has it; `None` when none has, or without room.
    fn ask(
        &mut self,
        now: Time,
        Asker { prepare, cause, wishes }: &Asker<'_>,
        position: &Position,
        fetching: &mut Fetching,
        out: &mut Vec<Out>,
    ) -> Option<()> {
        let state = self.engines.get(&prepare.engine)?;
        let block_bytes = state.spec.storage.block_bytes;
        let Position { key, parent, block, tokens, claimed } = position.clone();
        let end = block.saturating_add(1).saturating_mul(state.block_tokens());
        let source = self.source_of(prepare, state, block as usize)?;
        let full = |d: &Draft| d.source != source || d.wanted.len() >= BLOCKS_MAX;
        if fetching.draft.as_ref().is_none_or(full) {
            self.send_draft(fetching);
            let Source { node, deadline, .. } = prepare.sources.get(source)?;
            let deadline = now + (*deadline).min(self.limits.fetch);
            let (op, blocks) = (self.ops.next(), Vec::new());
            let op = FetchOp { op, from: *node, blocks, block_bytes, deadline };
            let later = prepare.sources.iter().skip(source + 1);
            let others = later.filter(|it| it.node != *node && it.node != self.keypair.node());
            let sources = prepare.sources.get(source).into_iter().chain(others).cloned().collect();
            let fallbacks = Fallbacks::new(sources, block_bytes, deadline);
            fetching.draft = Some(Draft { source, op, wanted: Vec::new(), fallbacks });
        }
        let draft = fetching.draft.as_mut()?;
        let stamp = wishes.stamp(claimed.start, claimed.end, now, &self.limits);
        let (from, deadline, op) = (From::Peer(draft.op.from), draft.op.deadline, draft.op.op);
        let arrival = Arrival { key, parent, tokens, cause: *cause, from, deadline, stamp, op };
        let slot = self.expect(arrival, out)?;
        draft.op.blocks.push((key, slot));
        draft.wanted.push(Wanted { key, to: slot.slot, end, decided: false, failed: false });
        Some(())
    }

    /// The first of a plan's sources that has block `index`.
    pub(crate) fn source_of(
        &self,
        prepare: &Prepare,
        state: &EngineState,
        index: usize,
    ) -> Option<usize> {
        let size = state.block_tokens();
        let start = u32::try_from(index).unwrap_or(u32::MAX).saturating_mul(size);
        let end = start.saturating_add(size);
        let own = self.keypair.node();
        let covers = |s: &Source| s.start <= start && end <= s.end && s.node != own;
        prepare.sources.iter().position(covers)
    }

    fn send_draft(&mut self, fetching: &mut Fetching) {
        let draft = fetching.draft.take();
        let Some(Draft { op, wanted, fallbacks, .. }) =
            draft.filter(|draft| !draft.wanted.is_empty())
        else {
            return;
        };
        self.begin_fetch(op.op, wanted, fallbacks);
        fetching.ops.push(op);
    }

    /// One block of a fetch has come or has failed.
    pub(crate) fn fetched(&mut self, id: OpId, index: usize, result: Fetched, out: &mut Vec<Out>) {
        let wanted = self.ops.fetching(id).and_then(|fetch| fetch.blocks.get(index));
        let Some(&Wanted { key, to, decided: false, failed: false, .. }) = wanted else {
            self.counters.stale += 1;
            return;
        };
        let counter = match &result {
            Fetched::Verified(signed, _) if signed.key == key => &mut self.counters.fetch_verified,
            Fetched::Verified(..) | Fetched::Corrupt => &mut self.counters.fetch_corrupt,
            Fetched::Absent => &mut self.counters.fetch_absent,
            Fetched::Failed => &mut self.counters.fetch_failed,
        };
        *counter += 1;
        let verified = match result {
            Fetched::Verified(signed, claims) if signed.key == key => Some((signed, claims)),
            _ if self.keep_for_fallback(id, index) => return,
            _ => None,
        };
        if let Some(fetch) = self.ops.fetching(id) {
            fetch.fallbacks.progressed(self.now);
            fetch.blocks.get_mut(index).into_iter().for_each(|wanted| wanted.decided = true);
        }
        self.dram.unhold(to);
        // Nothing comes of a block whose legal end has come.
        if let Some((signed, claims)) = verified
            && let Some(theirs) = crate::durable::from_disk(&claims, self.now, &self.limits)
        {
            self.inbound.stamp(&key).into_iter().for_each(|stamp| stamp.merge(theirs.clone()));
            return self.arrived(&key, id, signed, out);
        }
        self.not_arrived(&key, id, out);
    }

    /// A fetch is over.
    pub(crate) fn fetch_ended(&mut self, id: OpId, out: &mut Vec<Out>) {
        let blocks = self.ops.fetching(id).map_or(0, |fetch| fetch.blocks.len());
        for index in 0..blocks {
            let wanted = self.ops.fetching(id).and_then(|fetch| fetch.blocks.get(index));
            if wanted.is_some_and(|wanted| !wanted.decided && !wanted.failed) {
                self.fetched(id, index, Fetched::Failed, out);
            }
        }
        match self.ops.end_fetch(id) {
            Some(fetch) => self.fall_back(id, fetch, out),
            None => self.counters.stale += 1,
        }
    }
}

/// Leases the longest run of the prompt's blocks that the engine has.
fn lease_run(state: &mut EngineState, shape: &Shape) -> Vec<SlotId> {
    let mut run = Vec::new();
    for name in shape.names.iter().take(shape.usable) {
        let key = state.key(*name);
        let Some(slot) = state.tier.find(&key) else {
            break;
        };
        state.tier.lease(slot);
        run.push(slot);
    }
    run
}

/// Leases the slots beyond the run; `None` without room. One slot per running sequence is left
/// free, so that those who decode are not starved by those who begin.
fn lease_fresh(
    state: &mut EngineState,
    shape: &Shape,
    ready: usize,
    out: &mut Vec<Out>,
) -> Option<Vec<SlotRef>> {
    let need = shape.first.saturating_sub(u32::try_from(ready).ok()?);
    let running = u32::try_from(state.leases.len()).unwrap_or(u32::MAX);
    let headroom = running.min(state.spec.slots / 8);
    let fits = state.tier.available() >= need.saturating_add(headroom) && state.tier.can_take(need);
    fits.then(|| (0..need).filter_map(|_| state.tier.take(out)).collect())
}
