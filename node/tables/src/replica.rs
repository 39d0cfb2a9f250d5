//! What this node has stored.

use crate::access::Access;
use crate::messages::Batch;
use crate::purge_log::PurgeLog;
use protocol::access::{Order, Secrets};
use protocol::id::{ClusterId, NodeId};
use protocol::kv::Tombstone;
use protocol::tables::{Author, Change, Entry, Exchange, Heads};
use std::collections::{BTreeMap, BTreeSet};

/// Entries in one call, and the bytes of their bodies.
pub(crate) const PAGE: usize = 1024;
const PAGE_BYTES: usize = 512 << 10;
/// Tombstones in one call of wire version 6. A full page tells that more follow.
pub(crate) const PURGE_PAGE: usize = 1024;

#[derive(Debug)]
pub(crate) struct Replica {
    /// In the order of arrival. Entries are passed on in this order, so each follows all that its author knew.
    log: Vec<Entry>,
    /// Where each author's entries are in the log.
    positions: BTreeMap<Author, Vec<usize>>,
    pub(crate) purges: PurgeLog,
    /// An entry that carries each purge. Those of older releases have none at first.
    carriers: BTreeMap<u128, (Author, u64)>,
    pub(crate) access: Access,
    pub(crate) secrets: Secrets,
    /// Where the order is that ended a membership, and the one with which an issuer proved itself.
    removals: BTreeMap<NodeId, usize>,
    proofs: BTreeMap<NodeId, usize>,
}

fn head(heads: &Heads, author: &Author) -> u64 {
    heads.get(author).copied().unwrap_or(0)
}

/// Whether a node with the heads `of` has every entry of one with the heads `other`.
pub(crate) fn covers(of: &Heads, other: &Heads) -> bool {
    other.iter().all(|(author, number)| head(of, author) >= *number)
}

fn tombstone(entry: &Entry) -> Option<Tombstone> {
    if let Change::Purge(tombstone) = entry.change()? { Some(tombstone) } else { None }
}

impl Replica {
    pub(crate) fn new(cluster: ClusterId, secrets: Secrets) -> Self {
        let access = Access::new(cluster, secrets.key);
        let (log, positions, purges, carriers, removals, proofs) = Default::default();
        Self { log, positions, purges, carriers, access, secrets, removals, proofs }
    }

    /// Returns the orders that count, with their authors.
    pub(crate) fn add(
        &mut self,
        Batch { entries, tombstones, secrets }: Batch,
    ) -> Vec<(NodeId, Order)> {
        self.purges.extend(tombstones);
        if let Some(secrets) = secrets {
            self.secrets = secrets;
        }
        let mut orders = Vec::new();
        for entry in entries {
            let (by, position) = (entry.author.node, self.log.len());
            match entry.change() {
                Some(Change::Purge(tombstone)) if self.purges.contains(tombstone.id) => {
                    self.carriers.entry(tombstone.id).or_insert((entry.author, entry.number));
                }
                Some(Change::Access(order)) if self.access.apply(&entry, order.clone()) => {
                    match order {
                        Order::Leave => self.removals.insert(by, position),
                        Order::Remove(node, _) => self.removals.insert(node, position),
                        Order::Issuer(..) => self.proofs.insert(by, position),
                        _ => None,
                    };
                    orders.push((by, order));
                }
                _ => {}
            }
            self.positions.entry(entry.author).or_default().push(position);
            self.log.push(entry);
        }
        orders
    }

    pub(crate) fn heads(&self) -> Heads {
        self.positions.iter().map(|(author, all)| (*author, all.len() as u64)).collect()
    }

    /// The next entries for a node with these heads.
    pub(crate) fn lacking(&self, theirs: &Heads) -> Vec<Entry> {
        let lacking = self
            .positions
            .iter()
            .filter_map(|(author, all)| all.get(head(theirs, author) as usize..));
        let mut next: Vec<usize> = lacking.flat_map(|all| all.iter().take(PAGE)).copied().collect();
        next.sort_unstable();
        let mut bytes = 0;
        let entries = next.into_iter().take(PAGE).filter_map(|position| self.log.get(position));
        let fits = |entry: &&Entry| {
            bytes += entry.body.len();
            bytes <= PAGE_BYTES
        };
        entries.take_while(fits).cloned().collect()
    }

    /// For a peer with these heads; without entries if they are not known.
    pub(crate) fn exchange(&self, theirs: Option<&Heads>) -> Exchange {
        Exchange {
            heads: self.heads(),
            entries: theirs.map(|it| self.lacking(it)).unwrap_or_default(),
        }
    }

    /// The members whose end a node with these heads has not heard of.
    pub(crate) fn removed_beyond(&self, theirs: &Heads) -> Vec<NodeId> {
        let is_new = |entry: &Entry| entry.number > head(theirs, &entry.author);
        let all = self.removals.iter().filter(|(_, at)| self.log.get(**at).is_some_and(is_new));
        all.map(|(node, _)| *node).collect()
    }

    /// The order that ended a membership, and its author's proof of being an issuer.
    pub(crate) fn proof_of_removal(&self, node: &NodeId) -> Vec<Entry> {
        let removal = self.removals.get(node).and_then(|at| self.log.get(*at));
        let proof = removal.and_then(|it| self.log.get(*self.proofs.get(&it.author.node)?));
        removal.into_iter().chain(proof).cloned().collect()
    }

    pub(crate) fn purge_page(&self, from: u64) -> Vec<Tombstone> {
        self.purges.after(from).iter().take(PURGE_PAGE).cloned().collect()
    }

    /// What of `offered` is new and follows without a gap, with the purges in its entries.
    pub(crate) fn news(&self, offered: Batch) -> Result<Batch, String> {
        let (mut news, mut heads, mut seen) = (Batch::default(), self.heads(), BTreeSet::new());
        news.secrets = offered.secrets;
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
