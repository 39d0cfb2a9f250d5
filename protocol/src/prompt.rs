//! A request as the cluster sees it, and what comes back: tokens in, tokens out.

use crate::block::Claim;
use crate::constraint::Constraint;
use crate::controls::{Controls, Logprobs};
use crate::hash::{ClientSalt, PrefixHash, Token};
use crate::id::{NodeId, RequestId, SessionId, TenantId};
use crate::time::Span;
use crate::trust::UnixTime;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A tokenised request: no text, no dialect.
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub struct Prompt {
    /// The request.
    pub id: RequestId,
    /// Served model name, as in `/v1/models`.
    pub model: String,
    /// Whose.
    pub tenant: TenantId,
    /// The agent session, when named.
    pub session: Option<SessionId>,
    /// The whole prompt; shared, because a long one is looked at in many places.
    #[serde(with = "crate::wire::packed::tokens")]
    pub tokens: Arc<Vec<Token>>,
    /// Names of the prompt's full granules, in order.
    #[serde(with = "crate::wire::packed::names")]
    pub prefix: Arc<Vec<PrefixHash>>,
    /// Narrows the tenant's key space (`cache_salt`); the names above are under it.
    pub salt: Option<ClientSalt>,
    /// How to choose tokens.
    pub sampling: Sampling,
    /// When to stop.
    pub limits: Limits,
    /// What the answer must look like. An engine that cannot enforce it refuses the prompt.
    pub constraint: Option<Constraint>,
    /// What the agent tells about itself. Hints never change tokens.
    pub hints: Hints,
    /// Penalties, logit bias, log probabilities and LoRA.
    pub controls: Controls,
}

/// How tokens are chosen. Counter-based: the token at a position depends on the logits, these
/// values and the position only, so that a stream can continue elsewhere.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize, Debug)]
pub struct Sampling {
    /// 0 is greedy.
    pub temperature: f32,
    /// Keep the smallest set of tokens with at least this probability; 1 keeps all.
    pub top_p: f32,
    /// Keep the so many most likely; 0 keeps all.
    pub top_k: u32,
    /// Keep tokens at least this share as likely as the likeliest; 0 keeps all.
    pub min_p: f32,
    /// Seed of the draw.
    pub seed: u64,
}

impl Sampling {
    /// Always the likeliest token (the lowest id among equals).
    pub const GREEDY: Self = Self { temperature: 0.0, top_p: 1.0, top_k: 0, min_p: 0.0, seed: 0 };

    /// The upper half of every seed that no client has chosen.
    const DRAWN: u64 = 0x7d1a_5eed << 32;

    /// The seed of a request that names none.
    pub fn drawn_seed(random: u64) -> u64 {
        Self::DRAWN | random & u64::from(u32::MAX)
    }

    /// The seed, if the client has chosen it. Engines sample more slowly with one.
    pub fn chosen_seed(&self) -> Option<u64> {
        (self.seed != Self::drawn_seed(self.seed)).then_some(self.seed)
    }
}

/// When generation ends.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Limits {
    /// At most so many new tokens; at least 1.
    pub max_tokens: u32,
    /// Token ids that end the answer (end of turn); not emitted.
    pub stop_tokens: Vec<Token>,
}

/// What the agent knows about its request (`nvext.agent_hints`, `cache_control`).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Hints {
    /// Higher goes sooner; may be negative.
    pub priority: i32,
    /// Queue tier; higher goes strictly first.
    pub strict_priority: u32,
    /// Expected output length in tokens.
    pub osl: Option<u32>,
    /// Prefill the next turn's known prefix when this one ends.
    pub speculative_prefill: bool,
    /// Pins: the first `tokens` of the prompt carry this claim.
    pub claims: Vec<RangeClaim>,
    /// The session that started this one, when named.
    pub parent: Option<SessionId>,
    /// The session sends nothing after this: its claims end with the answer.
    pub session_final: bool,
    /// How long the tools that the answer calls are expected to take.
    pub tool_latency: Option<Span>,
    /// The prompt is a later turn of a conversation. Since version 7, like the next.
    #[serde(skip)]
    pub follows: bool,
    /// How long its client waits.
    #[serde(skip)]
    pub patience: Patience,
    /// The span under which the engine records its own.
    #[serde(skip)]
    pub trace: Option<crate::trace::TraceParent>,
    /// The client's own hints for a policy, as JSON text. They stay on the entry node.
    #[serde(skip)]
    pub custom: Option<String>,
}

