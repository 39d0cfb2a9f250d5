//! What follows when an attempt ends early, or its node should be left.

use super::{Ask, Attempt, Out, count};
use crate::request::crashes::{ALONE_AFTER, REMEMBERED};
use protocol::event::MemberState;
use protocol::plan::Placed;
use protocol::prompt::{Cause, FinishReason, Refusal};
use protocol::time::{Span, Time};
use protocol::wire::serve::ServeAnswer;

/// The request ends with this loss, so that a prompt that kills engines or nodes stops there.
const LOSSES_MAX: usize = 3;
/// Times that an answer is begun again because no engine can continue it.
const RESTARTS_MAX: u8 = 3;

impl Ask {
    /// Closes the open attempt, which ended early; `None` if that also ends the request.
    pub(super) fn close(
        &mut self,
        cause: Cause,
        refusal: Refusal,
        out: &mut Vec<Out>,
    ) -> Option<Attempt> {
        let attempt = self.close_both(out)?;
        out.push(Out::Setback(attempt.placed.plan.prefill.node, cause));
        let known = attempt.retry && matches!(cause, Cause::Lost | Cause::Gone);
        self.losses.extend((cause.is_loss() && !known).then_some(attempt.placed.plan.prefill));
        self.bounced |= matches!(cause, Cause::Busy | Cause::Drained | Cause::Preempted);
        self.moved = self.sources.is_some();
        let is_whole =
            !self.route.in_bytes && count(&self.answered) >= self.prompt.limits.max_tokens;
        if self.moved && is_whole {
            self.finish(FinishReason::Length, count(&self.answered), out);
        } else if self.losses.len() >= LOSSES_MAX || self.is_on_behalf() {
            self.fail(refusal, out);
        } else {
            self.refusal = Some(refusal);
            self.cause = self.cause.or(self.moved.then_some(cause));
        }
        (!self.over).then_some(Attempt { flight: None, answering: None, ..attempt })
    }

    pub(super) fn set_back(
        &mut self,
        cause: Cause,
        refusal: Refusal,
        now: Time,
        out: &mut Vec<Out>,
    ) {
        let Some(attempt) = self.close(cause, refusal, out) else { return };
        let node = attempt.placed.plan.prefill.node;
        let left_out = if cause == Cause::Failed { &mut self.failed } else { &mut self.tried };
        left_out.push(node);
        self.go_on(now, out);
    }

    /// The engine ended the answer for want of room: in its pool for now, or in its context.
    pub(super) fn preempted(&mut self, now: Time, out: &mut Vec<Out>) {
        let busy = Refusal::Busy { retry_after: Span::secs(1) };
        let Some(Attempt { mut placed, resumed, .. }) = self.close(Cause::Preempted, busy, out)
        else {
            return;
        };
        let node = placed.plan.prefill.node;
        if resumed == count(&self.answered) {
            self.tried.push(node);
        } else if self.state_of(&placed) == Some(MemberState::Draining) {
            // The router leaves that node out, but it finishes what no other can.
            let mut prompt = self.continued();
            placed.plan.sources.clear();
            let placed = self.place(&mut prompt, &[], now).unwrap_or_else(|_| placed.into());
            return self.open(prompt, placed, now, out);
        }
        self.go_on(now, out);
    }

    pub(super) fn refused(&mut self, refusal: Refusal, now: Time, out: &mut Vec<Out>) {
        let started = self.sources.is_some();
        let cause = match refusal {
            Refusal::Gone => Cause::Gone,
            Refusal::Failed(_) => Cause::Failed,
            Refusal::Crashed(_) => {
                self.crashes = (self.crashes + 1).min(ALONE_AFTER);
                self.context.crashes.note(&self.prompt, 0, self.crashes, now, REMEMBERED);
                Cause::Crashed
            }
            Refusal::Banned { retry_after } => {
                self.context.crashes.note(&self.prompt, 0, ALONE_AFTER + 1, now, retry_after);
                return self.fail(refusal, out);
            }
            // A new request tries one other place, so that an overload does not multiply.
            Refusal::Busy { .. } if started || !self.bounced => Cause::Busy,
            Refusal::TooLong { .. } if started => {
                return self.finish(FinishReason::ContextFull, count(&self.answered), out);
            }
            Refusal::Unsupported(_) if !self.answered.is_empty() => return self.restart(now, out),
            _ => return self.fail(refusal, out),
        };
        self.set_back(cause, refusal, now, out);
    }

