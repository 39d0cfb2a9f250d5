//! Tokens by day, tenant and API key. The entry node counts them, keeps them on disk and copies them
//! to two other members; a report takes the highest count that any member has.

use crate::clock::Clock;
use crate::node::Node;
use crate::startup::get;
use common::CliError;
use protocol::id::{NodeId, TenantId};
use protocol::kv::{Call, Usage, UsageKey};
use protocol::prompt::StreamItem;
use protocol::wire;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tiers::Records;

const KEEP_EVERY: Duration = Duration::from_secs(2);
const COPIES: usize = 2;
const PAGE: usize = 16_384;

#[derive(Default)]
pub(crate) struct Counts {
    pub(crate) all: BTreeMap<UsageKey, [u64; 4]>,
    /// Changed since they were last written.
    dirty: BTreeSet<UsageKey>,
}

#[derive(Default)]
pub(crate) struct UsageLedger(Mutex<Counts>);

/// Comes before all keys of a day.
pub(crate) fn before(day: u32) -> UsageKey {
    UsageKey {
        day,
        tenant: TenantId(String::new()),
        key: String::new(),
        node: NodeId([0; 32]),
        boot: 0,
    }
}

fn today() -> u32 {
    (Clock::unix().0 / 86_400) as u32
}

impl UsageLedger {
    pub(crate) fn load(records: &Records) -> Result<Self, CliError> {
        let mut counts = Counts::default();
        for key in records.keys("usage").unwrap_or_default() {
            counts.all.extend(get::<Usage>(records, "usage", &key)?);
        }
        Ok(Self(Mutex::new(counts)))
    }

    pub(crate) fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, key: UsageKey, by: [u64; 4], how: fn(u64, u64) -> u64) {
        let mut counts = self.counts();
        let row = counts.all.entry(key.clone()).or_default();
        let new = std::array::from_fn(|at| how(row[at], by[at]));
        if std::mem::replace(row, new) != new {
            counts.dirty.insert(key);
        }
    }

    pub(crate) fn merge(&self, rows: Vec<Usage>) {
        rows.into_iter().for_each(|(key, counts)| self.change(key, counts, u64::max));
    }

    /// The next rows after a key, up to a day.
    pub(crate) fn page(&self, after: &UsageKey, last: u32) -> Vec<Usage> {
        let counts = self.counts();
        let rows = counts.all.range((Bound::Excluded(after), Bound::Unbounded));
        rows.take_while(|(key, _)| key.day <= last)
            .take(PAGE)
            .map(|(key, row)| (key.clone(), *row))
            .collect()
    }

    /// Writes what has changed; blocks. Returns the days of this node's own rows among that.
    pub(crate) fn save(&self, records: &Records, me: NodeId) -> BTreeSet<u32> {
        let mut counts = self.counts();
        let dirty = std::mem::take(&mut counts.dirty);
        let encode = |key: &UsageKey| {
            Some((wire::encode(key).ok()?, wire::encode(&(key, counts.all.get(key)?)).ok()?))
        };
        let rows: Vec<_> = dirty.iter().filter_map(encode).collect();
        drop(counts);
        let days = dirty.iter().filter(|key| key.node == me).map(|key| key.day).collect();
        if !rows.is_empty()
            && records.apply("usage", rows.into_iter().map(|(key, row)| (key, Some(row)))).is_err()
        {
            self.counts().dirty.extend(dirty);
        }
        days
    }
}

/// Counts one request, also if its client leaves early.
pub(crate) struct Meter {
    node: Arc<Node>,
    key: Option<UsageKey>,
    counts: [u64; 4],
}

impl Meter {
    /// Counts nothing without a key's name.
    pub(crate) fn new(node: &Arc<Node>, tenant: TenantId, key: Option<String>) -> Self {
        let key = key.map(|key| UsageKey {
            day: today(),
            tenant,
            key,
            node: node.id,
            boot: node.incarnation.counter,
        });
        Self { node: node.clone(), key, counts: [0; 4] }
    }

    pub(crate) fn item(&mut self, item: &StreamItem) {
        match item {
            StreamItem::Started(it) => {
                self.counts = [1, it.prompt.cached().into(), it.prompt.computed.into(), 0];
            }
            StreamItem::Tokens(tokens) => self.counts[3] += tokens.len() as u64,
            StreamItem::Finished(it) => {
                self.counts = [
                    1,
                    it.prompt.cached().into(),
                    it.prompt.computed.into(),
                    it.output_tokens.into(),
                ];
                self.close();
            }
            _ => {}
        }
    }

    fn close(&mut self) {
        self.key
            .take()
            .into_iter()
            .for_each(|key| self.node.usage.change(key, self.counts, u64::saturating_add));
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.close();
    }
}

/// The members that have copies of this node's counts: the next in the order of their ids.
fn keepers(node: &Node) -> Vec<NodeId> {
    let mut next = node.others();
    next.retain(|member| node.uncallable(member).is_none());
    next.sort_by_key(|member| (*member < node.id, *member));
    next.truncate(COPIES);
    next
}

/// Saves and copies the last counts of a node that stops.
pub(crate) async fn hand_over(node: &Node) {
    tokio::task::block_in_place(|| node.usage.save(&node.records, node.id));
    let copies = keepers(node).into_iter().map(|it| copy(node, it, today().saturating_sub(1)));
    let _ = tokio::time::timeout(Duration::from_secs(1), futures::future::join_all(copies)).await;
}

/// Keeps the counts on disk, and this node's own on its keepers.
pub(crate) async fn keep(node: Arc<Node>) {
    // For each of them, the first day that it may lack.
    let mut owed = BTreeMap::<NodeId, Option<u32>>::new();
    loop {
        tokio::time::sleep(KEEP_EVERY).await;
        let changed =
            tokio::task::block_in_place(|| node.usage.save(&node.records, node.id)).pop_first();
        let next = keepers(&node);
        owed.retain(|member, _| next.contains(member));
        for member in next {
            let from = owed.entry(member).or_insert(Some(0));
            *from = from.iter().copied().chain(changed).min();
            if let Some(day) = *from
                && copy(&node, member, day).await.is_ok()
            {
                *from = None;
            }
        }
    }
}

async fn copy(node: &Node, member: NodeId, from: u32) -> Result<(), String> {
    let mut rows = node.usage.page(&before(from), u32::MAX);
    while let Some((after, _)) = rows.last().cloned() {
        rows.retain(|(key, _)| key.node == node.id);
        if !rows.is_empty() {
            node.call(member, &Call::Usage(rows, None)).await?;
        }
        rows = node.usage.page(&after, u32::MAX);
    }
    Ok(())
}
