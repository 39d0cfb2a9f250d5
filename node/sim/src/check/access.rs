//! Nothing that was revoked comes back. A node that knows of the thief's removal has none of its later keys, and
//! gives it no secret. All nodes end with the same access.

use super::Unrest;
use crate::access::{STOLEN, thief};
use crate::world::World;
use protocol::access::{Digest, Order};
use protocol::id::NodeId;
use protocol::tables::Pulled;
use std::collections::{BTreeMap, BTreeSet};
use tables::Access;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Withdrawn {
    Key(Digest),
    Token(u64),
    Member(NodeId),
}

#[derive(Debug, Default)]
pub(crate) struct Withdrawals {
    by_host: BTreeMap<usize, BTreeSet<Withdrawn>>,
    /// The thief's keys that each of its removers had.
    kept: BTreeMap<NodeId, BTreeSet<Digest>>,
    /// Issuing keys that were made after the removal.
    safe: BTreeSet<NodeId>,
}

impl Withdrawals {
    /// A host with a new disk knows only what it pulls.
    pub(crate) fn forget(&mut self, h: usize) {
        self.by_host.remove(&h);
    }
}

fn stolen_keys(access: &Access) -> BTreeSet<Digest> {
    access.keyring.keys().values().filter(|key| key.name == STOLEN).map(|key| key.digest).collect()
}

impl World {
    /// A host has started, or has stored these orders.
    pub(crate) fn watch_access(&mut self, h: usize, orders: &[(NodeId, Order)]) {
        let mut watch = std::mem::take(&mut self.watch.access);
        let fault = self.hosts.get(h).zip(self.access_tables(h)).and_then(|(host, tables)| {
            let access = tables.access();
            let remover = access.gone().get(&thief());
            for (_, order) in orders.iter().filter(|(by, _)| *by == host.id) {
                match order {
                    Order::Remove(..) => {
                        watch.kept.entry(host.id).or_insert_with(|| stolen_keys(access));
                    }
                    Order::Rotate(it) if remover.is_some() && orders.len() <= 2 => {
                        watch.safe.insert(it.key);
                    }
                    _ => {}
                }
            }
            let holds = |it: &Withdrawn| match it {
                Withdrawn::Key(digest) => access.keyring.revoked().contains(digest),
                Withdrawn::Token(serial) => {
                    access.tokens().get(serial).is_none_or(|(it, _)| access.is_revoked(it))
                }
                Withdrawn::Member(node) => !access.trust().allows(node),
            };
            let before = watch.by_host.entry(h).or_default();
            let back = before.iter().find(|it| !holds(it)).map(|it| format!("{it:?} is back"));
            before.extend(access.keyring.revoked().iter().copied().map(Withdrawn::Key));
            before.extend(access.tokens().keys().copied().map(Withdrawn::Token).filter(holds));
            before.extend(access.gone().keys().copied().map(Withdrawn::Member));
            let kept = remover.and_then(|by| watch.kept.get(by));
            let is_forged = kept.is_some_and(|kept| !stolen_keys(access).is_subset(kept));
            back.or(is_forged
                    .then(|| "a key that the thief made after its removal is valid".into()))
        });
        self.watch.access = watch;
        self.watch.figures.orders_applied += orders.len() as u64;
        if let Some(text) = fault {
            self.watch.at(self.now);
            self.watch.found("access", h, text);
        }
    }

    pub(crate) fn watch_theft(&mut self, h: usize, answer: &Pulled) {
        if matches!(answer, Pulled::News { secrets: Some(it), .. } if self.watch.access.safe.contains(&it.key))
        {
            self.watch.found("access", h, "the thief got keys that were made after its removal");
        }
    }

    pub(super) fn access_unrest(&self) -> Option<Unrest> {
        let running = || (0..self.hosts.len()).filter_map(|h| Some((h, self.access_tables(h)?)));
        let state = |access: &Access| {
            let keyring = &access.keyring;
            let tenants: Vec<_> = keyring.tenants().map(|(_, settings)| settings).collect();
            let members: Vec<_> = access.members().collect();
            (
                access.key(),
                members,
                access.tokens().clone(),
                keyring.keys().clone(),
                keyring.revoked().clone(),
                tenants,
            )
        };
        let (first, ours) = running().next()?;
        running().find_map(|(h, tables)| {
            let has_all =
                |it: &tables::Tables| it.pull().wants.is_none() && it.secrets().seed.is_some();
            let text = match () {
                () if state(tables.access()) != state(ours.access()) => {
                    format!("its access differs from that of node {first}")
                }
                () if !self.hosts.iter().all(|host| tables.access().trust().allows(&host.id)) => {
                    "a member is locked out".into()
                }
                () if tables.pull().wants.is_some() && running().any(|(_, it)| has_all(it)) => {
                    "it lacks the current keys".into()
                }
                () => return None,
            };
            Some(("access", h, text))
        })
    }
}
