//! What a prompt costs on one engine, in milliseconds: the sum of the [`Terms`], for the split of the
//! prompt into cached and computed tokens that makes it least.

mod backlog;
mod decode;
mod fetch;
mod speed;
#[cfg(test)]
mod tests;

pub(crate) use backlog::Backlog;
pub(crate) use decode::Decode;
pub(crate) use speed::Speed;

use crate::Params;
use crate::conversations::Turn;
use crate::curve::Batch;
use crate::loads::Node;
use crate::runs::{Board, Holding, Underway};
use protocol::checkpoint::at_prompt_end;
use protocol::event::{EngineReport, Holder, INDEX_GRANULE};
use protocol::id::{NodeId, Target};
use protocol::plan::{EngineProfile, Estimate, Source};
use protocol::time::{Span, Time};
use serde::Serialize;
use speed::Way;

/// A split must be better by this many milliseconds to replace a shorter one.
const BETTER_MS: f64 = 1e-6;
/// The most that other nodes' announcements add to a queue, in milliseconds. The next heartbeat tells
/// the truth, so a member that invents placements does no more harm than this.
const ANNOUNCED_MS_MAX: f64 = 2_000.0;
/// Bytes of a prompt's token on the wire, with its share of a hash.
const TOKEN_BYTES: f64 = 4.0;

/// The parts of a cost, in milliseconds. The first token is expected after
/// `hop + late + max(queue, onboard) + prefill`, and the last one `decode` later. The other parts are
/// prices.
#[derive(Clone, Copy, PartialEq, Serialize, Debug, Default)]
pub struct Terms {
    /// The sum that is compared, after preferred labels.
    pub cost_ms: f64,
    /// Sending the prompt to another site, and the first token back.
    pub hop_ms: f64,
    /// By how much the node has lately missed its estimates.
    pub late_ms: f64,
    /// Waiting behind earlier work.
    pub queue_ms: f64,
    /// Bringing cached blocks to the engine, and waiting for those that are being computed.
    pub onboard_ms: f64,
    /// Computing the rest of the prompt.
    pub prefill_ms: f64,
    /// From the first token to the last.
    pub decode_ms: f64,
    /// The extra weight of the time to the first token.
    pub first_token_ms: f64,
    /// Engine time used.
    pub gpu_ms: f64,
    /// Running answers that the prefill delays.
    pub delay_ms: f64,
    /// Running answers whose steps it makes longer.
    pub batch_ms: f64,
    /// By how much a new conversation's later turns cost more here than on the best engine.
    pub later_ms: f64,
    /// Expected time between two tokens.
    pub itl_ms: f64,
    /// Expected length of the answer.
    pub output_tokens: u32,
    /// Prompt tokens found at the target.
    pub local_tokens: u32,
    /// Prompt tokens to fetch.
    pub peer_tokens: u32,
    /// Prompt tokens to compute.
    pub computed_tokens: u32,
}

impl Terms {
    /// The expected time to the first token.
    pub fn ttft_ms(&self) -> f64 {
        self.hop_ms + self.late_ms + self.queue_ms.max(self.onboard_ms) + self.prefill_ms
    }

    fn summed(self, params: &Params) -> Self {
        let first_token_ms = params.ttft_weight * self.ttft_ms();
        let others_ms = self.gpu_ms + self.delay_ms + self.batch_ms;
        Self {
            cost_ms: self.ttft_ms() + self.decode_ms + first_token_ms + others_ms,
            first_token_ms,
            ..self
        }
    }

    /// What the serving node is told of them.
    pub(crate) fn estimate(&self) -> Estimate {
        Estimate {
            queue_ms: self.queue_ms as f32,
            onboard_ms: self.onboard_ms as f32,
            prefill_ms: self.prefill_ms as f32,
            decode_ms: self.decode_ms as f32,
            gpu_ms: self.gpu_ms as f32,
            cost_ms: self.cost_ms as f32,
            local_tokens: self.local_tokens,
            peer_tokens: self.peer_tokens,
            computed_tokens: self.computed_tokens,
        }
    }
}

/// The prompt and the cluster, as the cost sees them.
pub(crate) struct Ask<'a> {
    pub(crate) tokens: u32,
    pub(crate) turn: Turn,
    pub(crate) me: NodeId,
    pub(crate) site: &'a str,
    pub(crate) now: Time,
    pub(crate) params: &'a Params,
    pub(crate) board: &'a Board,
    /// The nodes to fetch from, with the most tokens that each has; the longest first.
    pub(crate) holders: Vec<(u32, &'a Node)>,
}

