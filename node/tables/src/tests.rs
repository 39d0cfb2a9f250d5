//! A few machines whose disks and calls work at once. The simulator adds delays and faults.

mod access;

use crate::{Batch, Config, In, Member, Out, Refusal, Tables};
use proptest::prelude::*;
use protocol::access::Secrets;
use protocol::id::{Incarnation, NodeId, TenantId};
use protocol::kv::{Blocks, Call, Reply, Tombstone};
use protocol::machine::Machine;
use protocol::sign::Keypair;
use protocol::tables::{Change, Entry, Exchange, Heads};
use protocol::time::{Span, Time};
use protocol::trust::{LABEL_ISSUER, MemberCert, UnixTime, cluster_of};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

fn keypair(node: usize) -> Keypair {
    Keypair::from_seed(&[node as u8 + 1; 32])
}

/// The cluster's first issuing key.
fn first_key() -> Keypair {
    keypair(99)
}

/// Node 3 is no issuer.
fn config(at: usize, incarnation: Incarnation, version: u16) -> Config {
    let (key, labels) = (first_key(), Vec::from_iter((at != 3).then(|| LABEL_ISSUER.into())));
    let cert =
        MemberCert::issue(&key, cluster_of(&key.node()), keypair(at).node(), labels, UnixTime(0));
    let secrets =
        Secrets { key: key.node(), swarm_key: [0; 32], seed: (at != 3).then(|| key.seed()) };
    Config { keypair: keypair(at), incarnation, version, cert, secrets }
}

fn tombstone(id: u128) -> Tombstone {
    Tombstone::sign(&keypair(0), id, Blocks::Tenant(TenantId::local()), 0)
}

fn entry(number: u64, body: Vec<u8>) -> Entry {
    Entry::sign(&keypair(9), Incarnation::default(), number, body)
}

fn body(tombstone: Tombstone) -> Vec<u8> {
    protocol::wire::encode(&Change::Purge(tombstone)).unwrap()
}

struct Node {
    tables: Tables,
    disk: Batch,
    member: Member,
    disk_fails: bool,
}

#[derive(Default)]
struct Cluster {
    nodes: Vec<Node>,
    cut: BTreeSet<(usize, usize)>,
    now: Time,
    calls: usize,
    done: BTreeMap<u64, Result<u64, Refusal>>,
    /// Who has learned that it is removed.
    removed: BTreeSet<usize>,
    /// Answers to the test's own calls.
    replies: Vec<Reply>,
}

/// The number of the test's own calls. Those of machines are numbered by their caller.
const OUTSIDE: u64 = 99;

impl Cluster {
    fn new(versions: &[u16]) -> Self {
        let mut cluster = Self::default();
        versions
            .iter()
            .enumerate()
            .for_each(|(at, version)| cluster.start(at, *version, Batch::default()));
        cluster
    }

    fn start(&mut self, at: usize, version: u16, disk: Batch) {
        let counter = self.nodes.get(at).map_or(0, |it| it.member.incarnation.counter + 1);
        let incarnation = Incarnation { counter, nonce: 0 };
        let tables = Tables::new(config(at, incarnation, version), disk.clone());
        let member =
            Member { incarnation, version: Some(version), is_up: true, is_neighbour: true };
        self.nodes.splice(
            at..self.nodes.len().min(at + 1),
            [Node { tables, disk, member, disk_fails: false }],
        );
        for other in (0..self.nodes.len()).filter(|other| *other != at) {
            self.give(other, In::Member(keypair(at).node(), member));
            self.give(at, In::Member(keypair(other).node(), self.nodes[other].member));
        }
    }

    fn position(&self, id: NodeId) -> usize {
        (0..self.nodes.len()).find(|at| keypair(*at).node() == id).unwrap()
    }

    fn give(&mut self, at: usize, input: In) {
        self.run([(at, Some(input))].into());
    }

    fn run(&mut self, mut inputs: VecDeque<(usize, Option<In>)>) {
        while let Some((at, input)) = inputs.pop_front() {
            let mut out = Vec::new();
            match input {
                Some(input) => self.nodes[at].tables.handle(self.now, input, &mut out),
                None => self.nodes[at].tables.tick(self.now, &mut out),
            }
            for effect in out {
                inputs.extend(self.perform(at, effect).map(|(to, input)| (to, Some(input))));
            }
        }
    }

