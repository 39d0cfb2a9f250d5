//! Members, engines, paths and the placements in flight, as request tasks read them.

use crate::Params;
use crate::answers::{Answers, Observed};
use crate::conversations::Conversations;
use crate::flights::Flights;
use crate::index::Held;
use crate::members::Members;
use crate::sketches::Sketches;
use arc_swap::ArcSwap;
use protocol::block::StorageId;
use protocol::event::{EngineReport, MemberView};
use protocol::hash::PrefixHash;
use protocol::id::{EngineId, Incarnation, NodeId, Target};
use protocol::sketch;
use protocol::time::{Span, Time};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// A first token is late when it takes so many times its estimate, and so much more.
const LATE: (u64, Span) = (3, Span::millis(250));
/// So many late ones in a row count against a node.
const LATE_IN_A_ROW: u32 = 3;
/// What counts against it halves in this time, so that it is tried again.
const LATE_HALVES: Span = Span::secs(10);
/// How long a broken connection counts against a node. By then gossip suspects one that is gone.
const DOUBT: Span = Span::secs(2);

/// What this node measured on the way to another.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Path {
    /// Smoothed round trip, milliseconds; 0 until measured.
    pub rtt_ms: f32,
    /// Smoothed bandwidth, bytes per second; 0 until measured.
    pub bytes_s: f64,
    /// False when the node cannot be reached from here, whatever others say.
    pub reachable: bool,
}

/// A member, with what this node knows of the way to it.
#[derive(Clone, PartialEq, Debug)]
pub struct Node {
    /// What gossip says.
    pub view: MemberView,
    /// When it said so.
    pub heard: Time,
    /// `None` before the first measurement: then the defaults hold.
    pub path: Option<Path>,
    observed: BTreeMap<EngineId, Observed>,
}

impl Node {
    pub(crate) fn observed(&self, engine: EngineId) -> Observed {
        self.observed.get(&engine).copied().unwrap_or_default()
    }

    /// The name of its site.
    pub fn site(&self) -> &str {
        &self.view.contact.site
    }

    /// Whether a way to it is not known to be closed.
    pub fn reachable(&self) -> bool {
        self.path.is_none_or(|path| path.reachable)
    }
}

/// A node's last first tokens, which all came late.
#[derive(Clone, Copy)]
struct Late {
    count: u32,
    /// The least delay among them, smoothed towards the later ones.
    ms: f64,
    at: Time,
}

struct Shared {
    params: ArcSwap<Params>,
    members: RwLock<Members>,
    sketches: RwLock<Sketches>,
    flights: RwLock<Flights>,
    answers: RwLock<Answers>,
    conversations: RwLock<Conversations>,
    late: RwLock<BTreeMap<NodeId, Late>>,
    /// Nodes to which a connection broke: in which incarnation, and until when that counts.
    doubts: RwLock<BTreeMap<NodeId, (Incarnation, Time)>>,
    turns: AtomicU64,
}

/// A shared view for request tasks; the router machine writes members and paths, choosers add
/// their own placements.
#[derive(Clone)]
pub struct Loads {
    shared: Arc<Shared>,
}

impl std::fmt::Debug for Loads {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Loads {{ nodes: {} }}", self.members().all.len())
    }
}

fn forms(nodes: &BTreeMap<NodeId, Arc<Node>>) -> impl Iterator<Item = (StorageId, u32)> {
    let engines = nodes.values().flat_map(|node| &node.view.engines);
    engines.map(|report| (report.storage, report.block_tokens))
}

impl Loads {
    pub(crate) fn new(me: &NodeId, params: Params) -> Self {
        Self {
            shared: Arc::new(Shared {
                params: ArcSwap::from_pointee(params),
                members: RwLock::new(Members::new(me)),
                sketches: RwLock::default(),
                flights: RwLock::default(),
                answers: RwLock::default(),
                conversations: RwLock::default(),
                doubts: RwLock::default(),
                late: RwLock::default(),
                turns: AtomicU64::new(0),
            }),
        }
    }

    /// Weights and defaults.
    pub fn params(&self) -> Params {
        **self.shared.params.load()
    }

    /// For all later placements.
    pub fn set_params(&self, params: Params) {
        self.shared.params.store(Arc::new(params));
    }

    /// All members known, by id.
    pub fn nodes(&self) -> Arc<BTreeMap<NodeId, Arc<Node>>> {
        self.members().all.clone()
    }

    /// One member.
    pub fn node(&self, id: &NodeId) -> Option<Arc<Node>> {
        self.members().all.get(id).cloned()
    }

    /// The storage namespace of every engine in the mesh, with the tokens of its blocks.
    pub fn forms(&self) -> Vec<(StorageId, u32)> {
        forms(&self.members().mesh).collect()
    }

    /// What remote members have of a prompt whose 16-token granules are named `prefix`, in the forms that some
    /// nodes serve.
    pub fn held_remotely(
        &self,
        prefix: &[PrefixHash],
        serving: &BTreeMap<NodeId, Arc<Node>>,
    ) -> Vec<Held> {
        let nodes = self.nodes();
        self.sketches().held(prefix, forms(serving), &nodes)
    }

    /// Whether a gateway has told this.
    pub fn has_sketched(&self, entry: &sketch::Entry) -> bool {
        self.sketches().holders(entry.prefix).any(|(it, _)| it == entry)
    }

