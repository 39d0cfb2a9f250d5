//! Steps: who runs, what is computed, what comes of it.

use super::{End, Place, Scheduler};
use crate::sequence::Pause;
use crate::share::Prompt;
use crate::{Choice, Compute, Out, Part, Sequence};
use protocol::op::EngineEvent;
use protocol::prompt::{FinishReason, Refusal, Started, StreamItem};
use protocol::time::{Span, Time};

/// What to do next.
enum Next {
    Step,
    /// Nobody can go on: all lack slots and were told repeatedly that there are none. The youngest
    /// of the lowest priority has to end so that the others get its slots.
    Stuck(Place),
    Idle,
}

impl<C: Compute> Scheduler<C> {
    /// Begins the next step, when somebody can go on.
    pub(super) fn plan(&mut self, now: Time, out: &mut Vec<Out>) {
        // The reader of a token that was chosen late must not wait for a step.
        if self.choose(now, out) {
            return self.changed(now);
        }
        self.admit(now);
        self.ask_for_room(now, out);
        match self.next(now) {
            Next::Step => self.begin_step(now),
            Next::Stuck(place) => {
                self.end(now, place, End::Finished(FinishReason::ContextFull, 0), out);
                self.changed(now);
            }
            Next::Idle => {
                self.step_ended = None;
                let ends = self.running.values_mut().filter_map(|entry| entry.0.pause_ends(now));
                self.wake = ends.min().map(|time| time.max(Time(now.0 + 1)));
            }
        }
    }

    /// Lets waiting sequences run while there is a batch slot.
    fn admit(&mut self, now: Time) {
        while self.running.len() < self.config.max_batch as usize {
            let Some((place, mut entry)) = self.waiting.pop_first() else { return };
            entry.0.queued = now.since(place.arrived);
            self.slots.hold(entry.0.slots());
            self.running.insert(place, entry);
            self.reporter.changed();
        }
    }

    fn ask_for_room(&mut self, now: Time, out: &mut Vec<Out>) {
        for entry in self.running.values_mut() {
            if let Some(blocks) = entry.0.room_wanted(now) {
                out.push(Out::Event(EngineEvent::NeedSlots { lease: entry.0.lease, blocks }));
            }
        }
    }

    /// Gives sequences their parts of the next step: one token to each that decodes, and to prompts
    /// their shares of what is left.
    fn next(&mut self, now: Time) -> Next {
        let (mut prompts, mut prefilling) = (Vec::new(), Vec::new());
        let (mut decoding, mut stuck) = (0, Vec::new());
        let running = self.running.len();
        for (place, entry) in &mut self.running {
            let sequence = &mut entry.0;
            match sequence.pause(now) {
                Some(Pause::Stuck) => stuck.push(*place),
                Some(_) => {}
                None if sequence.is_prefilling() => {
                    prompts.push(Prompt {
                        priority: place.priority.0,
                        number: place.number,
                        context: sequence.first_needed(),
                        left: sequence.left(),
                    });
                    prefilling.push(sequence);
                }
                None => {
                    sequence.in_step = Some(sequence.decode());
                    decoding += 1;
                }
            }
        }
        if decoding == 0 && prompts.is_empty() {
            let last = stuck.last().filter(|_| stuck.len() == running);
            return last.map_or(Next::Idle, |place| Next::Stuck(*place));
        }
        let room = (self.config.max_batched_tokens as usize).saturating_sub(decoding);
        for (index, tokens) in self.shares.deal(&prompts, decoding > 0, room, &self.compute.costs())
        {
            if let Some(sequence) = prefilling.get_mut(index) {
                sequence.in_step = sequence.chunk(tokens);
            }
        }
        Next::Step
    }

