//! What this node has stored.

use crate::messages::Batch;
use crate::purge_log::PurgeLog;
use protocol::kv::Tombstone;
use protocol::tables::{Author, Change, Entry, Exchange, Heads};
use std::collections::{BTreeMap, BTreeSet};

/// Entries in one call. With the longest bodies they fill half a frame.
pub(crate) const PAGE: usize = 256;
/// Tombstones in one call of wire version 6. A full page tells that more follow.
pub(crate) const PURGE_PAGE: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct Replica {
    entries: BTreeMap<Author, Vec<Entry>>,
    pub(crate) purges: PurgeLog,
    /// An entry that carries each purge. Those of older releases have none at first.
    carriers: BTreeMap<u128, (Author, u64)>,
}

fn head(heads: &Heads, author: &Author) -> u64 {
    heads.get(author).copied().unwrap_or(0)
}

/// Whether a node with the heads `of` has every entry of one with the heads `other`.
pub(crate) fn covers(of: &Heads, other: &Heads) -> bool {
    other.iter().all(|(author, number)| head(of, author) >= *number)
}

fn tombstone(entry: &Entry) -> Option<Tombstone> {
    entry.change().map(|Change::Purge(tombstone)| tombstone)
}

impl Replica {
    pub(crate) fn add(&mut self, Batch { entries, tombstones }: Batch) {
        self.purges.extend(tombstones);
        for entry in entries {
            if let Some(tombstone) = tombstone(&entry).filter(|it| self.purges.contains(it.id)) {
                self.carriers.entry(tombstone.id).or_insert((entry.author, entry.number));
            }
            self.entries.entry(entry.author).or_default().push(entry);
        }
    }

    pub(crate) fn heads(&self) -> Heads {
        self.entries.iter().map(|(author, entries)| (*author, entries.len() as u64)).collect()
    }

    /// For a peer with these heads; without entries if they are not known.
    pub(crate) fn exchange(&self, theirs: Option<&Heads>) -> Exchange {
        let lacking = self
            .entries
            .iter()
            .filter_map(|(author, entries)| entries.get(head(theirs?, author) as usize..));
        Exchange { heads: self.heads(), entries: lacking.flatten().take(PAGE).cloned().collect() }
    }

    pub(crate) fn purge_page(&self, from: u64) -> Vec<Tombstone> {
        self.purges.after(from).iter().take(PURGE_PAGE).cloned().collect()
    }

    /// What of `offered` is new and follows without a gap, with the purges in its entries.
    pub(crate) fn news(&self, offered: Batch) -> Result<Batch, String> {
        let (mut news, mut heads, mut seen) = (Batch::default(), self.heads(), BTreeSet::new());
        for entry in offered.entries {
            if entry.number == head(&heads, &entry.author) + 1 {
                entry.is_genuine().then_some(()).ok_or("an entry has a wrong signature")?;
                heads.insert(entry.author, entry.number);
                news.entries.push(entry);
            }
        }
        let mut is_new = |it: &Tombstone| !self.purges.contains(it.id);
        news.tombstones.extend(offered.tombstones.into_iter().filter(&mut is_new));
        if !news.tombstones.iter().all(Tombstone::is_genuine) {
            return Err("a tombstone has a wrong signature".into());
        }
        // A forged one in a genuine entry has no effect. Refusing the entry would hold up all later ones.
        news.tombstones.extend(
            news.entries.iter().filter_map(tombstone).filter(is_new).filter(Tombstone::is_genuine),
        );
        news.tombstones.retain(|it| seen.insert(it.id));
        Ok(news)
    }

    pub(crate) fn carries_all(&self) -> bool {
        self.carriers.len() as u64 == self.purges.count()
    }

    /// A page of the purges that no entry carries.
    pub(crate) fn uncarried(&self) -> Vec<Tombstone> {
        let all = self.purges.after(0).iter().take_while(|_| !self.carries_all());
        all.filter(|it| !self.carriers.contains_key(&it.id)).take(PAGE).cloned().collect()
    }

    /// Whether a node with these heads has a purge.
    pub(crate) fn is_carried(&self, id: u128, heads: &Heads) -> bool {
        self.carriers.get(&id).is_some_and(|(author, number)| head(heads, author) >= *number)
    }
}
