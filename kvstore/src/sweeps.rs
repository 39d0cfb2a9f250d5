//! When a member sweeps its bucket. Members take turns: each sweep is noted in the bucket as it begins.

use protocol::time::{Span, Time};

/// A member sweeps if none has begun to for so long. Each looks after a random pause of up to `LOOK_EVERY`.
const SWEEP_AFTER: Span = Span::secs(50 * 60);
const LOOK_EVERY: Span = Span::secs(10 * 60);
/// Pause before the first look, and after a sweep that failed or followed a purge.
const SWEEP_AGAIN: Span = Span::secs(30);

/// Whether to sweep.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sweep {
    /// No.
    NotNow,
    /// Unless a member has begun to within this time.
    Unless(Span),
    /// Yes.
    Now,
}

/// One member's turns.
#[derive(Debug)]
pub struct Sweeps {
    /// The last sweep has failed, or has come right after a purge.
    owed: bool,
    look_at: Time,
}

impl Sweeps {
    /// Begins at time zero. A sweep is `owed` if a purge may have been ordered just before a restart.
    pub fn new(owed: bool) -> Self {
        Self { owed, look_at: Time::ZERO + SWEEP_AGAIN }
    }

    /// `ordered`: a purge has just been ordered here. `open`: the age of the newest purge whose objects may be left.
    pub fn plan(&mut self, now: Time, ordered: bool, open: Option<Span>, random: u8) -> Sweep {
        if ordered || self.owed {
            return if ordered || now >= self.look_at { Sweep::Now } else { Sweep::NotNow };
        }
        // The node that has ordered it may have died, or have another bucket or none.
        if let Some(age) = open.filter(|age| *age >= SWEEP_AGAIN) {
            return Sweep::Unless(age.min(SWEEP_AFTER));
        }
        if now < self.look_at {
            return Sweep::NotNow;
        }
        self.look_at = now + Span(LOOK_EVERY.0 / 255 * u64::from(random));
        Sweep::Unless(SWEEP_AFTER)
    }

    /// A sweep has ended. Returns whether it confirms the purges before it: a write that was under way at a purge may
    /// land after the first sweep.
    pub fn ended(&mut self, now: Time, ordered: bool, is_whole: bool) -> bool {
        (self.owed, self.look_at) = (ordered || !is_whole, now + SWEEP_AGAIN);
        !self.owed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time::ZERO + Span::secs(seconds)
    }

    #[test]
    fn a_purge_is_confirmed_by_the_second_sweep_that_is_whole() {
        let mut sweeps = Sweeps::new(false);
        for (second, ordered, is_whole, confirms) in
            [(0, true, true, false), (30, false, false, false), (60, false, true, true)]
        {
            assert_eq!(sweeps.plan(at(second), ordered, Some(Span::ZERO), 0), Sweep::Now);
            assert_eq!(sweeps.ended(at(second), ordered, is_whole), confirms);
            assert_eq!(sweeps.plan(at(second + 29), false, None, 0), Sweep::NotNow);
        }
        assert_eq!(sweeps.plan(at(90), false, None, 0), Sweep::Unless(SWEEP_AFTER));
    }

    #[test]
    fn the_purge_of_another_node_is_swept_here_if_nobody_has_begun_since() {
        let mut sweeps = Sweeps::new(false);
        assert_eq!(sweeps.plan(at(30), false, None, 255), Sweep::Unless(SWEEP_AFTER));
        assert_eq!(sweeps.plan(at(40), false, Some(Span::secs(4)), 0), Sweep::NotNow);
        let age = Span::secs(34);
        assert_eq!(sweeps.plan(at(70), false, Some(age), 0), Sweep::Unless(age));
        assert_eq!(sweeps.plan(at(90), false, None, 0), Sweep::NotNow);
        assert_eq!(sweeps.plan(at(630), false, None, 0), Sweep::Unless(SWEEP_AFTER));
    }
}
