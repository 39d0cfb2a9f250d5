//! Prices and choice for people, for `--json` and for external policies.

use crate::cost::{Choice, Terms};
use crate::price::{Priced, Prices, Why};
use protocol::event::EngineLoad;
use protocol::id::Target;
use protocol::plan::{Role, Source};
use serde::Serialize;
use std::fmt;

/// Why a target would be chosen: every candidate with its costs.
#[derive(Clone, PartialEq, Serialize, Debug)]
pub struct Explanation {
    /// The policy asked.
    pub policy: &'static str,
    /// Served model name.
    pub model: String,
    /// Prompt length in tokens.
    pub tokens: u32,
    /// Index granules that were looked up.
    pub granules: usize,
    /// The seed of the choice among equals.
    pub seed: u64,
    /// The prompt would run here: index into [`Self::candidates`].
    pub winner: Option<usize>,
    /// Why, or why nowhere.
    pub why: String,
    /// Every engine of every member that is known; those that can be chosen come first.
    pub candidates: Vec<Candidate>,
}

/// One engine in an [`Explanation`].
#[derive(Clone, PartialEq, Serialize, Debug)]
pub struct Candidate {
    /// Which.
    #[serde(skip)]
    pub target: Target,
    /// The node, in hexadecimal.
    pub node: String,
    /// Its engine.
    pub engine: u16,
    /// The node's site.
    pub site: String,
    /// Its labels and taints.
    pub labels: Vec<String>,
    /// The engine's role.
    pub role: Role,
    /// Why it cannot be chosen; `None` when it can.
    pub excluded: Option<&'static str>,
    /// Tokens from caches: the split of the prompt.
    pub split: u32,
    /// The parts of its cost.
    pub estimate: Terms,
    /// What would be fetched for it.
    pub sources: Vec<Fetch>,
    /// The longest wait for a source that is still computing; 0 if all of them have the blocks.
    pub wait_ms: f64,
    /// The node that would compute the prompt for it.
    pub prefill_node: Option<String>,
    /// Its load.
    pub load: EngineLoad,
    /// Tokens of one of its blocks.
    pub block_tokens: u32,
}

/// One source in an [`Explanation`].
#[derive(Clone, PartialEq, Serialize, Debug)]
pub struct Fetch {
    /// From this node, in hexadecimal.
    pub node: String,
    /// First token.
    pub start: u32,
    /// One past the last token.
    pub end: u32,
    /// Given up after so many milliseconds.
    pub deadline_ms: f64,
}

impl From<&Source> for Fetch {
    fn from(source: &Source) -> Self {
        let Source { node, start, end, deadline } = *source;
        Self { node: node.to_string(), start, end, deadline_ms: deadline.as_ms() }
    }
}

impl Prices<'_> {
    /// Makes the choice of [`Self::place`] and tells all about it.
    pub fn explain(&self, seed: u64, chosen: Option<Target>) -> Explanation {
        let (winner, why) = match self.choose(seed, chosen) {
            Ok((at, why)) => (Some(at), why),
            Err(refusal) => (None, refusal.to_string()),
        };
        let priced = self.priced.iter().map(|one| self.candidate(one.target, None, Some(one)));
        let excluded = self
            .excluded
            .iter()
            .map(|(target, why, one)| self.candidate(*target, Some(*why), one.as_ref()));
        Explanation {
            policy: chosen.map_or(self.policy.name(), |_| "python"),
            model: self.query.model.to_owned(),
            tokens: self.query.tokens,
            granules: self.granules.len(),
            seed,
            winner,
            why,
            candidates: priced.chain(excluded).collect(),
        }
    }

    pub(crate) fn candidate(
        &self,
        target: Target,
        why: Option<Why>,
        one: Option<&Priced>,
    ) -> Candidate {
        let Choice { terms, sources, wait } = one.map(|one| one.choice.clone()).unwrap_or_default();
        let node = self.loads.node(&target.node);
        let profile = node.as_ref().map(|node| &node.view.profile);
        Candidate {
            target,
            node: target.node.to_string(),
            engine: target.engine.0,
            site: node.iter().map(|node| node.site()).collect(),
            labels: profile
                .iter()
                .flat_map(|it| it.labels.iter().chain(&it.taints))
                .cloned()
                .collect(),
            role: profile.map(|it| it.engine(target.engine).role).unwrap_or_default(),
            excluded: why.map(Why::text),
            split: terms.local_tokens + terms.peer_tokens,
            estimate: terms,
            sources: sources.iter().map(Fetch::from).collect(),
            wait_ms: wait.as_ms(),
            prefill_node: one.and_then(|one| Some(one.prefill.as_ref()?.0.node.to_string())),
            load: one.map(|one| one.load).unwrap_or_default(),
            block_tokens: one.map_or(0, |one| one.block_tokens),
        }
    }
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { policy, model, tokens, granules, .. } = self;
        write!(
            f,
            "policy {policy}, model {model}, {tokens} prompt tokens, {granules} index granules"
        )?;
        match self.candidates.first().map(|it| it.estimate.output_tokens) {
            Some(tokens @ 1..) => writeln!(f, ", {tokens} answer tokens expected")?,
            _ => writeln!(f)?,
        }
        write!(f, "  {:<12}", "node/engine")?;
        for (head, _) in columns(&Terms::default()) {
            write!(f, " {head:>8}")?;
        }
        writeln!(f, "  local/peer/computed")?;
        for (at, candidate) in self.candidates.iter().enumerate() {
            write!(f, "{} ", if self.winner == Some(at) { '→' } else { ' ' })?;
            row(f, candidate)?;
        }
        write!(f, "{}", self.why)
    }
}

fn columns(terms: &Terms) -> [(&'static str, f64); 13] {
    [
        ("cost ms", terms.cost_ms),
        ("hop", terms.hop_ms),
        ("late", terms.late_ms),
        ("queue", terms.queue_ms),
        ("onboard", terms.onboard_ms),
        ("prefill", terms.prefill_ms),
        ("decode", terms.decode_ms),
        ("gpu", terms.gpu_ms),
        ("delay", terms.delay_ms),
        ("batch", terms.batch_ms),
        ("later", terms.later_ms),
        ("first", terms.first_token_ms),
        ("itl", terms.itl_ms),
    ]
}

fn row(f: &mut fmt::Formatter<'_>, candidate: &Candidate) -> fmt::Result {
    let (t, name) = (&candidate.estimate, format!("{:.8}/{}", candidate.node, candidate.engine));
    write!(f, "{name:<12}")?;
    if t.computed_tokens > 0 {
        for (_, ms) in columns(t) {
            write!(f, " {ms:>8.1}")?;
        }
        write!(f, "  {}/{}/{}", t.local_tokens, t.peer_tokens, t.computed_tokens)?;
    }
    candidate.excluded.iter().try_for_each(|reason| write!(f, " {reason}"))?;
    writeln!(f)?;
    candidate.prefill_node.iter().try_for_each(|node| writeln!(f, "    prefill on {node:.8}"))?;
    for Fetch { node, start, end, deadline_ms } in &candidate.sources {
        writeln!(f, "    tokens {start}..{end} from {node:.8}, timeout {deadline_ms:.0} ms")?;
    }
    Ok(())
}
