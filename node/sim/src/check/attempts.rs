//! A request has one attempt at a time, and every attempt that it opens ends.

use std::collections::BTreeSet;
use wiring::request::ask::Out;

/// The requests that have an open attempt, by node and number.
#[derive(Default)]
pub(super) struct Attempts(BTreeSet<(usize, u64)>);

impl Attempts {
    /// What a request did in one step, and whether that was its last.
    pub(super) fn step(
        &mut self,
        ask: (usize, u64),
        out: &[Out],
        over: bool,
    ) -> Result<(), String> {
        for effect in out {
            match effect {
                Out::Open(_) if !self.0.insert(ask) => {
                    return Err("an attempt is opened while the one before is open".into());
                }
                Out::Close if !self.0.remove(&ask) => {
                    return Err("an attempt is closed twice".into());
                }
                _ => {}
            }
        }
        if over && self.0.contains(&ask) {
            return Err("a request has ended and left its attempt open".into());
        }
        Ok(())
    }

    pub(super) fn host_gone(&mut self, host: usize) {
        self.0.retain(|(h, _)| *h != host);
    }
}
