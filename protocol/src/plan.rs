//! Where a request goes and what it is expected to cost.

use crate::event::EngineReport;
use crate::hash::PrefixHash;
use crate::id::{EngineId, NodeId, Target};
use crate::time::Span;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Where an attempt runs, and what is fetched for it. Both targets are equal: a prefill on another
/// engine is an attempt of its own.
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub struct Plan {
    /// Who prefills.
    pub prefill: Target,
    /// Who decodes.
    pub decode: Target,
    /// Blocks to fetch from peers, in prompt order. Where sources overlap, the later ones are fallbacks.
    pub sources: Vec<Source>,
    /// Expected costs.
    pub estimate: Estimate,
}

/// A stretch of the prompt that a peer holds and is worth fetching.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Source {
    /// From whom.
    pub node: NodeId,
    /// First token of the stretch.
    pub start: u32,
    /// One past the last token.
    pub end: u32,
    /// Give up after so long: the estimate of recomputing the stretch, with a margin.
    pub deadline: Span,
}

/// The parts of a placement's cost in milliseconds.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize, Debug, Default)]
pub struct Estimate {
    /// Waiting behind earlier work.
    pub queue_ms: f32,
    /// Bringing cached blocks to the engine.
    pub onboard_ms: f32,
    /// Computing the rest of the prompt.
    pub prefill_ms: f32,
    /// Weighted decode pressure.
    pub decode_ms: f32,
    /// Price of the engine time used.
    pub gpu_ms: f32,
    /// The sum that was compared.
    pub cost_ms: f32,
    /// Prompt tokens found at the target.
    pub local_tokens: u32,
    /// Prompt tokens to fetch.
    pub peer_tokens: u32,
    /// Prompt tokens to compute.
    pub computed_tokens: u32,
}

/// A placed request: it can be served, and never placed again.
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub struct Placed {
    /// Where.
    pub plan: Plan,
    /// How it was chosen, in words for people (`kv: lowest cost of 3`).
    pub outcome: String,
}

/// A placement, as its entry node tells the others of its site.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Announcement {
    /// Where the prompt runs.
    pub target: Target,
    /// Its tokens that are not computed there.
    pub cached: u32,
    /// And those that are.
    pub computed: u32,
    /// Expected time until the prefill is done.
    pub eta: Span,
    /// Names of the index granules that end after the cached tokens.
    pub hashes: Vec<PrefixHash>,
}

/// What rarely changes about a node.
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug, Default)]
pub struct Profile {
    /// What requests can require or prefer, such as `rack=a`.
    pub labels: Vec<String>,
    /// Labels that also keep away all requests that do not name them.
    pub taints: Vec<String>,
    /// Its engines.
    pub engines: Vec<EngineProfile>,
    /// The models of its engines that start on demand. Since version 7, which encodes them by [`with_standby`].
    #[serde(skip)]
    pub standby: Vec<Standby>,
}

/// Encodes a whole [`Profile`].
pub mod with_standby {
    use super::Profile;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    /// For serde.
    pub fn serialize<S: Serializer>(profile: &Profile, to: S) -> Result<S::Ok, S::Error> {
        (profile, &profile.standby).serialize(to)
    }

    /// For serde.
    pub fn deserialize<'de, D: Deserializer<'de>, P: From<Profile>>(
        from: D,
    ) -> Result<P, D::Error> {
        let (profile, standby) = Deserialize::deserialize(from)?;
        Ok(Profile { standby, ..profile }.into())
    }
}

/// A model of an engine that starts on demand.
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub struct Standby {
    /// As while it runs, without a load.
    pub report: EngineReport,
    /// How it is now.
    pub state: StandbyState,
    /// How long its last start took.
    pub start: Span,
}

/// The state of an engine that starts on demand, in the order of how soon it can serve.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Debug)]
pub enum StandbyState {
    /// It serves.
    Running,
    /// It starts, or will as soon as its group lets it.
    Starting,
    /// It can start at once.
    Stopped,
    /// Another engine of its group is in use.
    Blocked,
    /// Its last start failed, and it pauses before the next.
    Failed,
}

