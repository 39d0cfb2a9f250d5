//! Plays a trace on running nodes, as token ids for `/v1/completions`.

use crate::client::{Client, Outcome};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use protocol::hash::{HASH_VERSION, RoutingKey, RoutingNamespace, Token};
use protocol::prompt::PromptSources;
use protocol::time::Span;
use serde_json::json;
use sim::{Ceiling, Player, Sample, Turn};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;
use tokio::time::Instant;

/// Ids that every vocabulary has; where ids are bytes, these are the printable ones.
const IDS: std::ops::Range<u32> = 33..127;

/// Running nodes.
pub struct Cluster {
    /// What sends the requests.
    pub client: Client,
    /// Base URLs; requests go to them in turn.
    pub entries: Vec<String>,
    /// The served name.
    pub model: String,
}

fn span(duration: Duration) -> Span {
    Span(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX))
}

fn sample(outcome: &Outcome, at: Duration, ceiling: u32) -> Sample {
    let c = outcome.cached;
    let [gpu, dram, nvme, peer, computed, output_tokens] =
        [c.gpu, c.dram, c.nvme, c.peer, outcome.computed, outcome.completion_tokens]
            .map(|n| n as u32);
    Sample {
        at: span(at),
        priority: 0,
        after_tools: false,
        served: outcome.ok(),
        node: None,
        ttft: span(outcome.ttft.unwrap_or_default()),
        itl: outcome.itl.iter().copied().map(span).collect(),
        prompt: PromptSources { gpu, dram, nvme, peer, computed },
        ceiling,
        output_tokens,
    }
}

impl Cluster {
    /// Sends requests for at most `within`, and waits for their answers. Under a new `salt` nothing is
    /// cached at first. Also returns the first failure.
    pub async fn play(
        &self,
        mut player: Player,
        within: Duration,
        salt: &str,
    ) -> (Vec<Sample>, Option<String>) {
        let namespace = RoutingNamespace {
            weights: [0; 32],
            tokenizer: [0; 32],
            lora: None,
            hash_version: HASH_VERSION,
        };
        let (key, mut cache) = (RoutingKey::derive(&namespace, &[0; 32]), Ceiling::default());
        let (began, bar) = (Instant::now(), super::progress(within.as_secs(), "seconds"));
        let plan = |(after, number): (Span, usize)| {
            Some(Reverse((began.elapsed() + super::duration(after), number)))
                .filter(|it| it.0.0 <= within)
        };
        let mut due: BinaryHeap<_> = player.start().into_iter().filter_map(plan).collect();
        let (mut open, mut samples, mut failure) = (FuturesUnordered::new(), Vec::new(), None);
        while !due.is_empty() || !open.is_empty() {
            let next = due.peek().map(|it| began + it.0.0);
            tokio::select! {
                () = tokio::time::sleep_until(next.unwrap_or(began)), if next.is_some() => {
                    let Some(Reverse((_, number))) = due.pop() else { continue };
                    let Some(mut turn) = player.turn(number) else { continue };
                    turn.tokens.iter_mut().for_each(|it| *it = Token(IDS.start + it.0 % (IDS.end - IDS.start)));
                    let (at, ceiling) = (began.elapsed(), cache.see(&key.chain(&[], &turn.tokens), turn.tokens.len()));
                    open.push(async move { (number, at, ceiling, self.send(number, turn, salt).await) });
                }
                Some((number, at, ceiling, outcome)) = open.next() => {
                    samples.push(sample(&outcome, at, ceiling));
                    failure = failure.or(outcome.error.map(|error| error.to_string()));
                    due.extend(player.ended(number).and_then(plan));
                    bar.set_position(began.elapsed().as_secs());
                }
            }
        }
        (samples, failure)
    }

    async fn send(&self, number: usize, turn: Turn, salt: &str) -> Outcome {
        let body = json!({
            "model": self.model,
            "prompt": turn.tokens.iter().map(|token| token.0).collect::<Vec<_>>(),
            "max_tokens": turn.max_tokens,
            "stream": true,
            "stream_options": {"include_usage": true},
            "nvext": {"extra_fields": ["route"], "cache_salt": salt, "agent_hints": {"osl": turn.max_tokens}},
        });
        let session = turn.session.map(|name| {
            name.bytes().take(100).map(|byte| format!("{byte:02x}")).collect::<String>()
        });
        self.client
            .complete(&self.entries[number % self.entries.len()], &body, session.as_deref())
            .await
    }
}
