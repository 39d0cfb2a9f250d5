//! Decides what is stored, and who is called.

use crate::access::Access;
use crate::commands::{Command, Refusal};
use crate::messages::{Batch, In, Member, Out};
use crate::peer::{Peer, Progress};
use crate::pulls::least_accused;
use crate::replica::{PURGE_PAGE, Replica, covers};
use protocol::access::Secrets;
use protocol::id::{Incarnation, NodeId};
use protocol::kv::{Call, Reply, Tombstone};
use protocol::machine::Machine;
use protocol::sign::Keypair;
use protocol::tables::{Author, BODY_MAX, Change, Entry, Exchange, Heads, Pull, Pulled};
use protocol::time::{Span, Time};
use protocol::trust::MemberCert;
use protocol::wire::handshake::VERSION_6;
use std::collections::{BTreeMap, VecDeque};

/// Pause after a call that failed. A node also waits so long before it passes on another's entries, which their
/// author is sending to everybody.
const PAUSE: Span = Span::millis(500);
/// How long a starting node waits for a member that knows what it has missed.
const CATCH_UP_WITHIN: Span = Span::secs(2);
/// Calls of members that may wait for the disk.
const QUEUE_MAX: usize = 1024;
const GONE: &str = "it is no member any more";

/// Who this node is.
#[derive(Debug)]
pub struct Config {
    /// Signs its entries.
    pub keypair: Keypair,
    /// This run.
    pub incarnation: Incarnation,
    /// The newest wire version that it speaks; lower only in the simulator.
    pub version: u16,
    /// Proves that it is an issuer, if it is.
    pub cert: MemberCert,
    /// The keys that it holds.
    pub secrets: Secrets,
}

/// Why something is stored.
#[derive(Debug)]
enum Cause {
    Purge(u64),
    Command(u64, Option<Box<Command>>),
    /// One answer to a pull, those still to be stored, and how many had news.
    Pull(u64, VecDeque<Pulled>, u64),
    /// A peer with these heads has called.
    Exchange(u64, Heads),
    /// A peer of wire version 6 has called, and wants the log from this position.
    Purges(u64, u64),
    Answer(NodeId, Progress, bool),
    /// Purges of an older release get their entries.
    Adoption,
}

/// One node's tables.
#[derive(Debug)]
pub struct Tables {
    config: Config,
    replica: Replica,
    peers: BTreeMap<NodeId, Peer>,
    queue: VecDeque<(Batch, Cause)>,
    storing: Option<(Batch, Cause)>,
    /// Whether this run has learned all that some member knows.
    caught_up: bool,
    catching_up: Vec<(Time, u64)>,
    /// Cached deadline, because most inputs are heartbeats that change nothing.
    due: Option<Time>,
}

impl Tables {
    /// With what the disk holds.
    pub fn new(config: Config, stored: Batch) -> Self {
        let mut replica = Replica::new(config.cert.cluster, config.secrets.clone());
        replica.add(stored);
        let (peers, queue, catching_up, due) = Default::default();
        Self { config, replica, peers, queue, storing: None, caught_up: false, catching_up, due }
    }

    /// How many entries of each author are stored here.
    pub fn heads(&self) -> Heads {
        self.replica.heads()
    }

    /// Who has access.
    pub fn access(&self) -> &Access {
        &self.replica.access
    }

    /// The keys that this node holds.
    pub fn secrets(&self) -> &Secrets {
        &self.replica.secrets
    }

    /// What to ask of members that are not connected. If it wants secrets, those that are connected are asked too.
    pub fn pull(&self) -> Pull {
        Pull { heads: self.heads(), wants: self.replica.wanted(&self.config.cert.node) }
    }

    /// Answers a node whose key the connection has proved. Its pull is not read if it is known to be gone.
    pub fn answer(&self, from: &NodeId, pull: Option<&Pull>) -> Pulled {
        self.replica.answer(from, pull)
    }