/// What of the prompt the target gets without peers.
#[derive(Clone, Copy)]
struct Local {
    /// Tokens from the start.
    tokens: u32,
    /// Of these, without a copy into the engine's pool.
    in_engine: u32,
    /// Milliseconds until they are there.
    wait_ms: f64,
}

/// A target's best split and what it costs.
#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct Choice {
    pub(crate) terms: Terms,
    pub(crate) sources: Vec<Source>,
    /// How long to wait at most for a source that is still computing.
    pub(crate) wait: Span,
}

/// One engine of one node, priced for one prompt.
#[derive(Clone, Copy)]
pub(crate) struct Pricing<'a> {
    pub(crate) ask: &'a Ask<'a>,
    /// Expected answer length.
    pub(crate) osl: u32,
    pub(crate) node: &'a Node,
    pub(crate) report: &'a EngineReport,
    pub(crate) holding: &'a Holding,
    pub(crate) speed: Speed,
    pub(crate) decode: Decode,
    pub(crate) backlog: Backlog,
    /// The same without what other nodes have announced.
    pub(crate) certain: Backlog,
    pub(crate) late_ms: f64,
}

impl Pricing<'_> {
    pub(crate) fn target(&self) -> Target {
        self.node.view.target(self.report.engine)
    }

    pub(crate) fn profile(&self) -> EngineProfile {
        self.node.view.profile.engine(self.report.engine)
    }

    /// The prefill under way here that has most in common with the prompt.
    pub(crate) fn computing(&self) -> Option<&Underway> {
        self.holding.computing(self.target())
    }

    /// Tokens of one block of the target.
    fn block(&self) -> u32 {
        self.report.block_tokens.max(1)
    }

    /// Tokens of a run that the target can use: whole blocks, and never the last token, whose
    /// logits are needed.
    fn usable(&self, tokens: u32) -> u32 {
        let whole = |tokens: u32| tokens - tokens % self.block();
        whole(self.ask.tokens.saturating_sub(1)).min(whole(tokens))
    }

    /// Usable tokens once a prompt of so many `tokens` is computed, which has so many `granules` in
    /// common with this one. Only the checkpoint at its end is certain.
    pub(crate) fn after_prefill(&self, tokens: u32, granules: u32) -> u32 {
        if !self.report.storage.has_checkpoints() {
            return self.usable(granules.saturating_mul(INDEX_GRANULE));
        }
        let end = at_prompt_end(tokens, self.block()) * self.block();
        if end / INDEX_GRANULE <= granules && end < self.ask.tokens { end } else { 0 }
    }

    /// Usable tokens once a prefill under way is done.
    pub(crate) fn soon(&self, flight: &Underway) -> u32 {
        self.after_prefill(flight.cached.saturating_add(flight.computed), flight.granules)
    }

    /// Usable tokens in the engine's pool, in DRAM and on NVMe.
    pub(crate) fn cached(&self) -> [u32; 3] {
        let run = |holder| self.usable(self.holding.run(self.node, holder, self.report.storage));
        [Holder::Engine(self.report.engine), Holder::Dram, Holder::Nvme].map(run)
    }

    fn bytes_per_token(&self) -> f64 {
        self.report.block_bytes as f64 / f64::from(self.block())
    }

    fn import_ms(&self, tokens: u32) -> f64 {
        f64::from(tokens) * self.bytes_per_token() / self.ask.params.dram_bytes_s * 1e3
    }

    /// Milliseconds to read a stretch of the prompt from NVMe.
    fn read_ms(&self, tokens: u32) -> f64 {
        f64::from(tokens) * self.bytes_per_token() / self.ask.params.nvme_bytes_s.max(1.0) * 1e3
    }

    /// Within a site it counts as nothing, so that all its entry nodes see equal costs. A node that
    /// has a prefix mostly has kept its tokens too.
    fn hop_ms(&self, local: Local) -> f64 {
        let far = (self.node.site() != self.ask.site)
            .then(|| Way::to(self.node, self.ask.site, self.ask.params));
        let bytes = f64::from(self.ask.tokens - local.tokens) * TOKEN_BYTES;
        far.flatten().map_or(0.0, |way| way.ms(bytes))
    }

    /// Milliseconds of waiting behind earlier work. Where the pool or all batch slots are taken, it also
    /// waits until answers end.
    fn queue_ms(&self, backlog: Backlog, in_engine: u32) -> f64 {
        let (load, usual) = (self.report.load, self.ask.turn.usual_output);
        let mine = f64::from(self.ask.tokens.saturating_sub(in_engine)) + f64::from(self.osl);
        let theirs = backlog.unreported_tokens + backlog.unreported * usual;
        let blocks = f64::from(load.active_blocks) + (mine + theirs) / f64::from(self.block());
        let share = |part: f64, of: u32| if of > 0 { part / f64::from(of) } else { 0.0 };
        let (fill, taken) =
            (share(blocks, load.total_blocks), share(backlog.requests + 1.0, load.seats));
        backlog.prefill_ms + (fill.max(taken) - 1.0).max(0.0) * usual * self.speed.decode_ms
    }

    fn price(&self, local: Local, split: u32, peers_ms: f64) -> Choice {
        let (params, computed_tokens) = (self.ask.params, self.ask.tokens - split);
        let [all, certain] =
            [self.backlog, self.certain].map(|it| self.queue_ms(it, local.in_engine));
        let prefill_ms = self.speed.prefill_ms(computed_tokens, split);
        let (Decode { curve, now, beside, .. }, steps) = (self.decode, f64::from(self.osl - 1));
        let mine = Batch::one(self.ask.tokens.saturating_add(self.osl / 2));
        let itl_ms = curve.itl_ms(beside + mine);
        let terms = Terms {
            hop_ms: self.hop_ms(local),
            late_ms: self.late_ms,
            queue_ms: all.min(certain + ANNOUNCED_MS_MAX),
            onboard_ms: local.wait_ms.max(peers_ms)
                + self.import_ms(split.saturating_sub(local.in_engine)),
            prefill_ms,
            decode_ms: steps * itl_ms,
            gpu_ms: params.gpu_weight * prefill_ms,
            delay_ms: now.answers * prefill_ms,
            batch_ms: steps * beside.answers * curve.added_ms(mine),
            itl_ms,
            output_tokens: self.osl,
            local_tokens: local.tokens,
            peer_tokens: split - local.tokens,
            computed_tokens,
            ..Terms::default()
        };
        Choice { terms: terms.summed(params), ..Choice::default() }
    }

    /// What a later turn with so many new tokens would cost here.
    pub(crate) fn later_turn_ms(&self, new_tokens: u32) -> f64 {
        let (Decode { curve, mean, .. }, mine) = (self.decode, Batch::one(self.ask.tokens));
        let step_ms = curve.itl_ms(mean + mine) + mean.answers * curve.added_ms(mine);
        let prefill_ms = self.speed.prefill_ms(new_tokens, self.ask.tokens - new_tokens);
        self.ask.turn.later_output * step_ms + prefill_ms * (1.0 + mean.answers)
    }

    /// What it would cost to move the conversation from here to another engine after this turn.
    pub(crate) fn move_ms(&self, to: &Self) -> f64 {
        let (tokens, params) = (self.ask.tokens, self.ask.params);
        let own = 1.0 + params.ttft_weight;
        let computed_ms =
            to.speed.prefill_ms(tokens, 0) * (own + params.gpu_weight + to.decode.mean.answers);
        let fetched_ms =
            to.fetch_ms(self, tokens, tokens).map(|ms| (ms + to.import_ms(tokens)) * own);
        computed_ms.min(fetched_ms.unwrap_or(f64::INFINITY))
    }

    /// What the target has, what it is about to have, and what it could read from its NVMe.
    fn locals(&self) -> [Local; 3] {
        let [in_engine, dram, nvme] = self.cached();
        let now = Local { tokens: in_engine.max(dram), in_engine, wait_ms: 0.0 };
        let computing = self.computing().map_or(now, |flight| {
            let (soon, wait) = (self.soon(flight), flight.done.since(self.ask.now));
            Local { tokens: soon, in_engine: soon, wait_ms: wait.as_ms() }
        });
        let wait_ms = self.read_ms(nvme.saturating_sub(now.tokens));
        [now, computing, Local { tokens: nvme, in_engine, wait_ms }]
    }

    /// The best split with what the target has and what peers have now.
    pub(crate) fn choose(&self) -> Choice {
        let [now, computing, nvme] = self.locals();
        let others = [computing, nvme].into_iter().filter(|local| local.tokens > now.tokens);
        others.map(|local| self.with_peers(local)).fold(self.with_peers(now), Choice::or)
    }
}

impl Choice {
    /// The cheaper of two; of equals the first.
    pub(crate) fn or(self, other: Self) -> Self {
        if other.terms.cost_ms < self.terms.cost_ms - BETTER_MS { other } else { self }
    }
}