/// The longest times that a client waits, where they are known.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Patience {
    /// For the first token.
    pub first_token: Option<Span>,
    /// For the whole answer.
    pub answer: Option<Span>,
}

impl Patience {
    /// The shorter times of both.
    pub fn min(self, other: Self) -> Self {
        let least = |a: Option<Span>, b| a.into_iter().chain(b).min();
        Self {
            first_token: least(self.first_token, other.first_token),
            answer: least(self.answer, other.answer),
        }
    }

    /// What is left of them.
    pub fn after(self, waited: Span) -> Self {
        let left = |span: Span| Span(span.0.saturating_sub(waited.0));
        Self { first_token: self.first_token.map(left), answer: self.answer.map(left) }
    }
}

/// A claim on a range of the prompt.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct RangeClaim {
    /// First token.
    pub start: u32,
    /// One past the last token.
    pub end: u32,
    /// The claim.
    pub claim: Claim,
}

/// What a served request sends back, in order: `Started`, any number of `Tokens`, then exactly
/// one of `Finished` and `Failed`.
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub enum StreamItem {
    /// The first token is about to come: prefill is done and its sources are known.
    Started(Started),
    /// New tokens.
    Tokens(Vec<Token>),
    /// The end.
    Finished(Finish),
    /// The end, in failure, after the stream began.
    Failed(Refusal),
    /// Comes right before each `Tokens` if the prompt asks for it, with one entry for each token.
    Logprobs(Vec<Logprobs>),
    /// Comes right after `Started` if the serving node pins nothing from this token on.
    PinsEnd(u32),
    /// The answer to [`Nixl::Hold`], before `Finished`. Since version 7.
    Held(HeldBlocks),
    /// Comes after `Started` with the names of the options that the engine lacks. Since version 7.
    Ignored(Vec<String>),
    /// The next bytes of the answer to a [`crate::controls::Task`]. Since version 7.
    Output(Vec<u8>),
    /// Comes after `Started` if blocks were fetched. Since version 7.
    Fetched(Vec<crate::trace::Fetch>),
    /// The tokens from here on come from another attempt. Only an entry node says it, to its frontend.
    #[serde(skip)]
    Resumed(Box<Resumed>),
    /// Replaces `PinsEnd` if the engine's blocks never leave it. Only an entry node says it, too.
    #[serde(skip)]
    NoPins,
}

/// An attempt's part in a handoff between the NixlConnectors of two vLLMs.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Nixl {
    /// The engine holds the prompt's blocks for another.
    Hold,
    /// The engine reads them.
    Read(HeldBlocks),
}

/// Blocks that an engine holds for another.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct HeldBlocks {
    /// The holder's `kv_transfer_params`, as JSON that only engines understand.
    pub params: String,
    /// No read may begin later: vLLM does not notice that the blocks have been reused.
    pub until: UnixTime,
}

/// The start of an attempt that continues an answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Resumed {
    /// Why the answer left its last place.
    pub cause: Cause,
    /// Tokens of the answer so far that it goes on from: all, or none.
    pub kept: u32,
    /// Its prompt includes them.
    pub started: Started,
    /// How the place was chosen, in words for people.
    pub outcome: String,
}

/// Why an attempt ended before its answer did.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cause {
    /// Its node died, stalled or cannot be reached.
    Lost,
    /// Its node drains.
    Drained,
    /// Its node said that it stops or has restarted, or that its engine is down.
    Gone,
    /// Its engine died or hung.
    Crashed,
    /// Its engine lives, but could not run it.
    Failed,
    /// Its engine ran out of KV slots or of context.
    Preempted,
    /// Its node was too busy.
    Busy,
}

