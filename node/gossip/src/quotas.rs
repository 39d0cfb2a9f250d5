//! What tenants have used of their quotas in the whole cluster.
//!
//! Each node counts the requests that enter through it, and tells its site; a gateway tells the sum to other sites.
//! Counts travel with the time for which they still hold, so clocks need not agree, and those of a dead node expire by themselves.

use protocol::id::{Incarnation, NodeId, TenantId};
use protocol::tenant::{Amounts, Standing, Used};
use protocol::time::{Span, Time};
use std::collections::BTreeMap;

const WINDOW: Span = Span::secs(60);
/// Uses within this time are counted together, and expire with the last of them.
const SLOT: Span = Span::secs(5);
/// Another node's running requests count for so long after it has told them.
const RUNNING_HOLDS: Span = Span::secs(3);
/// Unchanged counts are told again after this, because frames can be lost and nodes restart.
const REPEAT_AFTER: Span = Span::secs(1);
/// What a client that has too many requests running is told to wait.
const CONCURRENCY_RETRY: Span = Span::secs(1);

/// One tenant's use through one run of a node.
#[derive(Debug, Default)]
struct Counts {
    running: u32,
    /// Each with its expiry, earliest first.
    recent: Vec<(Time, [u64; 3])>,
    told: Time,
}

/// Who has told some counts.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Teller {
    /// One run of a node of this site.
    Node(NodeId, Incarnation),
    /// Another site.
    Site(String),
}

#[derive(Debug, Default)]
struct Tenant {
    own: Counts,
    has_changed: bool,
    others: BTreeMap<Teller, Counts>,
}

fn add(sums: &mut [u64; 3], amounts: [u64; 3]) {
    sums.iter_mut().zip(amounts).for_each(|(sum, more)| *sum = sum.saturating_add(more));
}

impl Tenant {
    fn add(&mut self, now: Time, amounts: [u64; 3]) {
        let (end, recent) = (now + WINDOW, &mut self.own.recent);
        let slot = recent.pop_if(|(last, _)| last.0 / SLOT.0 == end.0 / SLOT.0);
        let mut sums = slot.unwrap_or_default().1;
        add(&mut sums, amounts);
        recent.push((end, sums));
        self.has_changed = true;
    }

    fn running(&self, now: Time) -> u64 {
        let others = self.others.values().filter(|it| now < it.told + RUNNING_HOLDS);
        others.chain([&self.own]).map(|it| u64::from(it.running)).sum()
    }

    /// Against the quota of one of the three amounts that are counted by the minute.
    fn standing(&self, now: Time, kind: usize, limit: u64) -> Standing {
        let uses = || {
            let all = self.others.values().chain([&self.own]).flat_map(|it| &it.recent);
            all.filter_map(|(end, amounts)| Some((end.since(now), *amounts.get(kind)?)))
                .filter(|(left, amount)| *left > Span::ZERO && *amount > 0)
        };
        let mut used = uses().fold(0u64, |sum, (_, amount)| sum.saturating_add(amount));
        let remaining = limit.saturating_sub(used);
        let retry_after = (remaining == 0).then(|| {
            let mut uses: Vec<_> = uses().collect();
            uses.sort_unstable();
            let frees = uses.into_iter().find(|(_, amount)| {
                used = used.saturating_sub(*amount);
                used < limit
            });
            frees.map_or(WINDOW, |(left, _)| left)
        });
        let reset = uses().map(|(left, _)| left).max().unwrap_or_default();
        Standing { limit, remaining, reset, retry_after }
    }
}

/// One node's knowledge of the tenants that have a quota.
#[derive(Debug, Default)]
pub struct Quotas(BTreeMap<TenantId, Tenant>);

