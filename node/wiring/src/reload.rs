//! Which engines start and stop when the configuration changes. A node's start is the first such change.

use protocol::id::EngineId;

/// The engines of a node, with the settings `S` that they were started with.
#[derive(Debug)]
pub struct Lineup<S> {
    /// In the order of the configuration.
    engines: Vec<(EngineId, S)>,
    /// Numbers are not reused, so that a prompt placed on an engine cannot reach its successor, which may have
    /// another tokenizer.
    next: u16,
}

/// The engines in `start` begin when those in `stop` have ended, and have freed their GPUs and ports.
#[derive(PartialEq, Eq, Debug, Default)]
pub struct Plan<S> {
    /// Removed, changed or failed.
    pub stop: Vec<EngineId>,
    /// Added, changed or tried again.
    pub start: Vec<(EngineId, S)>,
}

impl<S> Default for Lineup<S> {
    fn default() -> Self {
        Self { engines: Vec::new(), next: 0 }
    }
}

impl<S: Clone + PartialEq> Lineup<S> {
    /// The engines in the order of the configuration.
    pub fn ids(&self) -> impl Iterator<Item = EngineId> + '_ {
        self.engines.iter().map(|(id, _)| *id)
    }

    /// Changes to the `desired` engines. One whose settings are still listed goes on, unless it has `failed`.
    pub fn plan(&mut self, desired: &[S], failed: &[EngineId]) -> Plan<S> {
        let (mut running, mut start) = (std::mem::take(&mut self.engines), Vec::new());
        let mut taken: Vec<EngineId> = running.iter().map(|(id, _)| *id).collect();
        for settings in desired {
            let same = running.iter().position(|(id, it)| it == settings && !failed.contains(id));
            let id = same.map(|at| running.remove(at).0).unwrap_or_else(|| {
                while taken.contains(&EngineId(self.next)) {
                    self.next = self.next.wrapping_add(1);
                }
                let id = EngineId(self.next);
                self.next = self.next.wrapping_add(1);
                taken.push(id);
                start.push((id, settings.clone()));
                id
            });
            self.engines.push((id, settings.clone()));
        }
        Plan { stop: running.into_iter().map(|(id, _)| id).collect(), start }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use std::collections::{BTreeMap, BTreeSet};

    #[test]
    fn engines_are_first_numbered_as_they_are_listed_and_a_failed_one_is_tried_again() {
        let mut lineup = Lineup::default();
        let start = lineup.plan(&['a', 'b', 'a'], &[]).start;
        assert_eq!(start, [(EngineId(0), 'a'), (EngineId(1), 'b'), (EngineId(2), 'a')]);
        let plan = lineup.plan(&['a', 'b', 'a'], &[EngineId(0)]);
        assert_eq!(plan, Plan { stop: vec![EngineId(0)], start: vec![(EngineId(3), 'a')] });
    }

    proptest! {
        #[test]
        fn every_plan_reaches_the_desired_engines_with_the_fewest_restarts(
            files in vec(vec(0..4u8, 0..6), 1..8),
            next in prop_oneof![Just(0), Just(u16::MAX - 3)],
        ) {
            let (mut lineup, mut running) = (Lineup { next, ..Lineup::default() }, BTreeMap::new());
            let mut used = BTreeSet::new();
            for desired in files {
                let Plan { stop, start } = lineup.plan(&desired, &[]);
                let stopped: Vec<u8> = stop.iter().map(|id| running.remove(id).unwrap()).collect();
                prop_assert!(start.iter().all(|(id, it)| !stopped.contains(it) && used.insert(*id)));
                running.extend(start);
                prop_assert_eq!(running.len(), desired.len());
                prop_assert_eq!(lineup.ids().map(|id| running[&id]).collect::<Vec<_>>(), desired);
            }
        }
    }
}
