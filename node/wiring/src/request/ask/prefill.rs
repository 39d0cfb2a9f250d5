//! Prefill on one node and decode on another. Both attempts are opened at once. The prefill attempt
//! wants one token, which nobody reads; the other fetches its blocks as they come. Whatever does not
//! come is computed, so a failed handoff costs only time.

use super::{Ask, Out};
use protocol::controls::Controls;
use protocol::id::NodeId;
use protocol::plan::Placed;
use protocol::prompt::{Cause, Finish, Prompt, Refusal, Started, StreamItem};
use protocol::time::{Span, Time};
use protocol::wire::serve::{ServeAnswer, ServeRequest};
use router::InFlight;

/// An open attempt that computes the prompt for another.
#[derive(Debug)]
pub(super) struct Prefill {
    node: NodeId,
    /// Until the prompt is computed.
    flight: Option<InFlight>,
}

impl Ask {
    pub(super) fn begin_prefill(
        &mut self,
        prompt: &Prompt,
        placed: Placed,
        now: Time,
        out: &mut Vec<Out>,
    ) -> Box<ServeRequest> {
        let flight = Some(self.count_in(&placed, &prompt.prefix, now, out));
        self.prefill = Some(Prefill { node: placed.plan.prefill.node, flight });
        self.handed_over = placed.plan.estimate.computed_tokens;
        let controls = Controls { lora: prompt.controls.lora.clone(), ..Controls::default() };
        let mut prompt = Prompt { controls, constraint: None, ..prompt.clone() };
        (prompt.limits.max_tokens, prompt.hints.session_final) = (1, false);
        Box::new(ServeRequest {
            bounced: true,
            crashes: self.crashes,
            ..ServeRequest::first(prompt, placed)
        })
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
                self.handed_over = started.prompt.computed;
                out.extend(
                    prefill.flight.take().and_then(|flight| flight.started(now)).map(Out::Late),
                );
            }
            Some(ServeAnswer::Item(StreamItem::Finished(_))) => self.end_prefill(out),
            Some(ServeAnswer::Item(StreamItem::Failed(_)) | ServeAnswer::Refused(_)) | None => {
                // The other attempt would wait in vain. The next one computes its own prompt.
                self.busy.push(prefill.node);
                self.route.may_split = false;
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
        if let StreamItem::Started(Started { prompt, .. })
        | StreamItem::Finished(Finish { prompt, .. }) = &mut item
        {
            self.end_prefill(out);
            for cached in [&mut prompt.peer, &mut prompt.dram] {
                let moved = self.handed_over.saturating_sub(prompt.computed).min(*cached);
                (*cached, prompt.computed) = (*cached - moved, prompt.computed + moved);
            }
        }
        item
    }
}
