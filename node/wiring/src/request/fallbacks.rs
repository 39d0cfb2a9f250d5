//! Where a serving node turns when a planned fetch fails.

use super::{Context, count};
use protocol::event::{Holder, MemberState};
use protocol::id::NodeId;
use protocol::plan::Source;
use protocol::wire::serve::ServeRequest;
use std::cmp::Reverse;

/// Most other holders that are tried.
const HOLDERS_MAX: usize = 2;

/// The plan's sources; then, for the same tokens, other holders in this site and the bucket if there is one.
pub(super) fn sources(context: &Context, request: &ServeRequest, bucket: bool) -> Vec<Source> {
    let (prompt, plan) = (&request.prompt, &request.placed.plan);
    let mut sources = plan.sources.clone();
    let Some(first) = plan.sources.first().filter(|it| it.node != protocol::kv::BUCKET) else {
        return sources;
    };
    // The plan also asks for a few blocks that the index cannot know of. Those are not worth a second try.
    let planned = plan.sources.iter().map(|it| it.end).max().unwrap_or(0);
    let end = planned.min(count(&prompt.tokens).saturating_sub(plan.estimate.computed_tokens));
    let others = holders(context, request).into_iter().filter(|(node, tokens)| {
        *tokens > first.start && plan.sources.iter().any(|it| it.node != *node)
    });
    let others = others.take(HOLDERS_MAX).chain(bucket.then_some((protocol::kv::BUCKET, end)));
    sources.extend(others.map(|(node, tokens)| Source { node, end: tokens.min(end), ..*first }));
    sources
}

/// The other nodes of this site that have the prompt in the engine's form, with their tokens; most first.
fn holders(context: &Context, request: &ServeRequest) -> Vec<(NodeId, u32)> {
    let (Context { index, loads, me, .. }, prompt) = (context, &request.prompt);
    let Some(own) = loads.node(me) else { return Vec::new() };
    let engine = own.view.engines.iter().find(|it| it.engine == request.placed.plan.prefill.engine);
    let lends = |node: &NodeId| {
        loads.node(node).is_some_and(|it| {
            matches!(it.view.state, MemberState::Alive | MemberState::Draining)
                && it.view.contact.site == own.view.contact.site
        })
    };
    let mut held = index.held(&prompt.prefix, count(&prompt.tokens), loads.forms());
    held.retain(|run| {
        matches!(run.lane.holder, Holder::Dram | Holder::Nvme)
            && engine.is_some_and(|it| it.storage == run.lane.storage)
            && run.lane.node != *me
            && lends(&run.lane.node)
    });
    held.sort_by_key(|run| (Reverse(run.tokens), run.lane.holder != Holder::Dram));
    let mut holders: Vec<(NodeId, u32)> = Vec::new();
    for run in held {
        if holders.iter().all(|(node, _)| *node != run.lane.node) {
            holders.push((run.lane.node, run.tokens));
        }
    }
    holders
}