impl Quotas {
    /// Counts a request as running, unless one of the answer's quotas refuses it. Tokens are counted as they come,
    /// so a request is admitted while any are left.
    pub fn admit(
        &mut self,
        now: Time,
        tenant: &TenantId,
        limits: Amounts<Option<u64>>,
    ) -> Amounts<Option<Standing>> {
        let tenant = self.0.entry(tenant.clone()).or_default();
        let [requests, computed, generated, concurrency] = limits;
        let [mut requests, computed, generated] = [(0, requests), (1, computed), (2, generated)]
            .map(|(kind, limit)| limit.map(|limit| tenant.standing(now, kind, limit)));
        let mut concurrency = concurrency.map(|limit| {
            let remaining = limit.saturating_sub(tenant.running(now));
            let retry_after = (remaining == 0).then_some(CONCURRENCY_RETRY);
            Standing { limit, remaining, reset: Span::ZERO, retry_after }
        });
        let all = [requests, computed, generated, concurrency];
        if all.iter().flatten().all(|it| it.retry_after.is_none()) {
            tenant.add(now, [1, 0, 0]);
            tenant.own.running += 1;
            requests.iter_mut().for_each(|it| it.reset = WINDOW);
            requests.iter_mut().chain(&mut concurrency).for_each(|it| it.remaining -= 1);
        }
        [requests, computed, generated, concurrency]
    }

    /// Counts tokens of an admitted request.
    pub fn charge(&mut self, now: Time, tenant: &TenantId, computed: u64, generated: u64) {
        if let Some(tenant) = self.0.get_mut(tenant) {
            tenant.add(now, [0, computed, generated]);
        }
    }

    /// An admitted request has ended, in whatever way.
    pub fn release(&mut self, tenant: &TenantId) {
        if let Some(tenant) = self.0.get_mut(tenant) {
            tenant.own.running = tenant.own.running.saturating_sub(1);
            tenant.has_changed = true;
        }
    }

    /// Takes the counts of others.
    pub fn hear(&mut self, now: Time, from: &Teller, all: Vec<Used>) {
        let slots = (WINDOW.0 / SLOT.0) as usize + 2;
        for Used { tenant, running, recent } in all {
            let recent = recent.into_iter().take(slots);
            let recent = recent.map(|(left, amounts)| (now + left.min(WINDOW), amounts)).collect();
            let counts = Counts { running, recent, told: now };
            self.0.entry(tenant).or_default().others.insert(from.clone(), counts);
        }
    }

    /// What the others are to be told now. Also forgets what has expired.
    pub fn report(&mut self, now: Time) -> Vec<Used> {
        let mut report = Vec::new();
        self.0.retain(|name, Tenant { own, has_changed, others }| {
            own.recent.retain(|(end, _)| now < *end);
            others.retain(|_, it| now < it.told + WINDOW);
            let is_used = own.running > 0 || !own.recent.is_empty();
            if std::mem::take(has_changed) || is_used && own.told + REPEAT_AFTER <= now {
                own.told = now;
                let recent = own.recent.iter().map(|(end, it)| (end.since(now), *it)).collect();
                report.push(Used { tenant: name.clone(), running: own.running, recent });
            }
            is_used || !others.is_empty()
        });
        report
    }

    /// What this site has used.
    pub fn of_site(&self, now: Time) -> Vec<Used> {
        let sum = |(name, tenant): (&TenantId, &Tenant)| {
            let here = tenant.others.iter().filter(|(by, _)| matches!(by, Teller::Node(..)));
            let others = here.map(|(_, it)| (it, now < it.told + RUNNING_HOLDS));
            let (mut running, mut slots) = (0u32, BTreeMap::<u64, (Span, [u64; 3])>::new());
            for (counts, runs) in others.chain([(&tenant.own, true)]) {
                running = running.saturating_add(counts.running * u32::from(runs));
                for (end, amounts) in counts.recent.iter().filter(|(end, _)| now < *end) {
                    let (left, sums) = slots.entry(end.0 / SLOT.0).or_default();
                    *left = end.since(now).max(*left);
                    add(sums, *amounts);
                }
            }
            Used { tenant: name.clone(), running, recent: slots.into_values().collect() }
        };
        self.0.iter().map(sum).filter(|it| it.running > 0 || !it.recent.is_empty()).collect()
    }

    /// Whether there is nothing to tell or to forget.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests;
