//! What a policy outside the node is asked and told. `python/dynamo_node/policy.py` reads it.

use crate::explain::Candidate;
use crate::price::Prices;
use protocol::id::{RequestId, Target};
use protocol::prompt::{Finish, Prompt};
use protocol::time::Time;
use serde::Serialize;

/// A request and its candidates. It holds no text and no token.
#[derive(Clone, PartialEq, Serialize, Debug)]
pub struct Question {
    request: Request,
    candidates: Vec<Candidate>,
}

#[derive(Clone, PartialEq, Serialize, Debug)]
struct Request {
    id: String,
    time_s: f64,
    model: String,
    tenant: String,
    session: Option<String>,
    /// Equal for prompts of one tenant that begin with the same 64 tokens.
    agent: String,
    tokens: u32,
    /// The hint, or what is expected without one.
    osl: u32,
    priority: i32,
    tool_latency_ms: Option<f64>,
    /// `nvext.router.hints` as JSON text.
    hints: Option<String>,
}

/// How a request ended that was answered in full.
#[derive(Clone, PartialEq, Serialize, Debug)]
pub struct Outcome {
    id: String,
    time_s: f64,
    cached_tokens: u32,
    output_tokens: u32,
    ttft_ms: f64,
    latency_ms: f64,
}

impl Outcome {
    /// Of the request that has just finished so, with the times of its arrival and of its first token.
    pub fn new(id: RequestId, finish: &Finish, [arrived, first, now]: [Time; 3]) -> Self {
        Self {
            id: id.to_string(),
            time_s: seconds(now),
            cached_tokens: finish.prompt.cached(),
            output_tokens: finish.output_tokens,
            ttft_ms: first.since(arrived).as_ms(),
            latency_ms: now.since(arrived).as_ms(),
        }
    }
}

fn seconds(now: Time) -> f64 {
    now.since(Time::ZERO).as_ms() / 1e3
}

impl Question {
    /// The target of the candidate with this index.
    pub fn target(&self, index: usize) -> Option<Target> {
        self.candidates.get(index).map(|candidate| candidate.target)
    }
}

impl Prices<'_> {
    /// What to ask about the prompt that was priced; `None` if there is no candidate.
    pub fn question(&self, prompt: &Prompt, now: Time) -> Option<Question> {
        let request = Request {
            id: prompt.id.to_string(),
            time_s: seconds(now),
            model: prompt.model.clone(),
            tenant: prompt.tenant.0.clone(),
            session: prompt.session.as_ref().map(|session| session.as_str().to_owned()),
            agent: self
                .granules
                .first()
                .map_or_else(String::new, |name| format!("{:016x}", name.0 as u64)),
            tokens: self.query.tokens,
            osl: self.query.osl.unwrap_or(self.turn.output),
            priority: prompt.hints.priority,
            tool_latency_ms: prompt.hints.tool_latency.map(protocol::time::Span::as_ms),
            hints: prompt.hints.custom.clone(),
        };
        let candidates = self.priced.iter().map(|one| self.candidate(one.target, None, Some(one)));
        (!self.priced.is_empty()).then(|| Question { request, candidates: candidates.collect() })
    }
}
