//! The node's side of the connector (`python/dynamo_node`). `docs/formats.md` has the protocol.
//!
//! vLLM's scheduler asks which blocks of a request lie in DRAM and says which have become full. Its
//! workers read the former from the DRAM pool, which they map read-only, and write the latter to a
//! staging area. The node copies them from there into the pool.
//!
//! SGLang's workers copy in the same way, but each asks for itself, and by SGLang's [`keys`].

mod keys;
mod loans;
mod messages;
mod offer;
mod socket;
#[cfg(test)]
mod tests;

pub(super) use loans::LoanId;
pub(super) use socket::{Listener, remove_socket};

use super::{GuestConfig, Outbox, lock, random};
use crate::api::Job;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kernels::Pool;
use keys::Keys;
use loans::Loans;
use messages::{Copier, Hello, Layout, Message, Role, Wish};
use protocol::block::{ContentDigest, SlotRef};
use protocol::checkpoint::worth;
use protocol::hash::Token;
use protocol::op::{Copied, EngineEvent, EngineOp, Grant, GuestEvent, OwnKv};
use protocol::prompt::PromptSources;
use protocol::time::Time;
use serde_json::{Value, json};
use socket::Peer;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

/// The staging area holds the blocks of two large steps or so many bytes, whichever is more, but at most
/// half as much as the DRAM tier. Room for one checkpoint is added.
const STAGING_TOKENS: u32 = 16_384;
const STAGING_BYTES: u64 = 1 << 30;
const STAGING_BLOCKS_MIN: u32 = 4;
/// Threads that copy and hash.
const COPIERS: usize = 4;
/// Between two looks at blocks that are fetched for SGLang, or that it saves.
const LOOK_EVERY: Duration = Duration::from_millis(2);
/// SGLang saves after a request has ended. It is not waited for when no block has come for so long.
const SAVES_WITHIN: Duration = Duration::from_secs(5);

/// The warning for an engine that runs without the connector.
pub(super) fn unshared(why: &str) -> String {
    format!("the engine's KV blocks do not reach DRAM, NVMe or other nodes: {why}")
}

/// The warning for an engine that runs without the CUDA copier.
pub(super) fn without_cuda(why: &str) -> String {
    format!("vLLM copies KV blocks with torch, not with the CUDA copier: {why}")
}

/// Answers an operation for a guest that runs without its connector in this life.
pub(super) fn decline(op: &EngineOp, outbox: &Outbox) {
    if let EngineOp::Import { op, .. } = *op {
        outbox.tell(EngineEvent::Imported { op, copied: Copied::Unused });
    }
}

/// What has been copied, and the seconds that it took.
#[derive(Default, serde::Serialize)]
struct Figures {
    copier: Copier,
    block_tokens: u32,
    block_bytes: u64,
    checkpoint_bytes: u64,
    loaded_blocks: u64,
    /// Of these, while later ones were on their way.
    loaded_ahead: u64,
    /// Of these, after a preemption.
    loaded_again: u64,
    saved_checkpoints: u64,
    lost_checkpoints: u64,
    load_s: f64,
    saved_blocks: u64,
    save_s: f64,
    copied_blocks: u64,
    copy_s: f64,
}

impl Figures {
    /// Of several workers, one that has fallen back is shown.
    fn note(&mut self, copier: Copier) {
        if self.copier.why.is_none() {
            copier.why.iter().for_each(|why| tracing::warn!("{}", without_cuda(why)));
            self.copier = copier;
        }
    }
}

struct State {
    loans: Loans,
    /// The tensor-parallel ranks that are connected, by data-parallel rank.
    workers: BTreeMap<u32, BTreeSet<u32>>,
    figures: Figures,
    /// Why the scheduler has switched the connector off.
    off: Option<String>,
}

pub(super) struct Connector {
    layout: Layout,
    /// Names this life's pools, which the workers map.
    session: String,
    dram: Arc<Pool>,
    staging: Arc<Pool>,
    epoch: Instant,
    state: Arc<Mutex<State>>,
    copiers: Arc<Semaphore>,
    outbox: Outbox,
}

