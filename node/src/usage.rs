//! Tokens by day, tenant and API key. The entry node counts them, keeps them on disk and copies them
//! to two other members; a report takes the highest count that any member has.

use crate::clock::Clock;
use crate::cluster::peers::{Answers, Peers};
use crate::database::get;
use common::CliError;
use parking_lot::Mutex;
use protocol::id::{NodeId, TenantId};
use protocol::kv::{Call, Reply, Usage, UsageKey};
use protocol::prompt::StreamItem;
use protocol::wire;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;
use tiers::Records;

const KEEP_EVERY: Duration = Duration::from_secs(2);
const COPIES: usize = 2;
const PAGE: usize = 16_384;

#[derive(Default)]
struct Counts {
    all: BTreeMap<UsageKey, [u64; 4]>,
    /// Changed since they were last written.
    dirty: BTreeSet<UsageKey>,
}

#[derive(Default)]
pub(crate) struct UsageLedger(Mutex<Counts>);

/// Comes before all keys of a day.
fn before(day: u32) -> UsageKey {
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

    fn change(&self, key: UsageKey, by: [u64; 4], how: fn(u64, u64) -> u64) {
        let mut counts = self.0.lock();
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
        let counts = self.0.lock();
        let rows = counts.all.range((Bound::Excluded(after), Bound::Unbounded));
        rows.take_while(|(key, _)| key.day <= last)
            .take(PAGE)
            .map(|(key, row)| (key.clone(), *row))
            .collect()
    }

    /// Writes what has changed; blocks. Returns the days of this node's own rows among that.
    fn save(&self, records: &Records, me: NodeId) -> BTreeSet<u32> {
        let mut counts = self.0.lock();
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
            self.0.lock().dirty.extend(dirty);
        }
        days
    }
}

/// Counts one request, also if its client leaves early.
pub(crate) struct Meter {
    usage: Arc<Accounting>,
    key: Option<UsageKey>,
    counts: [u64; 4],
}

impl Meter {
    /// Counts nothing without a key's name.
    pub(crate) fn new(usage: &Arc<Accounting>, tenant: TenantId, key: Option<String>) -> Self {
        let key = key.map(|key| UsageKey {
            day: today(),
            tenant,
            key,
            node: usage.peers.members.id,
            boot: usage.peers.members.incarnation.counter,
        });
        Self { usage: usage.clone(), key, counts: [0; 4] }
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
            .for_each(|key| self.usage.ledger.change(key, self.counts, u64::saturating_add));
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.close();
    }
}

/// This node's ledger, and its exchange with the other members.
pub(crate) struct Accounting {
    pub(crate) ledger: UsageLedger,
    pub(crate) records: Arc<Records>,
    pub(crate) peers: Peers,
}

impl Accounting {
    fn save(&self) -> BTreeSet<u32> {
        tokio::task::block_in_place(|| self.ledger.save(&self.records, self.peers.members.id))
    }

    /// The members that have copies of this node's counts: the next in the order of their ids.
    fn replicas(&self) -> Vec<NodeId> {
        let mut next = self.peers.members.others();
        next.retain(|member| self.peers.uncallable(member).is_none());
        next.sort_by_key(|member| (*member < self.peers.members.id, *member));
        next.truncate(COPIES);
        next
    }

    /// Saves and copies the last counts of a node that stops.
    pub(crate) async fn hand_over(&self) {
        self.save();
        let copies = self.replicas().into_iter().map(|it| self.copy(it, today().saturating_sub(1)));
        let _ =
            tokio::time::timeout(Duration::from_secs(1), futures::future::join_all(copies)).await;
    }

    /// Keeps the counts on disk, and this node's own on its replicas.
    pub(crate) async fn keep(self: Arc<Self>) {
        // For each of them, the first day that it may lack.
        let mut owed = BTreeMap::<NodeId, Option<u32>>::new();
        loop {
            tokio::time::sleep(KEEP_EVERY).await;
            let (changed, next) = (self.save().pop_first(), self.replicas());
            owed.retain(|member, _| next.contains(member));
            for member in next {
                let from = owed.entry(member).or_insert(Some(0));
                *from = from.iter().copied().chain(changed).min();
                if let Some(day) = *from
                    && self.copy(member, day).await.is_ok()
                {
                    *from = None;
                }
            }
        }
    }

    async fn copy(&self, member: NodeId, from: u32) -> Result<(), String> {
        let mut rows = self.ledger.page(&before(from), u32::MAX);
        while let Some((after, _)) = rows.last().cloned() {
            rows.retain(|(key, _)| key.node == self.peers.members.id);
            if !rows.is_empty() {
                self.peers.call(member, &Call::Usage(rows, None)).await?;
            }
            rows = self.ledger.page(&after, u32::MAX);
        }
        Ok(())
    }

    /// The rows that any member has of the days `from` to `to`, and which members answered.
    pub(crate) async fn gather(
        &self,
        from: u32,
        to: u32,
    ) -> (BTreeMap<UsageKey, [u64; 4]>, Answers<()>) {
        let all = UsageLedger::default();
        let one = async |member| (member, self.read(member, before(from), to, &all).await);
        let answers = futures::future::join_all(self.peers.members.all().map(one)).await;
        (all.0.into_inner().all, answers)
    }

    async fn read(
        &self,
        member: NodeId,
        mut after: UsageKey,
        to: u32,
        into: &UsageLedger,
    ) -> Result<(), String> {
        loop {
            let call = Call::Usage(Vec::new(), Some((after.clone(), to)));
            let rows = if member == self.peers.members.id {
                self.ledger.page(&after, to)
            } else if let Reply::Usage(rows) = self.peers.call(member, &call).await? {
                rows
            } else {
                Vec::new()
            };
            let Some((last, _)) = rows.last().filter(|(last, _)| *last > after) else {
                return Ok(());
            };
            after = last.clone();
            into.merge(rows);
        }
    }
}
