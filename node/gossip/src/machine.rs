//! The machine: its state, its one door, its clock.

use crate::buggify::Buggify;
use crate::config::Config;
use crate::counters::Counters;
use crate::donate::Donations;
use crate::door::{In, Out};
use crate::health::Health;
use crate::members::Member;
use crate::own::OwnLog;
use crate::placement::{PROFILE_EVERY, Unannounced};
use crate::probe::Probe;
use crate::sites::Sites;
use crate::snapshots::Bootstrap;
use crate::twin::Echo;
use protocol::event::{
    BlockEvent, Contact, EngineReport, Heartbeat, MemberState, MemberView, Peering, Suspicion,
};
use protocol::id::NodeId;
use protocol::machine::Machine;
use protocol::time::{Span, Time};
use protocol::trust::{MemberCert, UnixTime};
use protocol::wire::gossip::{Direct, Published};
use rand_chacha::ChaCha8Rng;
use rand_core::{RngCore, SeedableRng};
use std::collections::BTreeMap;

/// How often members, gaps and dials are looked through.
const SWEEP_EVERY: Span = Span::millis(100);

/// What the own heartbeat says beside the head.
#[derive(Debug, Default)]
struct Report {
    engines: Vec<EngineReport>,
    owed_bytes: u64,
    blocks: [u64; 3],
    draining: bool,
}

/// One node's gossip machine.
#[derive(Debug)]
pub struct Gossip {
    pub(crate) config: Config,
    pub(crate) node: NodeId,
    pub(crate) own: OwnLog,
    /// The mesh, and the remote members with a link.
    pub(crate) members: BTreeMap<NodeId, Member>,
    /// All other remote members.
    pub(crate) parked: BTreeMap<NodeId, Member>,
    pub(crate) sites: Sites,
    pub(crate) wall: UnixTime,
    /// When that was told, and since when the clock tells something far from it.
    pub(crate) wall_at: Time,
    pub(crate) jumped: Option<Time>,
    pub(crate) counters: Counters,
    pub(crate) echo: Option<Echo>,
    /// Since when all living members of the site speak a version above its level.
    pub(crate) agreed_since: Option<Time>,
    pub(crate) probes: BTreeMap<u64, Probe>,
    pub(crate) bootstrap: Bootstrap,
    /// Sets served lately: (to whom, whose).
    pub(crate) cuts: BTreeMap<(NodeId, Option<NodeId>), Time>,
    /// When own changes are told; none waits when it is `None`.
    pub(crate) flush_at: Option<Time>,
    /// The deadline as last told: being called much later is a stall.
    pub(crate) due: Time,
    pub(crate) stall_credited: Time,
    pub(crate) health: Health,
    /// Suspicions to be told at the next sweep.
    pub(crate) accused: Vec<Suspicion>,
    pub(crate) donations: Donations,
    pub(crate) luck: Buggify,
    /// The newest own heartbeat, and when it was made.
    pub(crate) last_beat: Option<Box<Heartbeat>>,
    pub(crate) beat_told: Time,
    /// When other sites get the next one.
    pub(crate) far_beat_at: Time,
    pub(crate) unannounced: Unannounced,
    report: Report,
    beat: u64,
    beat_at: Time,
    sweep_at: Time,
    left: bool,
    rng: ChaCha8Rng,
}