    fn begin_step(&mut self, now: Time) {
        let mut parts = Vec::with_capacity(self.running.len());
        for entry in self.running.values_mut() {
            let (sequence, state) = &mut **entry;
            let Some(chunk) = sequence.in_step else { continue };
            for slot in sequence.written(&chunk) {
                self.slots.begin(slot, sequence.lease, &mut self.stats);
            }
            parts.push(Part { sequence, state, chunk });
        }
        let takes = self.compute.run(&mut parts);
        self.shares.took(takes.as_ms(), &self.compute.costs());
        let late = self
            .step_ended
            .map_or(Span::ZERO, |ended| now.since(ended))
            .min(self.compute.catch_up());
        self.step_ends = Some(Time((now + takes).0.saturating_sub(late.0)));
    }

    /// Tells the blocks and tokens that the step brought.
    pub(super) fn end_step(&mut self, now: Time, out: &mut Vec<Out>) {
        self.step_ended = self.step_ends.take();
        self.changed(now);
        let block = self.block();
        let mut gone = Vec::new();
        for (place, entry) in &mut self.running {
            let sequence = &mut entry.0;
            let Some(chunk) = sequence.in_step.take() else { continue };
            sequence.next = chunk.last + 1;
            for index in sequence.versions.len()..sequence.next / block {
                let Some(slot) = sequence.slot(index) else { break };
                if !sequence.is_present(index) {
                    let (lease, tokens) = (sequence.lease, sequence.block_tokens(index).to_vec());
                    self.slots.seal(slot, lease, &mut self.stats);
                    out.push(Out::Event(EngineEvent::Sealed {
                        lease,
                        index: index as u32,
                        tokens,
                    }));
                }
                sequence.versions.push(self.slots.version(slot));
            }
            gone.extend(sequence.gone.then_some(*place));
            self.staging.save((&self.config.spec, &self.compute), entry, false, out);
        }
        gone.into_iter().for_each(|place| self.end(now, place, End::Gone, out));
        self.choose(now, out);
        self.ask_for_room(now, out);
    }

    /// Asks for the next token of each sequence that needs one; whether anything came of it.
    fn choose(&mut self, now: Time, out: &mut Vec<Out>) -> bool {
        let (mut chosen, mut ended) = (false, Vec::new());
        for (place, entry) in self.running.iter_mut().filter(|(_, entry)| entry.0.wants_token()) {
            let (sequence, state) = &mut **entry;
            let choice = self.compute.choose(sequence, state);
            chosen |= choice != Choice::Later;
            ended.extend(deliver(now, sequence, choice, out).map(|end| (*place, end)));
        }
        ended.into_iter().for_each(|(place, end)| self.end(now, place, end, out));
        chosen
    }
}

/// Hands a choice to the sequence and its reader; tells if that ends it.
fn deliver(now: Time, sequence: &mut Sequence, choice: Choice, out: &mut Vec<Out>) -> Option<End> {
    let picked = match choice {
        Choice::Later => return None,
        Choice::Fail(why) => return Some(End::Failed(Refusal::Failed(why))),
        Choice::End => None,
        Choice::Token(picked) => Some(picked),
    };
    let lease = sequence.lease;
    if !std::mem::replace(&mut sequence.started, true) {
        let started = Started {
            serving_node: sequence.serving_node,
            prompt: sequence.sources(),
            queued: sequence.queued,
        };
        out.push(Out::Item(lease, StreamItem::Started(started)));
    }
    let Some(picked) = picked else { return Some(stopped(sequence)) };
    if sequence.limits.stop_tokens.contains(&picked.token) {
        return Some(End::Finished(FinishReason::Stop(picked.token), 1));
    }
    let (last, joined) = (picked.last, picked.joined);
    sequence.push(picked, now);
    if !joined {
        out.extend(sequence.items().map(|item| Out::Item(lease, item)));
    }
    if last {
        return Some(stopped(sequence));
    }
    let reason = match sequence.generated() >= sequence.limits.max_tokens as usize {
        true => FinishReason::Length,
        false => FinishReason::ContextFull,
    };
    sequence.is_full().then_some(End::Finished(reason, 0))
}

/// The end of an answer that its constraint ends: as if the model had said so, where there is room.
fn stopped(sequence: &Sequence) -> End {
    let token = sequence.limits.stop_tokens.first().copied().unwrap_or_default();
    End::Finished(FinishReason::Stop(token), u32::from(!sequence.is_full()))
}
