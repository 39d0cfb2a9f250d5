//! The patience that a tenant's clients show by leaving. A timeout ends many requests at the same age
//! and at different times; people who cancel, and a script that is killed, do not.

use protocol::id::TenantId;
use protocol::prompt::Patience;
use protocol::time::{Span, Time};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Of so many of the last leaves, so many must be at about the same age.
const REMEMBERED: usize = 8;
const ALIKE: usize = 5;
/// The share by which those ages may differ.
const TOLERANCE: f64 = 0.1;
/// No timeout is shorter than this, and the leaves must be spread over this time.
const LEAST: Span = Span::secs(1);
/// A leave counts for so long.
const VALID_FOR: Span = Span::secs(60);

#[derive(Clone, Copy, Debug)]
struct Leave {
    at: Time,
    age: Span,
    /// It had its first token.
    started: bool,
}

#[derive(Debug, Default)]
pub(super) struct Leaves(Mutex<BTreeMap<TenantId, VecDeque<Leave>>>);

impl Leaves {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<TenantId, VecDeque<Leave>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn left(&self, tenant: &TenantId, age: Span, started: bool, now: Time) {
        if age >= LEAST {
            let mut all = self.lock();
            all.retain(|_, leaves| leaves.iter().any(|it| now.since(it.at) < VALID_FOR));
            let leaves = all.entry(tenant.clone()).or_default();
            leaves.truncate(REMEMBERED - 1);
            leaves.push_front(Leave { at: now, age, started });
        }
    }

    /// A client has waited so long for its first token, or for the `whole` answer, which disproves shorter timeouts.
    pub(super) fn stayed(&self, tenant: &TenantId, age: Span, whole: bool) {
        let outlasted = |it: &Leave| age.as_ms() > it.age.as_ms() * (1.0 + TOLERANCE);
        if age >= LEAST
            && let Some(leaves) = self.lock().get_mut(tenant)
        {
            leaves.retain(|it| !outlasted(it) || whole && !it.started);
        }
    }

    pub(super) fn patience(&self, tenant: &TenantId, now: Time) -> Patience {
        let all = self.lock();
        let leaves =
            all.get(tenant).into_iter().flatten().filter(|it| now.since(it.at) < VALID_FOR);
        let timeout = |one: &Leave| {
            let is_alike =
                |it: &&Leave| (it.age.as_ms() / one.age.as_ms() - 1.0).abs() <= TOLERANCE;
            let mut alike = leaves.clone().filter(is_alike);
            let spread = alike.clone().next()?.at.since(alike.clone().next_back()?.at);
            (alike.clone().count() >= ALIKE && spread >= LEAST).then(|| Patience {
                first_token: Some(one.age),
                answer: alike.any(|it| it.started).then_some(one.age),
            })
        };
        leaves.clone().find_map(timeout).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After leaves at these seconds, each with its age in milliseconds.
    fn after(leaves: &[(u64, u64)]) -> Leaves {
        let all = Leaves::default();
        for (second, age) in leaves {
            all.left(
                &TenantId::local(),
                Span::millis(*age),
                false,
                Time::ZERO + Span::secs(*second),
            );
        }
        all
    }

    fn learned(leaves: &Leaves, second: u64) -> Option<Span> {
        leaves.patience(&TenantId::local(), Time::ZERO + Span::secs(second)).first_token
    }

    #[test]
    fn a_timeout_is_learned_until_it_is_old_or_disproved() {
        let leaves = after(&[(6, 5010), (7, 4990), (8, 1500), (8, 5020), (9, 5005), (10, 5000)]);
        assert_eq!((learned(&leaves, 10), learned(&leaves, 70)), (Some(Span::secs(5)), None));
        leaves.stayed(&TenantId::local(), Span::secs(7), false);
        assert_eq!(learned(&leaves, 10), None);
    }

    #[test]
    fn people_who_cancel_and_a_script_that_is_killed_show_no_timeout() {
        assert_eq!(
            learned(&after(&[(1, 1000), (2, 2000), (3, 3500), (4, 5000), (5, 8000)]), 9),
            None
        );
        assert_eq!(learned(&after(&[(9, 5000); 8]), 9), None);
    }
}