impl Connector {
    /// `Err` is a warning that says why there is none.
    pub(super) fn new(
        listener: &Listener,
        config: &GuestConfig,
        outbox: Outbox,
    ) -> Result<Self, String> {
        let storage = listener.storage();
        let dram = config.dram.clone().ok_or_else(|| {
            unshared(
                "the node has no DRAM tier for them; restart it, with a dram.mib that holds many blocks",
            )
        })?;
        if storage != config.storage {
            return Err(unshared("their layout has changed; restart the node"));
        }
        let (pieces, block_bytes) = (storage.checkpoint_pieces(), storage.block_bytes);
        let most =
            ((STAGING_BYTES / block_bytes) as u32).max(STAGING_TOKENS / storage.block_tokens);
        let slots = (dram.slots() / 2).min(most).max(STAGING_BLOCKS_MIN) + pieces;
        let staging = Pool::new(dram.slot_bytes(), slots).map_err(|error| {
            unshared(&format!(
                "there is no shared memory ({error}); allow memfd_create and raise the memory limit"
            ))
        })?;
        let layout = listener.layout().clone();
        let loans = Loans::new(&layout, slots, dram.slots(), outbox.clone());
        let (block_tokens, checkpoint_bytes) =
            (storage.block_tokens, u64::from(pieces) * block_bytes);
        let figures = Figures { block_tokens, block_bytes, checkpoint_bytes, ..Figures::default() };
        Ok(Self {
            layout,
            session: format!("{:032x}", random()),
            dram,
            staging,
            epoch: config.epoch,
            state: Arc::new(Mutex::new(State {
                loans,
                workers: BTreeMap::new(),
                figures,
                off: None,
            })),
            copiers: Arc::new(Semaphore::new(COPIERS)),
            outbox,
        })
    }

    /// Offers a job's blocks to the engine. The loan takes the job's guard.
    pub(super) fn lend(&self, job: &mut Job, kv: &OwnKv, grant: Grant, salt: &str) -> LoanId {
        let guard = std::mem::replace(&mut job.guard, Box::new(()));
        // An adapter's keys depend on an id that SGLang draws.
        let keys = (self.layout.keyed && job.controls.lora.is_none())
            .then(|| Keys::new(salt, &job.prompt, self.layout.block_tokens));
        lock(&self.state).loans.open(&job.prompt, kv, grant, guard, keys)
    }

    fn now(&self) -> Time {
        Time(self.epoch.elapsed().as_nanos() as u64)
    }

