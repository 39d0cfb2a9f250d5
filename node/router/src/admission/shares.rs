//! What tenants are guaranteed.

use super::{Arrival, Queue};
use protocol::id::RequestId;
use std::collections::BTreeMap;

/// Requests and their uncached tokens, for each tenant with a share.
type Usage = BTreeMap<usize, (u64, u64)>;

fn usage<'a>(arrivals: impl Iterator<Item = &'a Arrival>) -> Usage {
    let mut usage = Usage::new();
    for (share, tokens) in arrivals.filter_map(|it| Some((it.share?, it.uncached))) {
        let used = usage.entry(share.tenant).or_default();
        *used = (used.0 + 1, used.1 + u64::from(tokens));
    }
    usage
}

impl Queue {
    pub(super) fn running_by_tenant(&self) -> Usage {
        usage(self.running.values().map(|it| &it.arrival))
    }

    /// Whether a request's tenant runs at most its share, with so many more requests.
    pub(super) fn is_within_share(&self, arrival: &Arrival, running: &Usage, more: u64) -> bool {
        arrival.share.is_some_and(|share| {
            running.get(&share.tenant).map_or(0, |used| used.0) + more
                <= share.of(self.config.window.into())
        })
    }

    /// The lowest class of those that are not within a share, or else of all.
    pub(super) fn first_to_shed(&self) -> Option<RequestId> {
        let waiting = usage(self.waiting.values().map(|it| &it.arrival));
        let is_safe = |id: &RequestId| {
            let share = self.waiting.get(id)?.arrival.share?;
            let (requests, tokens) = *waiting.get(&share.tenant)?;
            let within = requests <= share.of(self.config.max_waiting as u64)
                && tokens <= share.of(self.config.max_waiting_tokens);
            within.then_some(())
        };
        let lowest = || self.classes.values().copied();
        lowest().find(|id| is_safe(id).is_none()).or_else(|| lowest().next())
    }
}