    /// Members that are known to speak only wire versions below this one. None of them is remote.
    pub fn older_than(&self, version: u16) -> Vec<NodeId> {
        let nodes = &self.members().mesh;
        let older = nodes.values().filter(|node| node.view.version.is_some_and(|v| v < version));
        older.map(|node| node.view.node).collect()
    }

    /// A connection to this incarnation of a node broke, so it has probably died.
    pub fn doubt(&self, node: NodeId, incarnation: Incarnation, now: Time) {
        let mut doubts = self.shared.doubts.write().unwrap_or_else(PoisonError::into_inner);
        doubts.retain(|_, (_, until)| now < *until);
        doubts.insert(node, (incarnation, now + DOUBT));
    }

    /// Router machine only: a node is connected again.
    pub(crate) fn trust(&self, node: &NodeId) {
        self.shared.doubts.write().unwrap_or_else(PoisonError::into_inner).remove(node);
    }

    /// The nodes that are in [doubt](Self::doubt). No blocks are fetched from them.
    pub fn doubted(&self, now: Time) -> Vec<NodeId> {
        let doubts = self.shared.doubts.read().unwrap_or_else(PoisonError::into_inner);
        let holds = |(node, (incarnation, until)): &(&NodeId, &(Incarnation, Time))| {
            now < *until && self.node(node).is_some_and(|n| n.view.incarnation == *incarnation)
        };
        doubts.iter().filter(holds).map(|(node, _)| *node).collect()
    }

    /// Placements from here so far; what round-robin goes by.
    pub fn turns(&self) -> u64 {
        self.shared.turns.load(Ordering::Relaxed)
    }

    pub(crate) fn members(&self) -> RwLockReadGuard<'_, Members> {
        self.shared.members.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn members_mut(&self) -> RwLockWriteGuard<'_, Members> {
        self.shared.members.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn sketches(&self) -> RwLockReadGuard<'_, Sketches> {
        self.shared.sketches.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn sketches_mut(&self) -> RwLockWriteGuard<'_, Sketches> {
        self.shared.sketches.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Router machine only: a member's latest view, with what was measured of the way to it.
    pub(crate) fn member(&self, now: Time, view: MemberView, path: Option<Path>) {
        let known =
            self.node(&view.node).filter(|known| known.view.incarnation == view.incarnation);
        self.answers_mut().expire(&view.node, now);
        let observe = |report: &EngineReport| {
            let mut engine =
                known.as_ref().map(|it| it.observed(report.engine)).unwrap_or_default();
            engine.hear(view.target(report.engine), report, &self.answers(), now);
            (report.engine, engine)
        };
        let observed = view.engines.iter().map(observe).collect();
        self.members_mut().insert(Node { view, heard: now, path, observed });
    }

    /// Router machine only: a measurement of the way to a member.
    pub(crate) fn path(&self, node: &NodeId, path: Path) {
        let Some(known) = self.node(node) else { return };
        self.members_mut().insert(Node { path: Some(path), ..Node::clone(&known) });
    }

    /// Router machine only: a member is forgotten.
    pub(crate) fn forget(&self, node: &NodeId) {
        self.shared.late.write().unwrap_or_else(PoisonError::into_inner).remove(node);
        self.answers_mut().forget(node);
        self.members_mut().remove(node);
    }

    pub(crate) fn count_turn(&self) {
        self.shared.turns.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn flights(&self) -> RwLockReadGuard<'_, Flights> {
        self.shared.flights.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn flights_mut(&self) -> RwLockWriteGuard<'_, Flights> {
        self.shared.flights.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn answers(&self) -> RwLockReadGuard<'_, Answers> {
        self.shared.answers.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn answers_mut(&self) -> RwLockWriteGuard<'_, Answers> {
        self.shared.answers.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn conversations(&self) -> RwLockReadGuard<'_, Conversations> {
        self.shared.conversations.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn conversations_mut(&self) -> RwLockWriteGuard<'_, Conversations> {
        self.shared.conversations.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Compares a first token's time with its estimate; true if the node has begun to be late.
    pub(crate) fn answered(&self, target: Target, expected: Span, took: Span, now: Time) -> bool {
        // The wait for a batch slot depends on when answers end, which no report tells.
        let is_full = |it: &EngineReport| {
            it.engine == target.engine && (1..=it.load.running).contains(&it.load.seats)
        };
        if self.node(&target.node).is_some_and(|node| node.view.engines.iter().any(is_full)) {
            return false;
        }
        let mut all = self.shared.late.write().unwrap_or_else(PoisonError::into_inner);
        if took <= expected * LATE.0 + LATE.1 {
            all.remove(&target.node);
            return false;
        }
        let ms = took.as_ms() - expected.as_ms();
        let late = all.entry(target.node).or_insert(Late { count: 0, ms, at: now });
        *late = Late { count: late.count.saturating_add(1), ms: ms.min(2.0 * late.ms), at: now };
        late.count == LATE_IN_A_ROW
    }

    /// The delay to expect of a node beyond what its own reports imply. It bounds the harm of one that
    /// claims blocks or a speed that it does not have.
    pub fn late_ms(&self, node: &NodeId, now: Time) -> f64 {
        let all = self.shared.late.read().unwrap_or_else(PoisonError::into_inner);
        let late = all.get(node).filter(|late| late.count >= LATE_IN_A_ROW);
        late.map_or(0.0, |late| {
            late.ms * 0.5f64.powf(now.since(late.at).as_ms() / LATE_HALVES.as_ms())
        })
    }
}
