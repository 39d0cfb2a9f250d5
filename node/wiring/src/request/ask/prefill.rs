//! Prefill on one node and decode on another. Both attempts are opened at once. The prefill attempt
//! wants one token, which nobody reads; the other fetches its blocks as they come. Whatever does not
//! come is computed, so a failed handoff costs only time.
//!
//! Where both engines have NIXL, the second attempt is opened when the first has said where it holds the
//! blocks, and its engine reads them from there.

use super::{Ask, Out};
use protocol::controls::Controls;
use protocol::event::{INDEX_GRANULE, MemberState};
use protocol::id::{NodeId, Target};
use protocol::plan::{Estimate, Placed, Profile};
use protocol::prompt::{Cause, Finish, Nixl, Prompt, Refusal, Started, StreamItem};
use protocol::time::{Span, Time};
use protocol::wire::serve::{ServeAnswer, ServeRequest};
use router::InFlight;

/// An open attempt that computes the prompt for another.
#[derive(Debug)]
pub(super) struct Prefill {
    node: NodeId,
    /// Until the prompt is computed.
    flight: Option<InFlight>,
    /// The attempt that will read the blocks by NIXL, and the end of its wait.
    pub(super) waiting: Option<(Box<ServeRequest>, Time)>,
}

/// The tokens of a prompt that are computed before its attempt reaches the engine. They do not count as cached.
#[derive(Debug)]
pub(super) struct Handoff {
    from: NodeId,
    tokens: u32,
    /// The plan of the attempt that answers.
    ours: Estimate,
    /// The prefill attempt was lost. A closed attempt may have left some of the tokens in the engine.
    pub(super) broken: bool,
}

impl Ask {
    pub(super) fn begin_prefill(
        &mut self,
        prompt: &Prompt,
        placed: Placed,
        ours: &Placed,
        now: Time,
        out: &mut Vec<Out>,
    ) -> Box<ServeRequest> {
        let flight = Some(self.count_in(&placed, &prompt.prefix, now, out));
        self.prefill = Some(Prefill { node: placed.plan.prefill.node, flight, waiting: None });
        let (from, tokens) = (placed.plan.prefill.node, placed.plan.estimate.computed_tokens);
        self.handoff = Some(Handoff { from, tokens, ours: ours.plan.estimate, broken: false });
        let controls = Controls { lora: prompt.controls.lora.clone(), ..Controls::default() };
        let mut prompt = Prompt { controls, constraint: None, ..prompt.clone() };
        (prompt.limits.max_tokens, prompt.hints.session_final) = (1, false);
        Box::new(ServeRequest {
            bounced: true,
            crashes: self.crashes,
            ..ServeRequest::first(prompt, placed)
        })
    }

    pub(super) fn open_both(
        &mut self,
        mut prefill: Box<ServeRequest>,
        decode: Box<ServeRequest>,
        now: Time,
        out: &mut Vec<Out>,
    ) {
        let has_nixl = |Target { node, engine, .. }: Target| {
            let node = self.context.loads.node(&node);
            node.is_some_and(|it| it.view.profile.labels.contains(&Profile::nixl_label(engine)))
        };
        let both = has_nixl(prefill.placed.plan.prefill) && has_nixl(decode.placed.plan.prefill);
        match self.prefill.as_mut().filter(|_| both) {
            Some(open) => {
                let until = now + decode.wait;
                (prefill.nixl, open.waiting) = (Some(Nixl::Hold), Some((decode, until)));
                out.push(Out::Prefill(Some(prefill)));
            }
            None => out.extend([Out::Prefill(Some(prefill)), Out::Open(decode)]),
        }
    }

    /// Whether the prefill attempt that the other waits for is late, or its node seems gone.
    pub(super) fn waits_in_vain(&self, now: Time) -> bool {
        let Some(Prefill { node, waiting: Some((_, until)), .. }) = &self.prefill else {
            return false;
        };
        let state = self.context.loads.node(node).map(|it| it.view.state);
        now >= *until || !matches!(state, Some(MemberState::Alive | MemberState::Draining))
    }

    pub(super) fn end_prefill(&mut self, out: &mut Vec<Out>) {
        out.extend(self.prefill.take().map(|_| Out::Prefill(None)));
    }

    pub(super) fn prefill_answered(
        &mut self,
        answer: Option<ServeAnswer>,
        now: Time,
        out: &mut Vec<Out>,
    ) {
        let Some(prefill) = &mut self.prefill else { return };
        match answer {
            Some(ServeAnswer::Item(StreamItem::Started(started))) => {
                self.handoff.iter_mut().for_each(|it| it.tokens = started.prompt.computed);
                out.extend(
                    prefill.flight.take().and_then(|flight| flight.started(now)).map(Out::Late),
                );
            }
            Some(ServeAnswer::Item(StreamItem::Held(blocks))) => {
                let Some((mut decode, _)) = prefill.waiting.take() else { return };
                decode.placed.plan.sources.clear();
                (decode.nixl, decode.wait, decode.bounced) =
                    (Some(Nixl::Read(blocks)), Span::ZERO, true);
                out.push(Out::Open(decode));
            }
            Some(ServeAnswer::Item(StreamItem::Finished(_))) => {
                // If its engine holds nothing, the blocks come through DRAM.
                out.extend(prefill.waiting.take().map(|(decode, _)| Out::Open(decode)));
                self.end_prefill(out);
            }
            Some(ServeAnswer::Item(StreamItem::Failed(_)) | ServeAnswer::Refused(_)) | None => {
                // The other attempt would wait in vain. The next one computes its own prompt.
                self.busy.push(prefill.node);
                self.route.may_split = false;
                if let Some(it) = &mut self.handoff {
                    (it.broken, it.tokens) = (true, it.ours.peer_tokens + it.ours.computed_tokens);
                }
                let busy = Refusal::Busy { retry_after: Span::secs(1) };
                if self.close(Cause::Busy, busy, out).is_some() {
                    self.go_on(now, out);
                }
            }
            Some(_) => {}
        }
    }

    /// Tokens that were computed for this request do not count as cached. With the first token the
    /// prefill attempt is of no more use.
    pub(super) fn with_handed_over(
        &mut self,
        mut item: StreamItem,
        out: &mut Vec<Out>,
    ) -> StreamItem {
        let starts = matches!(item, StreamItem::Started(_));
        if let StreamItem::Started(Started { prompt, .. })
        | StreamItem::Finished(Finish { prompt, .. }) = &mut item
        {
            self.end_prefill(out);
            let Some(Handoff { from, tokens, ours, broken }) = self.handoff else { return item };
            if starts && (broken || prompt.computed > ours.computed_tokens + INDEX_GRANULE) {
                out.push(Out::HandoffFailed(from));
            }
            let gpu = broken.then_some(&mut prompt.gpu);
            for cached in [&mut prompt.peer, &mut prompt.dram].into_iter().chain(gpu) {
                let moved = tokens.saturating_sub(prompt.computed).min(*cached);
                (*cached, prompt.computed) = (*cached - moved, prompt.computed + moved);
            }
        }
        item
    }
}