impl Cause {
    /// Whether the request itself may have brought it about.
    pub fn is_loss(self) -> bool {
        matches!(self, Self::Lost | Self::Crashed | Self::Failed)
    }

    /// As logs and `nvext.route` name it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Lost => "node_lost",
            Self::Drained => "node_drained",
            Self::Gone => "node_stopped",
            Self::Crashed => "engine_crashed",
            Self::Failed => "engine_failed",
            Self::Preempted => "preempted",
            Self::Busy => "node_busy",
        }
    }
}

/// Where a request runs and what it found cached.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Started {
    /// The node whose engine serves it.
    pub serving_node: NodeId,
    /// Prompt tokens by where they came from.
    pub prompt: PromptSources,
    /// Time from the request's arrival at the serving node until its engine took it.
    pub queued: Span,
}

/// Prompt tokens by source. `gpu + dram + nvme + peer + computed` is the prompt's length.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct PromptSources {
    /// Reused in place in the engine's pool (also of a CPU engine).
    pub gpu: u32,
    /// Copied from the node's DRAM.
    pub dram: u32,
    /// Read from the node's NVMe.
    pub nvme: u32,
    /// Fetched from another node.
    pub peer: u32,
    /// Computed by prefill.
    pub computed: u32,
}

impl PromptSources {
    /// All that was not computed.
    pub fn cached(&self) -> u32 {
        self.gpu.saturating_add(self.dram).saturating_add(self.nvme).saturating_add(self.peer)
    }

    /// The prompt's length.
    pub fn total(&self) -> u32 {
        self.cached().saturating_add(self.computed)
    }
}

/// How a served request ended.
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub struct Finish {
    /// Why.
    pub reason: FinishReason,
    /// Prompt tokens by source, final.
    pub prompt: PromptSources,
    /// Tokens generated, the stop token included.
    pub output_tokens: u32,
}

/// Why generation ended.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum FinishReason {
    /// A stop token; carried so that a dialect can tell which.
    Stop(Token),
    /// `max_tokens` reached.
    Length,
    /// The context limit reached.
    ContextFull,
    /// The caller went away.
    Cancelled,
}

/// Why a request is not served; the only error that crosses the wire.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, thiserror::Error)]
pub enum Refusal {
    /// No room now.
    #[error("all engines are busy; retry in {:.0} ms", retry_after.as_ms())]
    Busy {
        /// When to come again.
        retry_after: Span,
    },
    /// No node serves the model now.
    #[error("no node serves the model {model:?} now")]
    NoTarget {
        /// The model asked for.
        model: String,
    },
    /// The prompt exceeds the context.
    #[error("prompt is too long: {tokens} tokens > {limit} maximum")]
    TooLong {
        /// Its length.
        tokens: u32,
        /// The longest prompt the model takes.
        limit: u32,
    },
    /// The target was placed by a stale view (wrong incarnation, or shutting down), or was lost.
    #[error("the serving node was lost, is leaving or has restarted")]
    Gone,
    /// The serving node or its engine failed.
    #[error("the serving engine failed: {0}")]
    Failed(String),
    /// The engine died or hung while it had the prompt. Since version 6, like those below.
    #[error("the serving engine crashed: {0}")]
    Crashed(String),
    /// The prompt crashed an engine while it ran alone.
    #[error(
        "this prompt was in three engine crashes and ran alone in the last one; change it, or \
         retry in {:.0} s",
        retry_after.as_ms() / 1e3
    )]
    Banned {
        /// When it is taken again.
        retry_after: Span,
    },
    /// The request asks for something that the model's engine cannot do.
    #[error("{0}")]
    Unsupported(String),
    /// No engine would meet the request's time targets. Only an entry node says it, to its frontend.
    #[error("{0}")]
    #[serde(skip)]
    TooSlow(String),
    /// The model's engines are on standby, and fail to start. Only an entry node says it, too.
    #[error(
        "the engine of {0:?} did not start, and is tried again later; `dynamo-node status` on node {node} says why",
        node = .1.short()
    )]
    #[serde(skip)]
    NotStarted(String, NodeId),
}

#[cfg(test)]
mod tests;
