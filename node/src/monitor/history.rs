//! The last hour of a node's requests and fetches. It goes by age, so the nodes' clocks need not agree.

use super::series::by_source;
use frontend::{Histogram, Record};
use protocol::id::NodeId;
use protocol::time::Time;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// Seconds of a slot, and of all.
pub(crate) const SLOT_S: u32 = 5;
pub(crate) const HOUR_S: u32 = 3600;
/// Steps of a plot.
pub(crate) const STEPS: usize = 60;

/// Of the requests that ended in some time.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize, Debug, Default)]
#[serde(default)]
pub(crate) struct Sums {
    pub(crate) requests: u64,
    pub(crate) errors: u64,
    /// Those with targets that missed and met them.
    pub(crate) targets: [u64; 2],
    /// Tokens by source.
    pub(crate) prompt: [u64; 5],
    pub(crate) output: u64,
    pub(crate) ttft: Histogram,
}

impl Sums {
    pub(crate) fn add(&mut self, other: &Self) {
        let own = [&mut self.requests, &mut self.errors, &mut self.output]
            .into_iter()
            .chain(&mut self.targets)
            .chain(&mut self.prompt);
        let more = [other.requests, other.errors, other.output]
            .into_iter()
            .chain(other.targets)
            .chain(other.prompt);
        own.zip(more).for_each(|(own, more)| *own = own.saturating_add(more));
        self.ttft.add(&other.ttft);
    }
}

#[derive(Default)]
struct Slot {
    number: u64,
    /// Boxed, because a node of the map has room for eleven values and most slots have one.
    classes: BTreeMap<String, Box<Sums>>,
    /// Bytes by their source.
    fetched: BTreeMap<NodeId, u64>,
}

/// The last [`STEPS`] steps.
#[derive(Serialize, Deserialize, Default)]
#[serde(default)]
pub(crate) struct Window {
    /// By age. They leave out the slot that is not over, and so do not fall at their end.
    pub(crate) steps: BTreeMap<usize, Sums>,
    pub(crate) classes: BTreeMap<String, Sums>,
    /// Bytes of blocks by their source's id.
    pub(crate) fetched: BTreeMap<String, u64>,
}

/// Slots in which nothing has happened are left out.
#[derive(Default)]
pub(crate) struct History(VecDeque<Slot>);

fn number(time: Time) -> u64 {
    time.0 / 1_000_000_000 / u64::from(SLOT_S)
}

impl History {
    fn slot(&mut self, now: Time) -> &mut Slot {
        let number = number(now);
        if self.0.front().is_none_or(|it| it.number < number) {
            self.0.truncate((HOUR_S / SLOT_S) as usize);
            self.0.push_front(Slot { number, ..Slot::default() });
        }
        &mut self.0[0]
    }

    pub(super) fn add(&mut self, now: Time, record: &Record) {
        let (errors, met) =
            (record.ended.is_some_and(|it| it.is_error()).into(), record.has_met_targets());
        let (targets, prompt) =
            ([false, true].map(|it| (met == Some(it)).into()), by_source(&record.prompt));
        let mut sums = Sums {
            requests: 1,
            errors,
            targets,
            prompt,
            output: record.output.into(),
            ..Sums::default()
        };
        record.ttft.inspect(|time| sums.ttft.observe(*time, 1));
        let classes = &mut self.slot(now).classes;
        match classes.get_mut(&record.class) {
            Some(all) => all.add(&sums),
            None => drop(classes.insert(record.class.clone(), Box::new(sums))),
        }
    }

    pub(crate) fn add_fetched(&mut self, now: Time, from: NodeId, bytes: u64) {
        *self.slot(now).fetched.entry(from).or_default() += bytes;
    }

    pub(crate) fn window(&self, now: Time, step_s: u32) -> Window {
        let (mut window, mut fetched) = (Window::default(), BTreeMap::<_, u64>::new());
        for slot in &self.0 {
            let step = number(now)
                .checked_sub(slot.number + 1)
                .map(|age| (age / u64::from((step_s / SLOT_S).max(1))) as usize);
            if step >= Some(STEPS) {
                break;
            }
            for (class, sums) in &slot.classes {
                window.classes.entry(class.clone()).or_default().add(sums);
                step.inspect(|step| window.steps.entry(*step).or_default().add(sums));
            }
            slot.fetched
                .iter()
                .for_each(|(from, bytes)| *fetched.entry(from).or_default() += bytes);
        }
        let name = |from: &NodeId| {
            if *from == protocol::kv::BUCKET { "bucket".into() } else { from.to_string() }
        };
        Window {
            fetched: fetched.into_iter().map(|(from, bytes)| (name(from), bytes)).collect(),
            ..window
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::time::Span;

    #[test]
    fn a_window_has_whole_steps_by_age_and_totals_up_to_now_and_an_hour_is_kept() {
        let (mut history, at) = (History::default(), |seconds| Time::ZERO + Span::secs(seconds));
        for second in 0..=7202 {
            history.slot(at(second)).classes.entry("a".into()).or_default().requests += 1;
        }
        assert!(history.0.len() <= 721);
        for step_s in [5, 60] {
            let window = history.window(at(7202), step_s);
            assert!(window.steps.values().map(|it| it.requests).eq([u64::from(step_s); STEPS]));
            assert_eq!(window.classes["a"].requests, u64::from(step_s) * 60 + 3);
        }
        assert_eq!(history.window(at(7300), 5).steps.keys().next(), Some(&19));
        assert!(history.window(at(20_000), 60).classes.is_empty());
    }
}
