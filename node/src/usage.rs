//! Tokens by day, tenant and API key. The entry node counts them, keeps them on disk and copies them to two other
//! members, which pass them on when it is gone. A report takes the highest count that any member has.
//!
//! A request is also counted in a row for its model, whose key has the model's name after a space. Older releases
//! get none of these rows.

use crate::clock::Clock;
use crate::cluster::peers::{Answers, Peers};
use crate::config::LiveConfig;
use crate::database::get;
use crate::tenants::Tenants;
use common::CliError;
use frontend::Want;
use model::Conversation;
use parking_lot::Mutex;
use protocol::id::{NodeId, TenantId};
use protocol::kv::{Call, Reply, Usage, UsageKey};
use protocol::prompt::{Prompt, StreamItem};
use protocol::wire::{self, handshake::VERSION_6};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;
use tiers::Records;

const KEEP_EVERY: Duration = Duration::from_secs(2);
pub(crate) const COPIES: usize = 2;
const PAGE: usize = 16_384;

#[derive(Default)]
struct Counts {
    all: BTreeMap<UsageKey, [u64; 4]>,
    /// Earlier days are forgotten.
    first_day: u32,
    /// Changed or forgotten since they were last written.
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

/// The name of the API key, and the model if the row is for one.
pub(crate) fn key_and_model(key: &UsageKey) -> (&str, Option<&str>) {
    key.key.split_once(' ').map_or((&key.key, None), |(key, model)| (key, Some(model)))
}

/// The kind of record on disk.
fn kind(key: &UsageKey) -> &'static str {
    if key_and_model(key).1.is_some() { "model-usage" } else { "usage" }
}

impl UsageLedger {
    pub(crate) fn load(records: &Records) -> Result<Self, CliError> {
        let mut counts = Counts::default();
        for kind in ["usage", "model-usage"] {
            for key in records.keys(kind).unwrap_or_default() {
                counts.all.extend(get::<Usage>(records, kind, &key)?);
            }
        }
        Ok(Self(Mutex::new(counts)))
    }

    fn change(&self, key: UsageKey, by: [u64; 4], how: fn(u64, u64) -> u64) {
        let mut counts = self.0.lock();
        if key.day < counts.first_day {
            return;
        }
        let row = counts.all.entry(key.clone()).or_default();
        let new = std::array::from_fn(|at| how(row[at], by[at]));
        if std::mem::replace(row, new) != new {
            counts.dirty.insert(key);
        }
    }

    fn forget_before(&self, day: u32) {
        let Counts { all, first_day, dirty } = &mut *self.0.lock();
        *first_day = day;
        while let Some(first) = all.first_entry().filter(|it| it.key().day < day) {
            dirty.insert(first.remove_entry().0);
        }
    }

    fn merge(&self, rows: Vec<Usage>) {
        rows.into_iter().for_each(|(key, counts)| self.change(key, counts, u64::max));
    }

    /// The next rows after a key, up to a day.
    fn page(&self, after: &UsageKey, last: u32, with_models: bool) -> Vec<Usage> {
        let counts = self.0.lock();
        let rows = counts.all.range((Bound::Excluded(after), Bound::Unbounded));
        rows.take_while(|(key, _)| key.day <= last)
            .filter(|(key, _)| with_models || key_and_model(key).1.is_none())
            .take(PAGE)
            .map(|(key, row)| (key.clone(), *row))
            .collect()
    }

    /// Writes what has changed; blocks. Returns the first day among that with a row of a node that `is_kept`.
    fn save(&self, records: &Records, is_kept: impl Fn(&NodeId) -> bool) -> Option<u32> {
        let mut counts = self.0.lock();
        let dirty = std::mem::take(&mut counts.dirty);
        let encode = |key: &UsageKey| {
            let row = counts.all.get(key).map(|row| wire::encode(&(key, row))).transpose().ok()?;
            Some((kind(key), wire::encode(key).ok()?, row))
        };
        let rows: Vec<_> = dirty.iter().filter_map(encode).collect();
        drop(counts);
        let day = dirty.iter().find(|key| is_kept(&key.node)).map(|key| key.day);
        if !rows.is_empty() && records.apply_all(rows).is_err() {
            self.0.lock().dirty.extend(dirty);
        }
        day
    }
}

/// Counts one request, also if its client leaves early.
pub(crate) struct Meter {
    usage: Arc<Accounting>,
    key: Option<UsageKey>,
    model: String,
    counts: [u64; 4],
    /// Tokens of the stream so far, and how many of them count as one.
    streamed: u64,
    scale: u32,
    /// Set if the tenant has a quota.
    quotas: Option<Arc<Tenants>>,
}

impl Meter {
    /// Counts nothing without a key's name.
    pub(crate) fn new(
        usage: &Arc<Accounting>,
        prompt: &Prompt,
        want: &mut Want,
        quotas: Option<Arc<Tenants>>,
    ) -> Self {
        let scale = if want.in_bytes { Conversation::BYTES_PER_TOKEN } else { 1 };
        let key = want.key.take().map(|key| UsageKey {
            day: today(),
            tenant: prompt.tenant.clone(),
            key,
            node: usage.peers.members.id,
            boot: usage.peers.members.incarnation.counter,
        });
        let (usage, model) = (usage.clone(), prompt.model.clone());
        Self { usage, key, model, counts: [0; 4], streamed: 0, scale, quotas }
    }