    /// The engine cannot continue the answer. It begins again if the client has seen none of it; otherwise
    /// the client learns what interrupted it, which is worth a retry.
    fn restart(&mut self, now: Time, out: &mut Vec<Out>) {
        if !self.route.may_restart || self.restarts >= RESTARTS_MAX {
            return self.fail(self.refusal.clone().unwrap_or(Refusal::Gone), out);
        }
        self.restarts += 1;
        self.close_both(out);
        self.answered.clear();
        self.go_on(now, out);
    }

    pub(super) fn bounce(&mut self, answer: ServeAnswer, now: Time, out: &mut Vec<Out>) {
        if self.is_on_behalf() {
            self.end(out);
            return out.push(Out::Answer(answer));
        }
        if self.bounced {
            return self.refused(Refusal::Gone, now, out);
        }
        let busy = Refusal::Busy { retry_after: Span::secs(1) };
        let Some(attempt) = self.close(Cause::Busy, busy, out) else { return };
        self.busy.push(attempt.placed.plan.prefill.node);
        self.go_on(now, out);
    }

    /// The state of the node of a placement; `None` if it has restarted or is forgotten.
    fn state_of(&self, placed: &Placed) -> Option<MemberState> {
        let target = placed.plan.prefill;
        let node = self.context.loads.node(&target.node)?;
        (node.view.incarnation == target.incarnation).then_some(node.view.state)
    }

    /// Whether the node of a placement still offers its engine.
    fn is_offered(&self, placed: &Placed) -> bool {
        let target = placed.plan.prefill;
        let node = self.context.loads.node(&target.node);
        node.is_some_and(|node| node.view.engines.iter().any(|it| it.engine == target.engine))
    }

    /// Leaves an engine that is being removed, or a node that drains or seems gone, if there is a better
    /// place. The stream of a node that is gone would take seconds to time out.
    pub(super) fn look_at_node(&mut self, now: Time, out: &mut Vec<Out>) {
        let Some(attempt) = &self.attempt else { return };
        let node = attempt.placed.plan.prefill.node;
        let mut avoid = self.context.loads.doubted(now);
        let (state, offered) = (self.state_of(&attempt.placed), self.is_offered(&attempt.placed));
        let lives = matches!(state, Some(MemberState::Alive | MemberState::Draining));
        let seems_gone = node != self.context.me && (!lives || avoid.contains(&node));
        let silent = if seems_gone { attempt.silent.saturating_add(1) } else { 0 };
        let harmless = attempt.retry || self.losses.len() + 1 < LOSSES_MAX;
        self.looks += u32::from(attempt.retry);
        self.attempt.iter_mut().for_each(|attempt| attempt.silent = silent);
        let cause = match state {
            _ if self.is_on_behalf() => return,
            Some(MemberState::Draining) => Cause::Drained,
            // A mere suspicion does not end a request.
            _ if silent >= 2 && harmless => Cause::Lost,
            Some(MemberState::Alive) if !offered => Cause::Drained,
            _ => return,
        };
        // Another engine of the same node may take over from one that is being removed.
        avoid.extend((cause == Cause::Lost).then_some(node));
        let mut prompt = self.continued();
        if let Ok(placed) = self.place(&mut prompt, &avoid, now)
            && self.close(cause, Refusal::Gone, out).is_some()
        {
            self.open(prompt, placed, now, out);
        }
    }
}