    /// The members that have applied all purges known here, with their incarnations; `None` if there is no purge.
    /// Blocks may be fetched only from these.
    pub fn current(&self) -> Option<BTreeMap<NodeId, Incarnation>> {
        let current = self.peers.iter().filter(|(_, peer)| peer.has_all && !self.is_purging());
        let any = self.replica.purges.count() > 0 || self.is_purging();
        any.then(|| current.map(|(node, peer)| (*node, peer.member.incarnation)).collect())
    }

    /// The last `count` purges, each with the members that have confirmed it to this run.
    pub fn receipts(&self, count: u64) -> Vec<(Tombstone, Vec<NodeId>)> {
        let first = self.replica.purges.count().saturating_sub(count);
        let receipt = |(position, tombstone): (u64, &Tombstone)| {
            let confirms = |peer: &Peer| match &peer.confirmed {
                Some((_, Progress::Heads(heads))) => self.replica.is_carried(tombstone.id, heads),
                Some((_, Progress::Purges { confirmed, .. })) => *confirmed > position,
                None => false,
            };
            (
                tombstone.clone(),
                self.peers.iter().filter(|(_, it)| confirms(it)).map(|(node, _)| *node).collect(),
            )
        };
        (first..).zip(self.replica.purges.after(first)).map(receipt).collect()
    }

    /// The block manager may have applied what is being stored, so no member counts as having all until then.
    fn is_purging(&self) -> bool {
        self.storing.as_ref().is_some_and(|(batch, _)| !batch.tombstones.is_empty())
    }

    fn is_gone(&self, node: &NodeId) -> bool {
        self.access().gone().contains_key(node)
    }

    fn change_peer(&mut self, node: NodeId, change: impl FnOnce(&mut Peer)) -> &mut Peer {
        let peer = self.peers.entry(node).or_default();
        change(peer);
        peer.compare(&self.replica, &self.replica.heads());
        peer
    }

    fn asked(&mut self, call: u64, from: NodeId, what: Call, out: &mut Vec<Out>) {
        let refuse = |why: &str| Out::Reply(call, Reply::Failed(why.into()));
        match what {
            _ if self.is_gone(&from) => out.push(refuse("the caller is no member any more")),
            _ if self.queue.len() >= QUEUE_MAX => out.push(refuse("its disk is too slow")),
            Call::Tables(Exchange { heads, entries }) if self.config.version > VERSION_6 => {
                self.change_peer(from, |peer| {
                    peer.note(peer.member.incarnation, Progress::Heads(heads.clone()));
                });
                self.queue.push_back((
                    Batch { entries, ..Batch::default() },
                    Cause::Exchange(call, heads),
                ));
            }
            Call::Purges(tombstones, position) => {
                self.queue.push_back((
                    Batch { tombstones, ..Batch::default() },
                    Cause::Purges(call, position),
                ));
            }
            _ => out.push(refuse("it does not know this call")),
        }
    }

    fn answered(
        &mut self,
        now: Time,
        from: NodeId,
        reply: Result<Reply, String>,
        out: &mut Vec<Out>,
    ) {
        let Some(peer) = self.peers.get(&from) else { return };
        let Some((_, confirmed)) = peer.calling else { return };
        let (batch, progress, is_full) = match reply {
            _ if self.is_gone(&from) => return self.call_failed(now, from, GONE, out),
            Ok(Reply::Tables(Exchange { heads, entries })) => {
                (Batch { entries, ..Batch::default() }, Progress::Heads(heads), false)
            }
            Ok(Reply::Purges(tombstones)) => {
                let heard = positions(peer).1 + tombstones.len() as u64;
                let is_full = tombstones.len() == PURGE_PAGE;
                (
                    Batch { tombstones, ..Batch::default() },
                    Progress::Purges { confirmed, heard },
                    is_full,
                )
            }
            Ok(Reply::Failed(why)) | Err(why) => return self.call_failed(now, from, &why, out),
            Ok(_) => return self.call_failed(now, from, "it answers something else", out),
        };
        self.queue.push_back((batch, Cause::Answer(from, progress, is_full)));
    }

