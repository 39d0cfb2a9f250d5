//! What each client saw, for benchmarks.

use protocol::hash::{GRANULE, PrefixHash};
use protocol::id::{NodeId, RequestId};
use protocol::prompt::{Prompt, PromptSources, StreamItem};
use protocol::time::{Span, Time};
use std::collections::{BTreeMap, BTreeSet};

/// One request.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Sample {
    /// When it was sent, from the start.
    pub at: Span,
    /// Its priority, also if that was hidden from the cluster.
    pub priority: i32,
    /// It brings the results of tools.
    pub after_tools: bool,
    /// It was answered in full.
    pub served: bool,
    /// The node that began its answer, where that is known.
    pub node: Option<NodeId>,
    /// Time to the first token.
    pub ttft: Span,
    /// Gaps between its tokens.
    pub itl: Vec<Span>,
    /// Where its prompt came from.
    pub prompt: PromptSources,
    /// What a perfect cache would have held of it, in tokens.
    pub ceiling: u32,
    /// Length of its answer.
    pub output_tokens: u32,
}

impl Sample {
    /// From its start to its last token.
    pub fn took(&self) -> Span {
        self.itl.iter().fold(self.ttft, |took, gap| took + *gap)
    }
}

/// A perfect cache: it holds everything that was sent or answered before.
#[derive(Default, Debug)]
pub struct Ceiling(BTreeSet<PrefixHash>);

impl Ceiling {
    /// Takes in a text of so many tokens; returns how many it had. The last token is always computed.
    pub fn see(&mut self, prefix: &[PrefixHash], tokens: usize) -> u32 {
        let known = prefix.partition_point(|name| self.0.contains(name));
        self.0.extend(prefix.iter().skip(known));
        (known.min(tokens.saturating_sub(1) / GRANULE) * GRANULE) as u32
    }
}

#[derive(Default)]
pub(crate) struct Samples {
    pub(crate) all: BTreeMap<RequestId, Sample>,
    pub(crate) ceiling: Ceiling,
    /// When each open request last got a token.
    last: BTreeMap<RequestId, Time>,
}

impl Samples {
    pub(crate) fn asked(&mut self, now: Time, prompt: &Prompt, priority: i32, after_tools: bool) {
        let ceiling = self.ceiling.see(&prompt.prefix, prompt.tokens.len());
        let sample = Sample {
            at: now.since(Time::ZERO),
            priority,
            after_tools,
            ceiling,
            ..Sample::default()
        };
        self.all.insert(prompt.id, sample);
    }

    pub(crate) fn item(&mut self, now: Time, id: RequestId, item: &StreamItem) {
        let Some(sample) = self.all.get_mut(&id) else { return };
        match item {
            StreamItem::Started(started) => {
                (sample.ttft, sample.prompt) = (now.since(Time::ZERO + sample.at), started.prompt);
                sample.node = Some(started.serving_node);
            }
            StreamItem::Tokens(_) => {
                sample.itl.extend(self.last.insert(id, now).map(|last| now.since(last)));
            }
            StreamItem::Finished(finish) => {
                (sample.served, sample.output_tokens) = (true, finish.output_tokens);
                self.last.remove(&id);
            }
            _ => {}
        }
    }
}
