//! Drives the tables: purges at random nodes, their disks, and the calls between nodes. The machine runs only in
//! scenarios with purges or orders.

use crate::mail::{Event, Mail, Part, Timer};
use crate::world::World;
use protocol::event::MemberView;
use protocol::id::{NodeId, TenantId};
use protocol::kv::{Blocks, Call, Reply, Tombstone};
use protocol::machine::Machine;
use protocol::op::FetchOp;
use protocol::time::Span;
use protocol::wire::handshake::VERSION_6;
use protocol::wire::{decode, encode};
use std::collections::BTreeMap;
use tables::{Batch, In, Out, PurgeLog, Tables};

/// Longest wait for a member's reply.
const REPLY_WITHIN: Span = Span::secs(4);
/// The number under which the block manager answers a purge that was just stored.
pub(crate) const APPLIED: u64 = 1;

/// What a host's disk holds of the tables.
#[derive(Debug, Default)]
pub(crate) struct Stored {
    pub(crate) entries: Vec<protocol::tables::Entry>,
    pub(crate) purges: PurgeLog,
    secrets: Option<protocol::access::Secrets>,
}

/// The tables of a running process.
pub(crate) struct Running {
    pub(crate) machine: Tables,
    /// The number of the open call to each member.
    calls: BTreeMap<NodeId, u64>,
    /// Calls of others: their host, its life, and their number there.
    asked: BTreeMap<u64, (usize, u64, u64)>,
    /// Fetches that wait until their source has all purges.
    pub(crate) fetches: BTreeMap<u64, FetchOp>,
}

impl World {
    pub(crate) fn tables(&mut self, h: usize) -> Option<&mut Running> {
        self.live(h)?.tables.as_mut()
    }

    /// Comes before the disk is opened. Unlike a real node, this applies all purges again.
    pub(crate) fn start_tables(&mut self, h: usize) {
        let faults = &self.scenario.faults;
        let wanted = faults.purges_per_minute + faults.orders_per_minute > 0.0;
        let forgets = self.plant_forgets_orders();
        let Some(host) = self.hosts.get_mut(h).filter(|host| wanted && host.version >= VERSION_6)
        else {
            return;
        };
        host.tables.entries.retain(|_| !forgets);
        let (tombstones, Stored { entries, secrets, .. }) =
            (host.tables.purges.after(0).to_vec(), &host.tables);
        let stored = Batch {
            entries: entries.clone(),
            tombstones: tombstones.clone(),
            secrets: secrets.clone(),
        };
        let machine = crate::access::machine(&host.keypair, host.incarnation, host.version, stored);
        let (calls, asked, fetches) = Default::default();
        host.live
            .iter_mut()
            .next()
            .map(|live| live.tables.insert(Running { machine, calls, asked, fetches }));
        self.apply_purges(h, 0, tombstones);
        self.watch_access(h, &[]);
        self.pull(h, true);
    }

    /// Purges the only tenant. The tombstone's time is the simulator's.
    pub(crate) fn purge_weather(&mut self) {
        if self.strikes("purges", self.scenario.faults.purges_per_minute)
            && let Some(h) = self.victim("purges")
            && let Some(host) = self.hosts.get(h).filter(|host| host.asleep_until <= self.now)
        {
            let id = self.fates.of("purges").any().into();
            let tombstone =
                Tombstone::sign(&host.keypair, id, Blocks::Tenant(TenantId::local()), self.now.0);
            self.mail(h, Mail::Tables(Box::new(In::Purge(0, tombstone))));
        }
    }

    pub(crate) fn tell_tables(&mut self, h: usize, view: &MemberView) {
        if self.hosts.get(h).is_some_and(|host| host.id != view.node) {
            self.tables_in(h, Some(In::Member(view.node, view.into())));
        }
    }

    /// An input, or a tick.
    pub(crate) fn tables_in(&mut self, h: usize, input: Option<In>) {
        let (now, mut out) = (self.now, Vec::new());
        let Some(Running { machine, .. }) = self.tables(h) else { return };
        match input {
            Some(input) => machine.handle(now, input, &mut out),
            None => machine.tick(now, &mut out),
        }
        let deadline = machine.deadline();
        self.arm(h, Part::Tables, deadline);
        for effect in out {
            match effect {
                Out::Call(to, call) => self.call(h, to, &call),
                Out::Reply(call, reply) => self.reply(h, call, &reply),
                Out::Access(orders) => self.watch_access(h, &orders),
                Out::Removed(_) => self.watch.found("access", h, "it was told that it is removed"),
                Out::Store(batch) => {
                    let takes = self.write_time();
                    self.mail_after(h, takes, Mail::Batch(Box::new(batch)));
                }
                Out::Done(call, result) => {
                    let Some(op) = self.tables(h).and_then(|it| it.fetches.remove(&call)) else {
                        continue;
                    };
                    match result {
                        Ok(_) => self.fetch(h, op),
                        Err(_) => self
                            .mail(h, Mail::Store(Box::new(kvstore::In::FetchEnded { op: op.op }))),
                    }
                }
            }
        }
        self.watch_receipts(h);
    }