    fn call_failed(&mut self, now: Time, node: NodeId, why: &str, out: &mut Vec<Out>) {
        let peer =
            self.change_peer(node, |peer| (peer.calling, peer.call_at) = (None, now + PAUSE));
        out.extend(
            peer.waiting.drain(..).map(|call| Out::Done(call, Err(Refusal::Other(why.into())))),
        );
    }

    /// Entries of this run for these changes.
    fn sign(&self, changes: impl IntoIterator<Item = Change>) -> Vec<Entry> {
        let Config { keypair, incarnation, version, .. } = &self.config;
        let last =
            self.heads().get(&Author { node: keypair.node(), incarnation: *incarnation }).copied();
        let entry = |(number, change)| {
            Entry::sign(
                keypair,
                *incarnation,
                number,
                protocol::wire::encode(&change).unwrap_or_default(),
            )
        };
        (last.unwrap_or(0) + 1..).zip(changes).filter(|_| *version > VERSION_6).map(entry).collect()
    }

    /// What is to be stored for a command.
    fn carry_out(&self, command: Command) -> Result<Batch, Refusal> {
        let is_older = |it: &Member| it.is_up && it.version.is_some_and(|it| it <= VERSION_6);
        let mut older = self.peers.iter().filter(|(_, peer)| is_older(&peer.member));
        if let Some((node, _)) = older.find(|(node, _)| command.needs_all(node)) {
            return Err(Refusal::OlderMember(*node));
        }
        let secrets = if let Command::Rotate(it, _) = &command { Some(it.clone()) } else { None };
        let orders = command.orders(self.access(), &self.config.cert)?;
        let entries = self.sign(orders.into_iter().map(Change::Access));
        if entries.iter().any(|entry| entry.body.len() > BODY_MAX) {
            let why = "it is too large for an entry; name fewer models, or remove the members that are dead";
            return Err(Refusal::Other(why.into()));
        }
        Ok(Batch { entries, secrets, ..Batch::default() })
    }

    /// What is to be stored of the answer to a pull.
    fn pulled(&self, answer: Pulled, out: &mut Vec<Out>) -> Batch {
        let me = self.config.cert.node;
        match answer {
            Pulled::News { entries, secrets, .. } => {
                let secrets = secrets.filter(|it| self.replica.takes(&me, it));
                Batch { entries, secrets, ..Batch::default() }
            }
            Pulled::Removed(proof) => {
                out.extend(self.replica.remover(&me, &proof).map(Out::Removed));
                Batch::default()
            }
        }
    }

    fn store_next(&mut self, now: Time, out: &mut Vec<Out>) {
        while self.storing.is_none()
            && let Some((mut offered, mut cause)) = self.queue.pop_front()
        {
            let purges = |all: Vec<Tombstone>| self.sign(all.into_iter().map(Change::Purge));
            match &mut cause {
                Cause::Purge(_) => offered.entries = purges(offered.tombstones.clone()),
                Cause::Adoption => offered.entries = purges(self.replica.uncarried()),
                Cause::Pull(_, answers, _) => {
                    offered =
                        answers.pop_front().map(|it| self.pulled(it, out)).unwrap_or_default();
                }
                Cause::Command(call, command) => match command.take().map(|it| self.carry_out(*it))
                {
                    Some(Err(refusal)) => {
                        out.push(Out::Done(*call, Err(refusal)));
                        continue;
                    }
                    batch => offered = batch.and_then(Result::ok).unwrap_or_default(),
                },
                _ => {}
            }
            match self.replica.news(offered) {
                Ok(news) if news != Batch::default() => {
                    out.push(Out::Store(news.clone()));
                    self.storing = Some((news, cause));
                }
                nothing => self.finish(now, cause, nothing.map(|_| 0), false, out),
            }
        }
    }