    pub(crate) fn item(&mut self, item: &StreamItem) {
        let [.., computed, generated] = self.counts;
        match item {
            StreamItem::Started(it) => {
                self.counts = [1, it.prompt.cached().into(), it.prompt.computed.into(), 0];
            }
            StreamItem::Resumed(it) => return self.streamed = it.kept.into(),
            StreamItem::Tokens(tokens) => {
                self.streamed += tokens.len() as u64;
                self.counts[3] = self.streamed.div_ceil(self.scale.into());
            }
            StreamItem::Finished(it) => {
                self.counts = [
                    1,
                    it.prompt.cached().into(),
                    it.prompt.computed.into(),
                    it.output_tokens.into(),
                ];
            }
            _ => return,
        }
        if let Some((quotas, key)) = self.quotas.as_ref().zip(self.key.as_ref()) {
            quotas.charge(
                &key.tenant,
                self.counts[2].saturating_sub(computed),
                self.counts[3].saturating_sub(generated),
            );
        }
        if matches!(item, StreamItem::Finished(_)) {
            self.close();
        }
    }

    fn close(&mut self) {
        let Some(key) = self.key.take() else { return };
        let by_model = UsageKey { key: format!("{} {}", key.key, self.model), ..key.clone() };
        for key in [key, by_model] {
            self.usage.ledger.change(key, self.counts, u64::saturating_add);
        }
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
    pub(crate) config: LiveConfig,
}

impl Accounting {
    /// Whether this node sees to the copies of a node's rows: its own, and those of nodes that do not run.
    fn keeps(&self, node: &NodeId) -> bool {
        *node == self.peers.members.id || self.peers.uncallable(node).is_some()
    }

    /// Not by `block_in_place`, which moves a worker to another thread, and so in time spreads the node's memory
    /// over the heaps of all threads.
    async fn save(self: &Arc<Self>) -> Option<u32> {
        self.ledger.forget_before(today().saturating_sub(self.config.load().audit.usage_days));
        let this = self.clone();
        let save = move || this.ledger.save(&this.records, |node| this.keeps(node));
        tokio::task::spawn_blocking(save).await.ok()?
    }

    fn knows_models(&self, member: &NodeId) -> bool {
        self.peers.members.view_of(member, |view| view.version).flatten() > Some(VERSION_6)
    }

    /// Answers [`Call::Usage`].
    pub(crate) fn answer(
        &self,
        from: &NodeId,
        theirs: Vec<Usage>,
        wanted: Option<(UsageKey, u32)>,
    ) -> Vec<Usage> {
        self.ledger.merge(theirs);
        wanted
            .map(|(after, last)| self.ledger.page(&after, last, self.knows_models(from)))
            .unwrap_or_default()
    }

    /// The members that run, beginning with the next in the order of their ids. The first ones get the copies.
    fn successors(&self) -> Vec<NodeId> {
        let mut next = self.peers.members.others();
        next.retain(|member| self.peers.uncallable(member).is_none());
        next.sort_by_key(|member| (*member < self.peers.members.id, *member));
        next
    }

    /// Saves and copies the last counts of a node that stops.
    pub(crate) async fn hand_over(self: &Arc<Self>) {
        self.save().await;
        // What it holds of others must not leave with it.
        let leaves = self.peers.members.leaves.load(std::sync::atomic::Ordering::Relaxed);
        let (from, within) = if leaves { (0, 30) } else { (today().saturating_sub(1), 1) };
        let copies = self.successors().into_iter().take(COPIES).map(|it| self.copy(it, from));
        let _ =
            tokio::time::timeout(Duration::from_secs(within), futures::future::join_all(copies))
                .await;
    }

    /// Keeps the counts on disk, and copies of them on its successors.
    pub(crate) async fn keep(self: Arc<Self>) {
        // For each of them, the first day that it may lack.
        let mut owed = BTreeMap::<NodeId, Option<u32>>::new();
        let mut before = Vec::new();
        loop {
            tokio::time::sleep(KEEP_EVERY).await;
            let (changed, next) = (self.save().await, self.successors());
            // The rows of a member that has stopped have lost a copy.
            let none_stopped =
                std::mem::replace(&mut before, next.clone()).iter().all(|it| next.contains(it));
            owed.retain(|member, _| {
                none_stopped && next.iter().take(COPIES).any(|it| it == member)
            });
            for member in next.into_iter().take(COPIES) {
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
        let with_models = self.knows_models(&member);
        let mut rows = self.ledger.page(&before(from), u32::MAX, with_models);
        while let Some((after, _)) = rows.last().cloned() {
            rows.retain(|(key, _)| self.keeps(&key.node));
            if !rows.is_empty() {
                self.peers.call(member, &Call::Usage(rows, None)).await?;
            }
            rows = self.ledger.page(&after, u32::MAX, with_models);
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
                self.ledger.page(&after, to, true)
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