    /// SGLang gets a request when its blocks are in DRAM, because one lookup that waits would delay all others.
    pub(super) async fn until_fetched(&self, loan: LoanId) {
        while self.layout.keyed && lock(&self.state).loans.is_fetching(loan, self.now()) {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// With its first token SGLang has told the prompt's `cached` tokens, and how many of them it has `loaded`.
    pub(super) fn started(&self, loan: LoanId, cached: u32, loaded: u32) {
        if self.layout.keyed {
            lock(&self.state).loans.started(loan, cached, loaded);
        }
    }

    /// The keys of the answer's blocks follow from its tokens.
    pub(super) fn answered(&self, loan: LoanId, tokens: &[Token]) {
        if self.layout.keyed {
            lock(&self.state).loans.answered(loan, tokens);
        }
    }

    /// The engine has `computed` so many of the job's tokens. Returns when it has saved them, or will not.
    pub(super) async fn job_ended(&self, loan: LoanId, computed: u32) {
        let (mut last, mut since) = (0, Instant::now());
        while since.elapsed() < SAVES_WITHIN {
            match lock(&self.state).loans.unsaved(loan, computed) {
                0 => break,
                unsaved if unsaved != last => (last, since) = (unsaved, Instant::now()),
                _ => {}
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        lock(&self.state).loans.job_ended(loan);
    }

    /// Where a prompt's tokens came from, once the engine has scheduled it.
    pub(super) fn sources(&self, loan: LoanId) -> Option<PromptSources> {
        lock(&self.state).loans.sources(loan)
    }

    pub(super) fn figures(&self) -> Value {
        json!(lock(&self.state).figures)
    }

    pub(super) fn warning(&self) -> Option<String> {
        let (state, all) = (lock(&self.state), self.layout.workers as usize);
        if let Some(why) = &state.off {
            return Some(unshared(why));
        }
        let Some(some) = state.workers.values().map(BTreeSet::len).find(|some| *some < all) else {
            return state.figures.copier.why.as_deref().map(without_cuda);
        };
        Some(unshared(&format!(
            "only {some} of its {all} workers have connected; all must run on this machine"
        )))
    }

    pub(super) fn perform(&self, op: EngineOp, runtime: &Handle) {
        let EngineOp::Export { op, from, to } = op else {
            return lock(&self.state).loans.perform(&op);
        };
        let (state, outbox, copiers) =
            (self.state.clone(), self.outbox.clone(), self.copiers.clone());
        let (staging, dram) = (self.staging.clone(), self.dram.clone());
        runtime.spawn(async move {
            let permit = copiers.acquire_owned().await;
            tokio::task::spawn_blocking(move || {
                let began = Instant::now();
                let digest = copy((&staging, from), (&dram, to));
                let (mut state, _permit) = (lock(&state), permit);
                state.figures.copied_blocks += 1;
                state.figures.copy_s += began.elapsed().as_secs_f64();
                state.loans.perform(&EngineOp::Discard(from));
                outbox.tell(EngineEvent::Exported { op, digest });
            });
        });
    }

    /// Talks to one process of the engine. `Ok` if it was turned away; `Err` says why it is lost.
    async fn talk(&self, mut peer: Peer, hello: Hello) -> io::Result<()> {
        let Hello { group, role, .. } = hello;
        let (stride, worth) = (Pool::stride(self.dram.slot_bytes()), worth(self.layout.pieces));
        let welcome = json!({"session": self.session, "stride": stride, "worth": worth});
        match role {
            Role::Scheduler => peer.send(&welcome).await?,
            Role::Worker { rank, layout, copier }
                if layout == self.layout && rank < layout.workers =>
            {
                peer.send_with(&welcome, [self.dram.share(false)?, self.staging.share(true)?])
                    .await?;
                // It says when it has mapped them.
                peer.receive::<Value>().await?;
                let mut state = lock(&self.state);
                state.figures.note(copier);
                if !state.workers.entry(group).or_default().insert(rank) {
                    return Err(io::Error::other("two engines use one socket; give each its own"));
                }
            }
            _ => return Ok(()),
        }
        loop {
            let message = peer.receive().await?;
            let answer = self.answer(group, message);
            if let Some(answer) = answer {
                peer.send(&answer).await?;
            }
        }
    }

    fn answer(&self, group: u32, message: Message) -> Option<Value> {
        let State { loans, workers, figures, off } = &mut *lock(&self.state);
        match message {
            Message::Match(question) => {
                // A promised block must be loaded by every worker.
                let whole = workers
                    .get(&group)
                    .is_some_and(|some| some.len() == self.layout.workers as usize);
                Some(json!(whole.then(|| loans.claim(&question, self.now())).flatten()))
            }
            Message::Step { requests } => {
                let plan = loans.step(&requests);
                for (asked, granted) in requests.iter().zip(&plan.requests) {
                    figures.loaded_blocks += asked.start.map_or(0, |[_, loads]| u64::from(loads));
                    figures.loaded_ahead += u64::from(asked.ahead);
                    figures.saved_blocks += granted.saves.len() as u64;
                    let checkpoints = granted.checkpoints.iter().filter(|it| !it.is_empty());
                    figures.saved_checkpoints += checkpoints.count() as u64;
                }
                if figures.lost_checkpoints == 0 && loans.lost_checkpoints > 0 {
                    tracing::warn!(
                        "a checkpoint or a block before it did not arrive, so that prefix is computed \
                         again; `status --json` counts further ones as lost_checkpoints"
                    );
                }
                (figures.lost_checkpoints, figures.loaded_again) =
                    (loans.lost_checkpoints, loans.loaded_again);
                Some(json!(plan))
            }
            Message::Pages(pages) => {
                let found = loans.pages(group, &pages);
                let copies =
                    found.slots.iter().flatten().count() as u64 * u64::from(pages.part == 0);
                match pages.wish {
                    Wish::Look => {}
                    Wish::Load => figures.loaded_blocks += copies,
                    Wish::Save => figures.saved_blocks += copies,
                }
                Some(json!(found))
            }
            Message::End { loan } => {
                loans.request_ended(loan);
                None
            }
            Message::Done { step, load_s, save_s } => {
                (figures.load_s, figures.save_s) =
                    (figures.load_s + load_s, figures.save_s + save_s);
                loans.done(step);
                None
            }
            Message::Off { why } => {
                tracing::warn!("{}", unshared(&why));
                *off = Some(why);
                None
            }
            Message::Copier(copier) => {
                figures.note(copier);
                None
            }
            Message::Corrupt => {
                self.outbox.tell(EngineEvent::Guest(GuestEvent::Corrupt));
                None
            }
        }
    }
}

/// Copies a block and hashes it piece by piece, while each is in the CPU's cache.
fn copy(
    (staging, from): (&Arc<Pool>, SlotRef),
    (dram, to): (&Arc<Pool>, SlotRef),
) -> Option<ContentDigest> {
    const PIECE: usize = 128 << 10;
    let source = staging.reader(from.slot.0, from.generation.0).ok()?;
    let (mut target, mut hasher) =
        (dram.writer(to.slot.0, to.generation.0).ok()?, blake3::Hasher::new());
    for (source, target) in source.chunks(PIECE).zip(target.chunks_mut(PIECE)) {
        target.copy_from_slice(source);
        hasher.update(target);
    }
    Some(ContentDigest(*hasher.finalize().as_bytes()))
}

/// Serves the engine's processes until one is lost, and says why. The engine is given up then: what
/// it still reads or writes is unknown, and in its next life it has other salts.
pub(super) async fn serve(connector: Option<&Connector>, listener: Option<Listener>) -> String {
    let (Some(connector), Some(mut listener)) = (connector, listener) else {
        return std::future::pending().await;
    };
    let mut peers = FuturesUnordered::new();
    loop {
        tokio::select! {
            (peer, hello) = listener.next() => peers.push(connector.talk(peer, hello)),
            Some(Err(error)) = peers.next() => return format!("its connector is gone: {error}"),
        }
    }
}