    fn perform(&mut self, at: usize, effect: Out) -> Option<(usize, In)> {
        let me = keypair(at).node();
        Some(match effect {
            Out::Call(to, call) => {
                self.calls += 1;
                let there = self.position(to);
                match self.cut.contains(&(at.min(there), at.max(there))) {
                    true => (at, In::Answered(to, Err("cut".into()))),
                    false => (there, In::Asked(at as u64, me, call)),
                }
            }
            Out::Reply(OUTSIDE, reply) => {
                self.replies.push(reply);
                return None;
            }
            Out::Reply(caller, reply) => (caller as usize, In::Answered(me, Ok(reply))),
            Out::Store(_) if self.nodes[at].disk_fails => (at, In::Stored(Err("full".into()))),
            Out::Store(batch) => {
                self.nodes[at].disk.entries.extend(batch.entries);
                self.nodes[at].disk.tombstones.extend(batch.tombstones);
                self.nodes[at].disk.secrets = batch.secrets.or(self.nodes[at].disk.secrets.take());
                (at, In::Stored(Ok(1)))
            }
            Out::Access(_) => return None,
            Out::Removed(_) => {
                self.removed.insert(at);
                return None;
            }
            Out::Done(call, result) => {
                assert!(self.done.insert(call, result).is_none());
                return None;
            }
        })
    }

    fn wait(&mut self, seconds: u64) {
        for _ in 0..seconds * 4 {
            self.now += Span::millis(250);
            self.run((0..self.nodes.len()).map(|at| (at, None)).collect());
        }
    }

    fn purges(&self, at: usize) -> BTreeSet<u128> {
        self.nodes[at].disk.tombstones.iter().map(|it| it.id).collect()
    }

