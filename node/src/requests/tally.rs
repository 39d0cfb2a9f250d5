//! Counters of the requests that enter at this node. They are counted on the request's own path, because a
//! reader of events may lose some.

use protocol::prompt::{PromptSources, StreamItem};
use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Default)]
pub(crate) struct Tally {
    /// Requests that entered here and got a stream.
    pub(crate) served: AtomicU64,
    /// Requests that entered here and got none.
    pub(crate) refused: AtomicU64,
    /// Tries that were placed again elsewhere.
    pub(crate) replaced: AtomicU64,
    /// Times that a stream went on in another attempt.
    pub(crate) resumed: AtomicU64,
    /// Streams that ended in failure.
    pub(crate) broken: AtomicU64,
    /// Requests whose client left, or that the frontend ended at a stop string or a tool call.
    pub(crate) cancelled: AtomicU64,
    /// Prompt tokens of finished requests that entered here: gpu, dram, nvme, peer, computed.
    pub(crate) prompt: [AtomicU64; 5],
    /// Output tokens of those.
    pub(crate) output: AtomicU64,
}

impl Tally {
    /// Counts an item of a stream that entered here.
    pub(crate) fn item(&self, item: &StreamItem) {
        match item {
            StreamItem::Started(_)
            | StreamItem::Tokens(_)
            | StreamItem::Logprobs(_)
            | StreamItem::Ignored(_)
            | StreamItem::Output(_)
            | StreamItem::Fetched(_)
            | StreamItem::PinsEnd(_)
            | StreamItem::NoPins
            | StreamItem::Held(_) => {}
            StreamItem::Resumed(_) => Self::count(&self.resumed),
            StreamItem::Failed(_) => Self::count(&self.broken),
            StreamItem::Finished(finish) => {
                self.add_prompt(&finish.prompt);
                self.output.fetch_add(finish.output_tokens.into(), Ordering::Relaxed);
            }
        }
    }

    pub(crate) fn add_prompt(&self, sources: &PromptSources) {
        let parts = [sources.gpu, sources.dram, sources.nvme, sources.peer, sources.computed];
        for (total, part) in self.prompt.iter().zip(parts) {
            total.fetch_add(u64::from(part), Ordering::Relaxed);
        }
    }

    /// Counts one more.
    pub(crate) fn count(counter: &AtomicU64) {
        counter.fetch_add(1, Ordering::Relaxed);
    }
}