impl Profile {
    /// Most labels, taints and engines of a node, each; also of a request.
    pub const LIST_MAX: usize = 64;
    /// Longest label in bytes.
    pub const LABEL_MAX: usize = 256;

    /// Whether it is within the limits.
    pub fn fits(&self) -> bool {
        let lists = [self.labels.len(), self.taints.len(), self.engines.len(), self.standby.len()];
        let names = self.standby.iter().flat_map(|it| [&it.report.model, &it.report.kind]);
        let mut texts = self.labels.iter().chain(&self.taints).chain(names);
        lists.iter().all(|length| *length <= Self::LIST_MAX)
            && texts.all(|text| text.len() <= Self::LABEL_MAX)
    }

    /// The label that a node adds for an engine that can hand blocks over by NIXL.
    pub fn nixl_label(engine: EngineId) -> String {
        format!("nixl={}", engine.0)
    }

    /// One of its engines. Nodes of wire version 5 tell of none.
    pub fn engine(&self, engine: EngineId) -> EngineProfile {
        self.engines.iter().find(|it| it.engine == engine).copied().unwrap_or_default()
    }
}

/// One engine of a [`Profile`].
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct EngineProfile {
    /// Which.
    pub engine: EngineId,
    /// What it is for.
    pub role: Role,
    /// How many of its blocks the DRAM tier holds; 0 if they stay in the engine.
    pub dram_blocks: u32,
}

/// What an engine is for. It does the other part too when no other engine can.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Whatever is cheapest there.
    #[default]
    Auto,
    /// Prompts, whose blocks it hands to another engine.
    Prefill,
    /// Answers, and short prompts.
    Decode,
}

/// What a request, or its SLO class, asks of its place. Only the entry node needs it.
#[derive(Clone, PartialEq, Deserialize, Debug, Default)]
#[serde(deny_unknown_fields, default)]
pub struct Needs {
    /// Longest time to the first token, milliseconds.
    pub ttft_ms: Option<f64>,
    /// Longest time between two tokens, milliseconds.
    pub itl_ms: Option<f64>,
    /// Refuse the request if no engine is expected to meet these times.
    pub refuse: bool,
    /// Labels that its node must have.
    pub require: Vec<String>,
    /// Labels, each with the share by which it lowers a node's cost; a negative one raises it.
    pub prefer: BTreeMap<String, f64>,
    /// The sites that its tenant is bound to, if any.
    #[serde(skip)]
    pub sites: Vec<String>,
}

impl Needs {
    /// What is wrong with them.
    pub fn check(&self) -> Result<(), &'static str> {
        let labels = || self.require.iter().chain(self.prefer.keys());
        if self.ttft_ms.iter().chain(&self.itl_ms).any(|ms| !(ms.is_finite() && *ms > 0.0)) {
            Err("a time must be above 0 milliseconds")
        } else if self.prefer.values().any(|share| !(-1.0..=1.0).contains(share)) {
            Err("the weight of a preferred label must be from -1 to 1")
        } else if labels().count() > Profile::LIST_MAX
            || labels().any(|label| label.len() > Profile::LABEL_MAX)
        {
            Err("at most 64 labels of 256 bytes each are allowed")
        } else {
            Ok(())
        }
    }

    /// These together with those of a class: the shorter times, and all labels.
    pub fn with(mut self, class: &Self) -> Self {
        let least = |a: Option<f64>, b| a.into_iter().chain(b).reduce(f64::min);
        self.ttft_ms = least(self.ttft_ms, class.ttft_ms);
        self.itl_ms = least(self.itl_ms, class.itl_ms);
        self.refuse |= class.refuse;
        self.require.extend_from_slice(&class.require);
        self.prefer.extend(class.prefer.clone());
        self
    }
}
