//! One simulated machine: what survives a crash, and what runs on it now.

use crate::ask::Asking;
use crate::blocks::{Fetching, Lending};
use crate::disk::Medium;
use crate::dram::Dram;
use crate::mail::Part;
use crate::net::StreamId;
use crate::run::{Running, Ticket};
use crate::scenario::{Scenario, ScenarioError};
use crate::topic::Seen;
use batch::mock;
use protocol::event::{Contact, EngineLoad};
use protocol::hash::{HASH_VERSION, RoutingNamespace, Token};
use protocol::id::{EngineId, Incarnation, NodeId};
use protocol::op::{EngineSpec, LeaseId, OpId, ReadId};
use protocol::plan::{EngineProfile, Profile};
use protocol::sign::Keypair;
use protocol::time::{Span, Time};
use protocol::trust::{LABEL_ISSUER, MemberCert, UnixTime, cluster_of};
use protocol::wire::handshake::{VERSION, VERSION_6, VERSION_MIN};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use wiring::request::Context;
use wiring::{Backoff, Connections, standby};

/// Name of the model that every engine serves.
pub(crate) const MODEL: &str = "sim";
/// Number of token ids.
pub(crate) const VOCABULARY: u32 = 50_000;
/// Ends answers; never drawn by the engine.
pub(crate) const STOP: Token = Token(0);
/// The wall clock at the start of every run, in seconds.
pub(crate) const WALL_START: u64 = 1_000_000;

/// What a stream means to the node at its end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Role {
    /// Gossip with that host.
    Gossip(usize),
    /// An attempt of this request runs there.
    Ask(u64),
    /// The prompt of this request is computed there.
    Prefill(u64),
    /// This attempt runs here.
    Run(Ticket),
    /// This request runs here for an entry node, in the last release's wire version.
    OnBehalf(u64),
    /// The last answer is sent.
    Served,
    /// Blocks come from there.
    Fetch(OpId),
    /// Blocks are lent there; none before the first frame.
    Lend(Option<ReadId>),
}

/// An engine and what its node knows of it.
pub(crate) struct EngineBox {
    pub(crate) machine: mock::Engine,
    pub(crate) load: EngineLoad,
    pub(crate) alive: bool,
    /// Grows with each restart: what was meant for an earlier process is not for this one.
    pub(crate) life: u32,
    pub(crate) up_since: Time,
    pub(crate) backoff: Backoff,
    /// The last order for an engine that runs on demand, until it runs.
    pub(crate) order: Option<standby::Out>,
}

/// What a node measured of the way to another.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Way {
    /// Not asked before this.
    pub(crate) quarantined_until: Time,
    /// Bytes per second of blocks, smoothed; 0 until measured.
    pub(crate) bytes_s: f64,
    /// What the router was told last: round trip in microseconds, bandwidth, reachable.
    pub(crate) told: Option<(u64, u64, bool)>,
}

/// A running process.
pub(crate) struct Live {
    pub(crate) gossip: gossip::Gossip,
    pub(crate) router: router::Router,
    pub(crate) requests: Arc<Context>,
    pub(crate) store: kvstore::Store,
    pub(crate) state: state::State,
    pub(crate) tables: Option<crate::tables::Running>,
    pub(crate) admission: router::admission::Queue,
    pub(crate) engines: BTreeMap<EngineId, EngineBox>,
    pub(crate) standby: standby::Scheduler,
    pub(crate) dram: Dram,
    /// No message is handled by a part before this.
    pub(crate) mail_at: BTreeMap<Part, Time>,
    pub(crate) ticks: BTreeMap<Part, Time>,
    pub(crate) roles: BTreeMap<StreamId, Role>,
    pub(crate) asks: BTreeMap<u64, Asking>,
    pub(crate) runs: BTreeMap<Ticket, Running>,
    /// Leases that are asked for or held. A job's lease can outlive its attempt.
    pub(crate) leases: BTreeMap<LeaseId, Ticket>,
    /// The members that its records machine knows to have left, and whether it is leaving itself.
    pub(crate) left: BTreeSet<NodeId>,
    pub(crate) hands_over: bool,
    /// Set while it is stopping in order.
    pub(crate) drain: Option<wiring::drain::Drain>,
    pub(crate) fetches: BTreeMap<OpId, Fetching>,
    pub(crate) lendings: BTreeMap<ReadId, Lending>,
    pub(crate) roster: BTreeMap<NodeId, usize>,
    /// Gossip connections that it believes to have, by identity: twins count together.
    pub(crate) links: BTreeMap<NodeId, Connections<StreamId>>,
    /// Those that joined another connection of their identity, until a `Hello` comes on them.
    pub(crate) ungreeted: BTreeSet<StreamId>,
    pub(crate) ways: BTreeMap<NodeId, Way>,
    pub(crate) topology: gossip::Topology,
    pub(crate) owed_bytes: u64,
    /// Of the topic.
    pub(crate) seen: Seen,
    last: u64,
}

impl Live {
    /// A fresh number for a request or a read of this life.
    pub(crate) fn next(&mut self) -> u64 {
        self.last += 1;
        self.last
    }
}