    fn stored(&mut self, now: Time, result: Result<u64, String>, out: &mut Vec<Out>) {
        let Some((batch, cause)) = self.storing.take() else { return };
        if result.is_ok() {
            let (me, has_secrets) = (self.config.cert.node, batch.secrets.is_some());
            let orders = self.replica.add(batch);
            if has_secrets || !orders.is_empty() {
                out.push(Out::Access(orders));
                out.extend(self.access().gone().get(&me).copied().map(Out::Removed));
            }
            let heads = self.heads();
            let is_own = matches!(cause, Cause::Purge(_) | Cause::Adoption | Cause::Command(..));
            for peer in self.peers.values_mut() {
                if peer.has_all {
                    peer.call_at = if is_own { now } else { now + PAUSE };
                }
                peer.compare(&self.replica, &heads);
            }
        }
        self.finish(now, cause, result, true, out);
    }

    /// Answers whoever caused a batch. `news` says whether it had any.
    fn finish(
        &mut self,
        now: Time,
        cause: Cause,
        result: Result<u64, String>,
        news: bool,
        out: &mut Vec<Out>,
    ) {
        match (cause, result) {
            (Cause::Purge(call) | Cause::Command(call, _), result) => {
                out.push(Out::Done(call, result.map_err(Refusal::Other)));
            }
            (Cause::Pull(call, answers, count), result) => {
                let count = count + u64::from(news && result.is_ok());
                match answers.is_empty() {
                    true => out.push(Out::Done(call, Ok(count))),
                    false => {
                        self.queue
                            .push_front((Batch::default(), Cause::Pull(call, answers, count)));
                    }
                }
            }
            (Cause::Exchange(call, _) | Cause::Purges(call, _), Err(why)) => {
                out.push(Out::Reply(call, Reply::Failed(why)));
            }
            (Cause::Exchange(call, heads), Ok(_)) => {
                out.push(Out::Reply(call, Reply::Tables(self.replica.exchange(Some(&heads)))));
            }
            (Cause::Purges(call, from), Ok(_)) => {
                out.push(Out::Reply(call, Reply::Purges(self.replica.purge_page(from))));
            }
            (Cause::Answer(from, ..), Err(why)) => self.call_failed(now, from, &why, out),
            (Cause::Answer(from, progress, is_full), Ok(_)) => {
                let (has_more, adopts) = match &progress {
                    Progress::Heads(theirs) => {
                        (!covers(&self.heads(), theirs), !self.replica.carries_all())
                    }
                    Progress::Purges { .. } => (is_full, false),
                };
                self.caught_up |= !has_more;
                // Only now, because that peer may have had entries for them.
                if adopts && !has_more {
                    self.queue.push_front((Batch::default(), Cause::Adoption));
                }
                let before = self.peers.get(&from).and_then(Peer::progress).cloned();
                let peer = self.change_peer(from, |peer| {
                    if let Some((called, _)) = peer.calling.take() {
                        peer.note(called, progress);
                    }
                    peer.has_more = has_more;
                });
                // A peer that neither takes nor gives anything must not keep this node busy.
                let advanced = news || peer.progress() != before.as_ref();
                peer.call_at = if advanced { now } else { now + PAUSE };
            }
            (Cause::Adoption, _) => {}
        }
    }

    /// When a member is to be called. One that is waited for is called even if it seems down, which tells why.
    fn next_call(&self, peer: &Peer) -> Option<Time> {
        let Member { version, is_up, is_neighbour, .. } = peer.member;
        let is_alone = || self.peers.values().all(|it| it.calling.is_none());
        let wanted =
            || !peer.has_all || peer.has_more || !self.catching_up.is_empty() && is_alone();
        let callable =
            is_up && is_neighbour && version >= Some(VERSION_6) || !peer.waiting.is_empty();
        (callable && peer.calling.is_none() && wanted()).then_some(peer.call_at)
    }