impl Gossip {
    /// A machine that begins at `now`, knowing no other member.
    pub fn new(config: Config, now: Time) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(config.seed);
        // Nodes that start together must not beat together for ever.
        let phase = Span(below(&mut rng, config.heartbeat_every.0));
        let own = OwnLog::new(config.keypair.clone(), config.incarnation, config.keep_own);
        let mut new = Self {
            node: config.node(),
            own,
            members: BTreeMap::new(),
            parked: BTreeMap::new(),
            sites: Sites::default(),
            wall: UnixTime(0),
            wall_at: now,
            jumped: None,
            counters: Counters::default(),
            echo: None,
            agreed_since: None,
            probes: BTreeMap::new(),
            bootstrap: Bootstrap::default(),
            cuts: BTreeMap::new(),
            flush_at: None,
            due: now,
            stall_credited: Time::ZERO,
            health: Health::default(),
            accused: Vec::new(),
            donations: Donations::default(),
            luck: Buggify::new(config.buggify),
            last_beat: None,
            beat_told: Time::ZERO,
            far_beat_at: now,
            unannounced: Unannounced::default(),
            report: Report::default(),
            beat: 0,
            beat_at: now + phase,
            sweep_at: now + SWEEP_EVERY,
            left: false,
            rng,
            config,
        };
        new.due = new.next();
        new
    }

    /// Counters since start.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// This node and all other members, as they are known now.
    pub fn members(&self) -> impl Iterator<Item = MemberView> + '_ {
        std::iter::once(self.own_view()).chain(self.all_members().map(|(_, it)| it.view()))
    }

    /// Batches of others that exist and have not reached the index.
    pub fn behind(&self) -> u64 {
        self.members.values().map(|member| member.replica.behind()).sum()
    }

    /// For how long the index has lacked changes that a living member is known to have made.
    pub fn lag(&self, now: Time) -> protocol::time::Span {
        let replicas = self.members.values().filter(|it| it.is_live()).map(|it| &it.replica);
        now.since(
            replicas.filter(|it| it.has_gap()).filter_map(|it| it.gap_since).min().unwrap_or(now),
        )
    }

    /// What other sites are to know of this node's prefixes.
    pub fn sketch(&self) -> Vec<protocol::sketch::Entry> {
        self.own.sketch()
    }

    /// Its settings. The intervals may be changed at any time.
    pub fn config_mut(&mut self) -> &mut Config {
        &mut self.config
    }

    /// A random number below `n` (0 for 0).
    pub(crate) fn random(&mut self, n: u64) -> u64 {
        below(&mut self.rng, n)
    }

    pub(crate) fn own_state(&self) -> MemberState {
        match (self.left, self.report.draining) {
            (true, _) => MemberState::Left,
            (false, true) => MemberState::Draining,
            (false, false) => MemberState::Alive,
        }
    }

    fn own_view(&self) -> MemberView {
        MemberView {
            node: self.node,
            incarnation: self.own.incarnation(),
            state: self.own_state(),
            peering: Peering::Mesh,
            version: Some(self.config.version),
            contact: self.config.contact.clone(),
            profile: self.config.profile.clone().unwrap_or_default(),
            engines: self.report.engines.clone(),
            owed_bytes: self.report.owed_bytes,
            blocks: self.report.blocks,
        }
    }

    fn event(&mut self, now: Time, event: &BlockEvent) {
        if self.own.event(event) {
            self.counters.events += 1;
            self.flush_at.get_or_insert(now + self.config.batch_every);
        } else {
            self.counters.events_skipped += 1;
        }
    }

    fn report(&mut self, now: Time, report: Report, out: &mut Vec<Out>) {
        // Requests wait for an engine that starts on demand.
        let has_standby = self.config.profile.as_ref().is_some_and(|it| !it.standby.is_empty());
        let urgent = report.draining != self.report.draining
            || has_standby && report.engines.len() != self.report.engines.len();
        self.own.set_forms(report.engines.iter().map(|it| (it.storage, it.block_tokens)));
        self.report = report;
        out.push(Out::Member(Box::new(self.own_view())));
        if urgent {
            self.publish_heartbeat(now, out);
        }
    }

    pub(crate) fn publish_heartbeat(&mut self, now: Time, out: &mut Vec<Out>) {
        self.beat += 1;
        self.beat_at = now + self.config.heartbeat_every;
        let (head, digest) = self.own.head();
        let mut beat = Heartbeat {
            node: self.node,
            incarnation: self.own.incarnation(),
            beat: self.beat,
            head,
            digest,
            contact: self.config.contact.clone(),
            engines: self.report.engines.clone(),
            owed_bytes: self.report.owed_bytes,
            draining: self.report.draining,
            blocks: self.report.blocks,
            signature: self.config.keypair.sign(b""),
        };
        beat.signature = self.config.keypair.sign(&beat.signed_bytes());
        self.beat_told = now;
        self.beat_directly(now, &beat, out);
        self.beat_far(now, &beat, out);
        if self.beat.is_multiple_of(PROFILE_EVERY) {
            self.meshed().for_each(|(node, _)| self.tell_profile(node, out));
        }
        self.last_beat = Some(Box::new(beat.clone()));
        out.push(Out::Publish(Published::Heartbeat(Box::new(beat))));
    }

    fn direct(&mut self, now: Time, from: NodeId, frame: Direct, out: &mut Vec<Out>) {
        if let Direct::Hello(hello) = frame {
            return self.greeted(now, from, *hello, out);
        }
        let Some(member) = self.members.get(&from) else {
            self.counters.strangers += 1;
            return;
        };
        let ready = member.is_ready();
        if ready {
            self.heard(now, &from, false, out);
        }
        match frame {
            // Signed, so it counts whoever brings it: this is how a node that fell back in time
            // learns of its later life, from a peer that does not greet it.
            Direct::Batches(batches) => self.batches(now, from, batches, out),
            // So are these, and a twin may be greeted by nobody.
            Direct::Heard(beat) => self.heartbeat(now, beat, out),
            Direct::Echo(beat) if beat.node == self.node => self.heartbeat(now, beat, out),
            _ if !ready => self.counters.improper += 1,
            Direct::Members(certs) => {
                let mut news: Vec<MemberCert> = Vec::new();
                for cert in certs {
                    if self.learn_cert(now, cert.clone(), Contact::default(), out) {
                        news.push(cert);
                    }
                }
                self.spread_certs(&news, Some(from), out);
            }
            Direct::Want { origin, incarnation, from: first, to } => {
                self.serve_want(now, from, (origin, incarnation), (first, to), out);
            }
            Direct::WantSnapshot { origin } => self.serve_snapshot(now, from, origin, out),
            Direct::Snapshots(snapshots) => self.snapshots(now, from, snapshots, out),
            Direct::Goodbye { incarnation } => self.goodbye(from, incarnation, out),
            Direct::WantBuckets(wanted) => self.serve_buckets(now, from, wanted, out),
            Direct::Buckets(part) => self.buckets(now, from, *part, out),
            Direct::Level(level) => self.hear_level(&from, level, out),
            Direct::Profile(profile) | Direct::WholeProfile(profile) => {
                self.hear_profile(&from, *profile, out);
            }
            Direct::Placed(placed) => self.hear_placed(from, placed, out),
            Direct::Suspects(suspicions) => self.suspected(now, from, suspicions, out),
            Direct::Probe { nonce } => self.probed(from, nonce, out),
            Direct::Ack { nonce } => self.acked(now, from, nonce, out),
            Direct::ProbeFor { subject, nonce } => {
                self.probe_for(now, from, subject, nonce, out);
            }
            Direct::Sketch(sketch) if !self.is_far(&from) => {
                self.sites.gateway.hear_sketch(now, from, sketch);
            }
            Direct::Summaries(parts) => self.hear_parts(now, from, parts, out),
            Direct::SummariesDigest(digest) => self.hear_digest(from, digest, out),
            Direct::Heads(heads) => self.hear_heads(from, &heads, out),
            Direct::Hello(_) | Direct::Sketch(_) => {}
            // The shell takes frames about records and tenants elsewhere.
            Direct::Echo(_) | Direct::State(_) | Direct::Tenants(_) => self.counters.improper += 1,
        }
    }

    fn take(&mut self, now: Time, input: In, out: &mut Vec<Out>) {
        match input {
            In::Event(event) => self.event(now, &event),
            In::Report { engines, owed_bytes, blocks, draining } => {
                self.report(now, Report { engines, owed_bytes, blocks, draining }, out);
            }
            In::Profile(profile) => self.set_profile(*profile, out),
            In::Placed(announcement) => self.placed_here(*announcement),
            In::Tenants(used) => self.sites.gateway.tenants = used,
            In::Connected(node) => self.connected(now, node, false, out),
            In::Dialled(node) => self.connected(now, node, true, out),
            In::Disconnected(node) => self.disconnected(now, node, out),
            In::Direct { from, frame } => self.direct(now, from, frame, out),
            In::Published { from, frame: Published::Heartbeat(beat) } => {
                self.ask_for_cert(now, &beat.node, from, out);
                self.heartbeat(now, beat, out);
            }
            In::Published { frame: Published::Admitted(cert), .. } => {
                self.admit(now, *cert, Contact::default(), false, out);
            }
            In::Admitted(cert) => self.admit(now, cert, Contact::default(), true, out),
            In::Known { cert, contact } => self.admit(now, cert, contact, false, out),
            In::Trust(trust) => self.set_trust(*trust, out),
            In::SnapshotCut { to, snapshots } => self.snapshot_cut(to, snapshots),
            In::BucketsCut { to, buckets } => {
                if let Some(buckets) = buckets {
                    self.send_buckets(to, *buckets);
                }
            }
            In::Diverged { origin, incarnation, seq, buckets } => {
                self.diverged(now, (origin, incarnation), seq, &buckets);
            }
            In::WallClock(wall) => self.wall_clock(now, wall, out),
            In::Withdraw => self.withdraw(out),
            In::Leave => {
                self.flush(out);
                self.leave(out);
                self.left = true;
                out.push(Out::Member(Box::new(self.own_view())));
            }
        }
    }

    fn next(&self) -> Time {
        let flush = self.flush_at.unwrap_or(self.sweep_at);
        let donate = self.donations.due(self.config.donate_bytes_s).unwrap_or(self.sweep_at);
        let announce = self.unannounced.due().unwrap_or(self.sweep_at);
        self.beat_at.min(self.sweep_at).min(flush).min(donate).min(announce)
    }
}