/// A machine with its folder.
pub(crate) struct Host {
    pub(crate) keypair: Keypair,
    pub(crate) id: NodeId,
    pub(crate) cert: MemberCert,
    /// Bytes of gossip that it got, and events that it handled, in the second half of the safety phase.
    pub(crate) work: [u64; 2],
    /// Grows with each process that starts here; events of an earlier one are void.
    pub(crate) life: u64,
    /// Durable: the last boot counter.
    pub(crate) counter: u64,
    /// Newest wire version of the installed release.
    pub(crate) version: u16,
    /// Durable: the site's level.
    pub(crate) level: u16,
    pub(crate) live: Option<Live>,
    /// The last incarnation, also while it is down.
    pub(crate) incarnation: Incarnation,
    pub(crate) asleep_until: Time,
    /// How far its wall clock is off, in seconds.
    pub(crate) clock_error: i64,
    /// Its disk, which outlives processes.
    pub(crate) medium: Medium,
    /// Its durable records, on the same disk.
    pub(crate) records: crate::records::Folder,
    pub(crate) tables: crate::tables::Stored,
    /// A second process on a copy of another's folder.
    pub(crate) is_twin: bool,
    /// Tells lies.
    pub(crate) is_liar: bool,
    /// Its handshake names a newer version.
    pub(crate) is_newer: bool,
    /// Does not start again.
    pub(crate) is_gone: bool,
    /// When it stopped last.
    pub(crate) down_since: Time,
}

pub(crate) fn site(scenario: &Scenario, host: usize) -> String {
    format!("s{:02}", scenario.network.site(host))
}

/// Where a host is found.
pub(crate) fn contact(scenario: &Scenario, host: usize) -> Contact {
    let site = site(scenario, host);
    let is_public = scenario.network.nat_sites > 0 && !scenario.network.is_behind_nat(host);
    let cluster = [host.to_string()].into_iter().chain(is_public.then(|| "203.0.113.1:1".into()));
    Contact { cluster: cluster.collect(), http: format!("http://{host}"), site }
}

/// The host that a contact names.
pub(crate) fn host_of(contact: &Contact) -> Option<usize> {
    contact.cluster.first()?.parse().ok()
}

/// The identity of host number `n`.
pub(crate) fn keypair(n: usize) -> Keypair {
    let mut hasher = blake3::Hasher::new_derive_key("dynamo-node 2026-11 simulated identity");
    hasher.update(&(n as u64).to_le_bytes());
    Keypair::from_seed(hasher.finalize().as_bytes())
}

/// The cluster's issuing key.
pub(crate) fn issuer() -> Keypair {
    Keypair::from_seed(&[200; 32])
}

/// A member's certificate. Three of four are issuers, and so is the stolen one.
pub(crate) fn cert(keypair: &Keypair) -> MemberCert {
    let issuer = issuer();
    let cluster = cluster_of(&issuer.node());
    let [first, ..] = keypair.node().0;
    let is_issuer = first % 4 > 0 || keypair.node() == crate::access::thief();
    let labels = is_issuer.then(|| LABEL_ISSUER.into()).into_iter().collect();
    MemberCert::issue(&issuer, cluster, keypair.node(), labels, UnixTime(WALL_START))
}

/// The namespace of prefix names that all engines share.
pub(crate) fn routing() -> RoutingNamespace {
    RoutingNamespace {
        weights: [3; 32],
        tokenizer: [4; 32],
        lora: None,
        hash_version: HASH_VERSION,
    }
}

/// What engine number `engine` of every node is.
pub(crate) fn spec(scenario: &Scenario, engine: EngineId) -> EngineSpec {
    let c = &scenario.cluster;
    EngineSpec {
        engine,
        kind: "mock".into(),
        model: MODEL.into(),
        routing: routing(),
        storage: mock::storage_namespace(c.block_tokens, u64::from(c.block_bytes), c.hybrid),
        slots: c.engine_slots,
        context: c.context,
        owns_kv: false,
    }
}

/// Settings of an engine.
pub(crate) fn engine_config(scenario: &Scenario, host: usize, engine: EngineId) -> mock::Config {
    let c = &scenario.cluster;
    let speed = c.speeds.iter().cycle().nth(host).unwrap_or(&1.0);
    mock::Config {
        timing: mock::Timing { speedup_ratio: c.speedup * speed, ..mock::Timing::default() },
        max_batch: c.max_batch,
        max_batched_tokens: c.max_batched_tokens,
        ..mock::Config::new(spec(scenario, engine), VOCABULARY, STOP)
    }
}

impl Host {
    pub(crate) fn new(keypair: Keypair, medium: Medium) -> Self {
        Self {
            id: keypair.node(),
            cert: cert(&keypair),
            work: [0; 2],
            keypair,
            life: 0,
            counter: 0,
            version: VERSION,
            level: VERSION_MIN,
            live: None,
            incarnation: Incarnation::default(),
            asleep_until: Time::ZERO,
            clock_error: 0,
            medium,
            records: crate::records::Folder::default(),
            tables: Default::default(),
            is_twin: false,
            is_liar: false,
            is_newer: false,
            is_gone: false,
            down_since: Time::ZERO,
        }
    }
}