    fn call(&mut self, now: Time, node: NodeId, out: &mut Vec<Out>) {
        if self.is_gone(&node) {
            return self.call_failed(now, node, GONE, out);
        }
        let Some(peer) = self.peers.get_mut(&node).filter(|peer| peer.calling.is_none()) else {
            return;
        };
        let (mut confirmed, heard) = positions(peer);
        let call = match peer.member.version.unwrap_or(u16::MAX).min(self.config.version) {
            ..=VERSION_6 => {
                let page = self.replica.purge_page(confirmed);
                confirmed += page.len() as u64;
                Call::Purges(page, heard)
            }
            _ => Call::Tables(self.replica.exchange(peer.heads())),
        };
        peer.calling = Some((peer.member.incarnation, confirmed));
        out.push(Out::Call(node, call));
    }
}

/// How far the logs of purges are exchanged with a peer of wire version 6: ours, and theirs.
fn positions(peer: &Peer) -> (u64, u64) {
    match peer.progress() {
        Some(Progress::Purges { confirmed, heard }) => (*confirmed, *heard),
        _ => (0, 0),
    }
}

impl Machine for Tables {
    type In = In;
    type Out = Out;

    fn handle(&mut self, now: Time, input: In, out: &mut Vec<Out>) {
        match input {
            In::Member(node, member) => {
                if self.peers.get(&node).is_some_and(|peer| peer.member == member) {
                    return;
                }
                self.change_peer(node, |peer| (peer.member, peer.call_at) = (member, now));
            }
            In::Purge(call, tombstone) => {
                self.queue.push_back((
                    Batch { tombstones: vec![tombstone], ..Batch::default() },
                    Cause::Purge(call),
                ));
            }
            In::Command(call, command) => {
                self.queue.push_back((Batch::default(), Cause::Command(call, Some(command))));
            }
            In::Pulled(call, mut answers) => {
                answers.retain(|(node, _)| !self.is_gone(node));
                let cause = Cause::Pull(call, least_accused(answers).into(), 0);
                self.queue.push_back((Batch::default(), cause));
            }
            In::Share(call, node) => {
                if !self.change_peer(node, |peer| peer.waiting.push(call)).has_all {
                    self.call(now, node, out);
                }
            }
            In::CatchUp(call) => self.catching_up.push((now + CATCH_UP_WITHIN, call)),
            In::Asked(call, from, what) => self.asked(call, from, what, out),
            In::Answered(from, reply) => self.answered(now, from, reply, out),
            In::Stored(result) => self.stored(now, result, out),
        }
        self.tick(now, out);
    }

    fn tick(&mut self, now: Time, out: &mut Vec<Out>) {
        self.store_next(now, out);
        let over = self.catching_up.extract_if(.., |(until, _)| self.caught_up || *until <= now);
        out.extend(over.map(|(_, call)| Out::Done(call, Ok(0))));
        let is_purging = self.is_purging();
        for peer in self.peers.values_mut().filter(|peer| peer.has_all && !is_purging) {
            out.extend(peer.waiting.drain(..).map(|call| Out::Done(call, Ok(0))));
        }
        let is_due =
            |tables: &Self, peer: &Peer| tables.next_call(peer).is_some_and(|at| at <= now);
        let due = self.peers.iter().filter(|(_, peer)| is_due(self, peer));
        for node in due.map(|(node, _)| *node).collect::<Vec<_>>() {
            // One call may make the next needless.
            if self.peers.get(&node).is_some_and(|peer| is_due(self, peer)) {
                self.call(now, node, out);
            }
        }
        let calls = self.peers.values().filter_map(|peer| self.next_call(peer));
        self.due = calls.chain(self.catching_up.iter().map(|(until, _)| *until)).min();
    }

    fn deadline(&self) -> Option<Time> {
        self.due
    }
}