    fn offer(&mut self, entries: Vec<Entry>) -> Reply {
        let call = Call::Tables(Exchange { heads: Heads::new(), entries });
        self.give(0, In::Asked(OUTSIDE, keypair(9).node(), call));
        self.replies.pop().unwrap()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn after_cuts_restores_and_release_changes_all_agree_and_fall_silent(
        steps in prop::collection::vec((0..9u8, 0..4usize, 0..4usize), 1..30),
    ) {
        let mut cluster = Cluster::new(&[7, 7, 6, 6]);
        let mut backups = vec![Batch::default(); 4];
        for (id, (kind, a, b)) in (0..).zip(steps) {
            match kind {
                0..=2 => cluster.give(a, In::Purge(id, tombstone(id.into()))),
                3 => _ = cluster.cut.insert((a.min(b), a.max(b))),
                4 => cluster.start(a, 6 + b as u16 % 2, cluster.nodes[a].disk.clone()),
                5 => backups[a] = cluster.nodes[a].disk.clone(),
                6 => cluster.start(a, 7, backups[a].clone()),
                7 => cluster.nodes[a].disk_fails = b > 0,
                _ => cluster.wait(1),
            }
            for node in cluster.nodes[a].tables.current().into_iter().flat_map(BTreeMap::into_keys) {
                prop_assert!(cluster.purges(cluster.position(node)).is_superset(&cluster.purges(a)));
            }
        }
        let all: BTreeSet<u128> = (0..4).flat_map(|at| cluster.purges(at)).collect();
        cluster.cut.clear();
        cluster.nodes.iter_mut().for_each(|node| node.disk_fails = false);
        cluster.wait(5);
        for (at, Node { tables, disk, .. }) in cluster.nodes.iter().enumerate() {
            prop_assert_eq!((&cluster.purges(at), disk.tombstones.len()), (&all, all.len()));
            prop_assert!(tables.receipts(99).iter().all(|(_, confirmed)| confirmed.len() == 3));
            prop_assert_eq!(tables.deadline(), None);
        }
    }
}

#[test]
fn an_upgrade_makes_one_entry_for_each_of_thousands_of_purges() {
    let mut cluster = Cluster::new(&[6, 6, 6]);
    cluster.start(
        0,
        6,
        Batch { tombstones: (0..1100).map(tombstone).collect(), ..Batch::default() },
    );
    for at in 0..3 {
        cluster.wait(1);
        cluster.start(at, 7, cluster.nodes[at].disk.clone());
    }
    cluster.wait(1);
    assert!(
        cluster
            .nodes
            .iter()
            .all(|it| (it.disk.entries.len(), it.disk.tombstones.len()) == (1100, 1100))
    );
}

#[test]
fn a_purge_goes_around_a_cut_and_its_receipt_names_only_who_has_told_so() {
    let mut cluster = Cluster::new(&[7, 7, 7]);
    assert_eq!((cluster.calls, cluster.nodes[0].tables.current()), (0, None));
    cluster.cut.insert((0, 2));
    cluster.give(0, In::Purge(0, tombstone(1)));
    [1, 2].into_iter().for_each(|at| cluster.give(0, In::Share(at as u64, keypair(at).node())));
    assert_eq!(
        cluster.done.values().collect::<Vec<_>>(),
        [&Ok(1), &Ok(0), &Err(Refusal::Other("cut".into()))]
    );
    cluster.wait(1);
    assert_eq!(cluster.purges(2), [1].into());
    assert_eq!(cluster.nodes[0].tables.receipts(9), [(tombstone(1), vec![keypair(1).node()])]);
}

#[test]
fn nobody_is_current_while_a_purge_is_being_applied() {
    let mut cluster = Cluster::new(&[7, 7]);
    let (tables, mut out) = (&mut cluster.nodes[0].tables, Vec::new());
    tables.handle(Time::ZERO, In::Purge(0, tombstone(1)), &mut out);
    tables.handle(Time::ZERO, In::Share(1, keypair(1).node()), &mut out);
    assert!(matches!(out[..], [Out::Store(_)]), "{out:?}");
    assert_eq!(tables.current(), Some(BTreeMap::new()));
}

#[test]
fn a_starting_node_waits_for_one_member_but_not_for_ever() {
    let mut cluster = Cluster::new(&[7, 7, 7]);
    cluster.give(0, In::CatchUp(0));
    assert_eq!((cluster.done.len(), cluster.calls), (1, 1));
    cluster.cut = [(0, 1), (1, 2)].into();
    cluster.give(1, In::CatchUp(1));
    cluster.wait(1);
    assert_eq!(cluster.done.len(), 1);
    cluster.wait(1);
    assert_eq!(cluster.done.len(), 2);
}

#[test]
fn forged_entries_are_refused_and_those_of_unknown_tables_are_passed_on() {
    let mut cluster = Cluster::new(&[7, 7]);
    let changed = Entry { body: body(tombstone(2)), ..entry(1, body(tombstone(1))) };
    for wrong in [changed, entry(1, vec![0; 70_000])] {
        assert!(matches!(cluster.offer(vec![wrong]), Reply::Failed(_)));
    }
    cluster.offer(vec![entry(2, body(tombstone(1)))]);
    assert_eq!(cluster.nodes[0].disk, Batch::default(), "there is a gap");
    let forged = Tombstone { id: 7, ..tombstone(1) };
    let entries = vec![entry(1, vec![200]), entry(2, body(forged)), entry(3, body(tombstone(3)))];
    cluster.offer(entries.clone());
    cluster.wait(1);
    assert_eq!(
        cluster.nodes[1].disk,
        Batch { entries, tombstones: vec![tombstone(3)], secrets: None }
    );
}

#[test]
fn a_peer_that_claims_entries_and_sends_none_is_called_twice_a_second() {
    let mut cluster = Cluster::new(&[7, 7]);
    let (tables, mut calls) = (&mut cluster.nodes[0].tables, 0);
    let heads = [(entry(1, Vec::new()).author, 5)].into();
    let reply = Reply::Tables(Exchange { heads, entries: Vec::new() });
    let mut out = Vec::new();
    tables.handle(Time::ZERO, In::CatchUp(0), &mut out);
    for now in (0..100).map(|step| Time::ZERO + Span::millis(step * 10)) {
        tables.tick(now, &mut out);
        while let Some(Out::Call(to, _)) = out.pop() {
            calls += 1;
            assert!(calls <= 3);
            tables.handle(now, In::Answered(to, Ok(reply.clone())), &mut out);
        }
    }
    assert_eq!(calls, 3);
}