/// Builds the machines of a process.
pub(crate) fn boot(
    scenario: &Scenario,
    keypair: &Keypair,
    host: usize,
    incarnation: Incarnation,
    (now, seed): (Time, u64),
    (version, level): (u16, u16),
    records: Vec<protocol::state::Record>,
) -> Result<Live, ScenarioError> {
    let c = &scenario.cluster;
    let wrong = |error: &dyn std::fmt::Display| ScenarioError::Machines(error.to_string());
    let ids: Vec<EngineId> = (0..c.engines).map(EngineId).collect();
    let mut engines = BTreeMap::new();
    for engine in &ids {
        let config = mock::Config { seed, ..engine_config(scenario, host, *engine) };
        let machine = config.engine().map_err(|error| wrong(&error))?;
        let load = machine.load();
        let (up_since, backoff) = (now, Backoff::default());
        engines.insert(
            *engine,
            EngineBox { machine, load, alive: true, life: 0, up_since, backoff, order: None },
        );
    }
    let buggify = c.buggify.then_some(seed);
    let store = kvstore::Store::new(kvstore::Config {
        keypair: keypair.clone(),
        incarnation,
        engines: ids.iter().map(|engine| spec(scenario, *engine)).collect(),
        dram_slots: c.dram_slots,
        dram_slot_bytes: u64::from(c.block_bytes),
        nvme_slots: c.nvme_slots,
        decode_batch: 16 / c.block_tokens.clamp(1, 16),
        limits: kvstore::Limits::default(),
        retention: kvstore::Retention {
            eviction: c.eviction,
            prefetch: c.prefetch,
            bucket: c.bucket && version >= VERSION_6,
            ..Default::default()
        },
        buggify,
    })
    .map_err(|error| wrong(&error))?;
    let (router, index, loads) = router::Router::new(router::Config {
        params: params(scenario),
        buggify,
        ..router::Config::new(keypair.node(), incarnation)
    });
    let requests =
        Context::new((keypair.node(), incarnation), (index, loads), scenario.policy(), seed);
    let admission = router::admission::Queue::new(admission(scenario));
    let gossip = gossip_config(scenario, keypair, (host, incarnation, seed));
    Ok(Live {
        gossip: gossip::Gossip::new(
            gossip::Config {
                version,
                level,
                profile: gossip.profile.filter(|_| version >= VERSION_6),
                ..gossip
            },
            now,
        ),
        router,
        requests: Arc::new(requests),
        store,
        state: state::State::new(state::Config::new(keypair.node(), incarnation), now, records),
        tables: None,
        admission,
        engines,
        standby: crate::standby::scheduler(c, now),
        dram: Dram::new(c.dram_slots, c.block_bytes),
        mail_at: BTreeMap::new(),
        ticks: BTreeMap::new(),
        roles: BTreeMap::new(),
        asks: BTreeMap::new(),
        runs: BTreeMap::new(),
        leases: BTreeMap::new(),
        left: BTreeSet::new(),
        hands_over: false,
        drain: None,
        fetches: BTreeMap::new(),
        lendings: BTreeMap::new(),
        roster: BTreeMap::new(),
        links: BTreeMap::new(),
        ungreeted: BTreeSet::new(),
        ways: BTreeMap::new(),
        topology: gossip::Topology::default(),
        owed_bytes: 0,
        seen: Seen::default(),
        last: 0,
    })
}

fn gossip_config(
    scenario: &Scenario,
    keypair: &Keypair,
    (host, incarnation, seed): (usize, Incarnation, u64),
) -> gossip::Config {
    let (issuer, cert, contact) = (issuer().node(), cert(keypair), contact(scenario, host));
    let config = gossip::Config::new(keypair.clone(), incarnation, cert, issuer, contact, seed);
    gossip::Config {
        buggify: scenario.cluster.buggify.then_some(seed),
        profile: Some(profile(scenario, host)),
        level_after: Span::secs(scenario.cluster.level_after_s.into()),
        ..config
    }
}

pub(crate) fn profile(scenario: &Scenario, host: usize) -> Profile {
    let c = &scenario.cluster;
    let role = c.roles.get(host).copied().unwrap_or_default();
    let engine = |id| EngineProfile { engine: EngineId(id), role, dram_blocks: c.dram_slots };
    Profile { engines: (0..c.engines).map(engine).collect(), ..Profile::default() }
}

pub(crate) fn params(scenario: &Scenario) -> router::Params {
    router::Params {
        bandwidth_bytes_s: scenario.network.bytes_s,
        rtt_ms: scenario.network.delay_max_us as f64 / 1e3,
        ..router::Params::default()
    }
}

/// Settings of a node's admission queue.
pub(crate) fn admission(scenario: &Scenario) -> router::admission::Config {
    router::admission::Config {
        window: scenario.cluster.max_batch,
        starvation: Span::millis(scenario.cluster.starvation_ms),
        ..router::admission::Config::default()
    }
}