    /// Fetches once the source has applied all purges that are known here.
    pub(crate) fn fetch_when_shared(&mut self, h: usize, op: FetchOp) {
        let careless = self.plant_skips_share();
        let Some(live) = self.live(h).filter(|live| live.tables.is_some() && !careless) else {
            return self.fetch(h, op);
        };
        let (call, from) = (live.next(), op.from);
        self.tables(h).map(|it| it.fetches.insert(call, op));
        self.tables_in(h, Some(In::Share(call, from)));
    }

    /// The disk has written a batch, or failed to.
    pub(crate) fn batch_written(&mut self, h: usize, batch: Batch) {
        if self.write_fails() {
            return self.tables_in(h, Some(In::Stored(Err("the disk fails".into()))));
        }
        let lies = self.plant_skips_batch();
        if let Some(host) = self.hosts.get_mut(h).filter(|_| !lies) {
            host.tables.entries.extend(batch.entries);
            host.tables.secrets = batch.secrets.or(host.tables.secrets.take());
            host.tables.purges.extend(batch.tombstones.iter().cloned());
        }
        self.watch.figures.purges_applied += batch.tombstones.len() as u64;
        self.apply_purges(h, APPLIED, batch.tombstones);
    }

    fn apply_purges(&mut self, h: usize, call: u64, tombstones: Vec<Tombstone>) {
        let known = self.hosts.get(h).map_or(0, |host| host.tables.purges.count());
        let mut blocks: Vec<_> = tombstones.into_iter().map(|it| it.blocks).collect();
        blocks.retain(|_| !self.plant_skips_purge());
        self.mail(h, Mail::Store(Box::new(kvstore::In::Purge { call, blocks, tombstones: known })));
    }

    fn call(&mut self, h: usize, to: NodeId, call: &Call) {
        let Some(live) = self.live(h) else { return };
        let (number, there) = (live.next(), live.roster.get(&to).copied());
        self.tables(h).map(|it| it.calls.insert(to, number));
        // Nothing listens on a host that is down or too old, and its refusal is quick.
        let listens = there
            .is_some_and(|there| self.tables(there).is_some() || self.relay(h, there).is_none());
        self.timer(
            h,
            if listens { REPLY_WITHIN } else { Span::millis(5) },
            Timer::Unanswered(to, number),
        );
        if let Some((there, delay)) = there.and_then(|it| Some((it, self.call_delay(h, it)?))) {
            let (life, bytes) =
                (self.hosts.get(h).map_or(0, |host| host.life), encode(call).unwrap_or_default());
            self.plan_for(there, self.now + delay, Event::Call { from: (h, life, number), bytes });
        }
    }

    pub(crate) fn call_arrives(&mut self, h: usize, from: (usize, u64, u64), bytes: &[u8]) {
        let (Some(caller), Ok(call)) = (self.hosts.get(from.0).map(|host| host.id), decode(bytes))
        else {
            return self.watch.found("wire", h, "a call cannot be decoded");
        };
        let Some(number) = self.live(h).map(|live| live.next()) else { return };
        self.tables(h).map(|it| it.asked.insert(number, from));
        self.tables_in(h, Some(In::Asked(number, caller, call)));
    }

    fn reply(&mut self, h: usize, call: u64, reply: &Reply) {
        let Some((to, life, number)) = self.tables(h).and_then(|it| it.asked.remove(&call)) else {
            return;
        };
        let caller_lives = self.hosts.get(to).is_some_and(|host| host.life == life);
        let from = self.hosts.get(h).map(|host| host.id).filter(|_| caller_lives);
        if let Some((from, delay)) = from.zip(self.call_delay(to, h)) {
            let (at, bytes) = (self.now + delay, encode(reply).unwrap_or_default());
            self.plan_for(to, at, Event::Reply { from, number, bytes });
        }
    }

    /// A reply has come, or none in time.
    pub(crate) fn call_ends(&mut self, h: usize, from: NodeId, number: u64, bytes: Option<&[u8]>) {
        let Some(tables) = self.tables(h).filter(|it| it.calls.get(&from) == Some(&number)) else {
            return;
        };
        tables.calls.remove(&from);
        let reply =
            bytes.and_then(|bytes| decode(bytes).ok()).ok_or_else(|| "it does not answer".into());
        self.tables_in(h, Some(In::Answered(from, reply)));
    }
}