/// Uniform enough for choices among few; `n` of 0 gives 0.
fn below(rng: &mut ChaCha8Rng, n: u64) -> u64 {
    rng.next_u64().checked_rem(n).unwrap_or(0)
}

impl Machine for Gossip {
    type In = In;
    type Out = Out;

    fn handle(&mut self, now: Time, input: In, outbox: &mut Vec<Out>) {
        if self.left {
            return;
        }
        self.note_stall(now);
        self.take(now, input, outbox);
        self.announce(now, outbox);
        self.donate(now, outbox);
        // While a tick is overdue this stays in the past, so the stall goes on being measured.
        self.due = self.next();
    }

    fn tick(&mut self, now: Time, outbox: &mut Vec<Out>) {
        if self.left {
            return;
        }
        self.note_stall(now);
        if self.flush_at.is_some_and(|at| at <= now) {
            self.flush(outbox);
        }
        if self.beat_at <= now {
            self.publish_heartbeat(now, outbox);
            outbox.push(Out::Member(Box::new(self.own_view())));
        }
        if self.sweep_at <= now {
            self.sweep_at = now + SWEEP_EVERY;
            self.sweep_members(now, outbox);
            self.sweep_sites(now, outbox);
            self.sweep_level(now, outbox);
            self.sweep_echo(now, outbox);
            self.sweep_donor(now, outbox);
            self.sweep_gaps(now, outbox);
            self.sweep_repairs(now, outbox);
            self.dial(now, outbox);
            self.repeat_hellos(now, outbox);
        }
        self.announce(now, outbox);
        self.donate(now, outbox);
        self.due = self.next();
    }

    fn deadline(&self) -> Option<Time> {
        (!self.left).then(|| self.next())
    }
}
