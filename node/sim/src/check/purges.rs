//! Nothing that was purged comes back: once a node has applied a purge, it neither holds nor takes in a block that
//! was computed before the purge was ordered. And receipts are true, and all nodes end with the same tables.

use super::Unrest;
use crate::world::World;
use kvstore::{In, Out};
use protocol::block::BlockKey;
use protocol::event::BlockEvent;
use protocol::hash::{GRANULE, PrefixHash, Token};
use protocol::op::{EngineEvent, LeaseId, OpId};
use protocol::time::Time;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
struct Process {
    /// When the latest purge that its block manager has applied was ordered.
    purged: Time,
    /// The same when each fetch began.
    fetches: BTreeMap<OpId, Time>,
    /// The prefix hashes of each lease so far.
    names: BTreeMap<LeaseId, Vec<PrefixHash>>,
}

#[derive(Debug, Default)]
pub(crate) struct Purges {
    /// When the newest copy that a host has had of a block was computed.
    computed: BTreeMap<(usize, BlockKey), Time>,
    processes: BTreeMap<usize, Process>,
}

impl Purges {
    pub(crate) fn computed(&self, host: usize, key: &BlockKey) -> Option<Time> {
        self.computed.get(&(host, *key)).copied()
    }

    pub(super) fn host_gone(&mut self, host: usize) {
        self.processes.remove(&host);
    }
}

impl World {
    fn process(&mut self, h: usize) -> Option<&mut Process> {
        (self.scenario.faults.purges_per_minute > 0.0)
            .then(|| self.watch.purges.processes.entry(h).or_default())
    }

    pub(super) fn watch_purges_in(&mut self, h: usize, input: &In) {
        if self.process(h).is_none() {
            return;
        }
        let (key, size) = (self.key.clone(), self.scenario.cluster.block_tokens as usize);
        let process = self.watch.purges.processes.entry(h).or_default();
        match input {
            In::Prepare(prepare) => {
                drop(process.names.insert(prepare.lease, prepare.prefix.to_vec()));
            }
            In::Released(lease) => drop(process.names.remove(lease)),
            In::Purge { tombstones, .. } => {
                let known =
                    self.hosts.get(h).into_iter().flat_map(|host| host.tables.purges.after(0));
                process.purged =
                    Time(known.take(*tombstones as usize).map(|it| it.unix).max().unwrap_or(0));
                self.watch.pins.excuse(h);
            }
            In::Engine(engine, EngineEvent::Sealed { lease, index, tokens }) => {
                let Some(names) = process.names.get_mut(lease) else { return };
                let (start, end) = (*index as usize * size, (*index as usize + 1) * size);
                if names.len() * GRANULE < end {
                    // The hashes of the earlier tokens are known, so their values do not matter.
                    *names = key.chain(names, &[vec![Token(0); start], tokens.clone()].concat());
                }
                let storage = crate::host::spec(&self.scenario, *engine).storage.id();
                let key = names
                    .get(end / GRANULE - 1)
                    .map(|prefix| BlockKey { prefix: *prefix, storage });
                self.watch.purges.computed.extend(key.map(|key| ((h, key), self.now)));
            }
            _ => {}
        }
    }

    pub(super) fn watch_purges_out(&mut self, h: usize, output: &Out) {
        if let (Out::Fetch(fetch), Some(process)) = (output, self.process(h)) {
            process.fetches.insert(fetch.op, process.purged);
        }
    }

    /// A block has come from a peer or the bucket.
    pub(crate) fn watch_arrival(
        &mut self,
        h: usize,
        op: OpId,
        key: BlockKey,
        computed: Option<Time>,
    ) {
        let purged = self.process(h).and_then(|process| process.fetches.get(&op).copied());
        let Some((computed, purged)) = computed.zip(purged) else { return };
        if computed < purged {
            self.watch.found("purges", h, format!("{key:?} was fetched after it had been purged"));
        }
        let newest = self.watch.purges.computed.entry((h, key)).or_default();
        *newest = computed.max(*newest);
    }

    pub(super) fn check_purged(&mut self, h: usize) {
        let Some(purged) = self.process(h).map(|process| process.purged) else { return };
        let Some(live) = self.hosts.get(h).and_then(|host| host.live.as_ref()) else { return };
        // What arrives for a purged request goes at the next tick, which is due at once.
        if protocol::machine::Machine::deadline(&live.store).is_some_and(|at| at <= self.now) {
            return;
        }
        let is_old = |event: &BlockEvent| {
            let BlockEvent::Stored { prefix, storage, .. } = *event else { return false };
            self.watch
                .purges
                .computed(h, &BlockKey { prefix, storage })
                .is_some_and(|computed| computed < purged)
        };
        if let Some(event) = live.store.held().find(is_old) {
            self.watch.found("purges", h, format!("a purged block is still held: {event:?}"));
        }
    }

    /// A member that counts as having all purges has them on its disk.
    pub(crate) fn watch_receipts(&mut self, h: usize) {
        let current = self.tables(h).and_then(|it| it.machine.current()).unwrap_or_default();
        let Some(own) = self.hosts.get(h).map(|host| host.tables.purges.after(0)) else { return };
        let runs = |host: &crate::host::Host| {
            host.live.is_some() && current.get(&host.id) == Some(&host.incarnation)
        };
        let lacks =
            |host: &crate::host::Host| own.iter().any(|it| !host.tables.purges.contains(it.id));
        if let Some(other) = self.hosts.iter().position(|host| runs(host) && lacks(host)) {
            self.watch.at(self.now);
            self.watch.found(
                "tables",
                h,
                format!("node {other} has confirmed a purge that is not on its disk"),
            );
        }
    }

    pub(super) fn tables_unrest(&self) -> Option<Unrest> {
        let running = || {
            let hosts = self.hosts.iter().enumerate();
            hosts.filter_map(|(h, host)| Some((h, host, host.live.as_ref()?.tables.as_ref()?)))
        };
        running().find_map(|(h, host, tables)| {
            let lacks = |other: &crate::host::Host| {
                other.tables.purges.after(0).iter().any(|it| !host.tables.purges.contains(it.id))
            };
            let text = match running().find(|(_, other, _)| lacks(other)) {
                Some((other, ..)) => format!("a purge of node {other} has not arrived"),
                None if !tables.fetches.is_empty() => "a fetch still waits for its source".into(),
                None => protocol::machine::Machine::deadline(&tables.machine)
                    .map(|_| "the exchange never ends".to_owned())?,
            };
            Some(("tables", h, text))
        })
    }
}
