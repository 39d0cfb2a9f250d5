//! A running node: what its tasks, listeners and actors share.

use crate::actors::dispatch::Dispatcher;
use crate::catalog::{Catalog, Offer};
use crate::clock::Clock;
use crate::cluster::membership::{KnownMember, Membership, Roster};
use crate::config::Config;
use crate::drain::Drain;
use crate::engines::table::Engines;
use common::CliError;
use frontend::ServedModel;
use protocol::block::StorageId;
use protocol::card::BlobDigest;
use protocol::event::{Contact, EngineReport, MemberState, MemberView};
use protocol::hash::{ClientSalt, RoutingKey, RoutingNamespace, tenant_salt};
use protocol::id::{Incarnation, NodeId, TenantId};
use protocol::op::EngineSpec;
use protocol::prompt::Prompt;
use protocol::time::Time;
use protocol::trust::{JoinToken, LABEL_ISSUER, TokenFields, UnixTime};
use protocol::wire::join::JoinRefusal;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;
use tiers::Records;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wiring::Input;
use wiring::request::{Context, Route};
use zeroize::Zeroizing;

/// Which members this node cannot reach.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Reach {
    /// The cluster has other members, and none is connected.
    pub(crate) alone: bool,
    /// What was tried and what came of it, for operators.
    pub(crate) warnings: Vec<String>,
}

/// Everything that a node's tasks share.
pub(crate) struct Node {
    pub(crate) config: Config,
    pub(crate) clock: Clock,
    pub(crate) id: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) board: Arc<Dispatcher>,
    pub(crate) roster: Roster,
    /// What requests are placed by.
    pub(crate) requests: Arc<Context>,
    /// The policy, if it is written in Python.
    pub(crate) python: Option<policy::Policy>,
    /// The DRAM pool of each storage namespace.
    pub(crate) dram: BTreeMap<StorageId, Arc<kernels::Pool>>,
    pub(crate) engines: Arc<Engines>,
    /// Why engines of the configuration did not start, and what the others cannot do.
    pub(crate) engine_warnings: Vec<String>,
    /// The models that requests are taken for.
    pub(crate) catalog: Catalog,
    /// Bounds the engine's events in the block manager's mailbox.
    pub(crate) engine_mail: Arc<Semaphore>,
    /// Bounds frames of peers in the gossip machine's mailbox.
    pub(crate) gossip_mail: Arc<Semaphore>,
    /// Bounds frames of peers about replicated records in their machine's mailbox.
    pub(crate) state_mail: Arc<Semaphore>,
    /// Cancelled when the node stops.
    pub(crate) stop: CancellationToken,
    /// Every task that outlives its caller.
    pub(crate) tasks: TaskTracker,
    pub(crate) records: Arc<Records>,
    /// The cluster's replicated records.
    pub(crate) state: crate::actors::records::StateHandle,
    pub(crate) membership: RwLock<Membership>,
    pub(crate) contact: RwLock<Contact>,
    pub(crate) views: RwLock<BTreeMap<NodeId, MemberView>>,
    /// The site's level, once it is on disk.
    pub(crate) level: AtomicU16,
    pub(crate) reach: RwLock<Reach>,
    /// When each member last showed its certificate because it could not connect.
    pub(crate) rejoins: Mutex<BTreeMap<NodeId, Time>>,
    pub(crate) transfer: Arc<transfer::Transfer>,
    pub(crate) admin_key: Zeroizing<String>,
    pub(crate) drain: Drain,
    pub(crate) purges: crate::blocks::purges::Purges,
    pub(crate) bucket: Option<crate::blocks::bucket::Bucket>,
    pub(crate) audit: crate::audit::Audit,
    pub(crate) usage: crate::usage::UsageLedger,
    /// Bytes lent to peers that read them now.
    pub(crate) owed: Arc<AtomicU64>,
    pub(crate) tally: crate::admin::metrics::Tally,
    /// Why the node stops, when something went wrong.
    pub(crate) fault: Mutex<Option<CliError>>,
}

fn read<T>(lock: &RwLock<T>) -> std::sync::RwLockReadGuard<'_, T> {
    lock.read().unwrap_or_else(PoisonError::into_inner)
}

impl Node {
    /// A copy of the membership.
    pub(crate) fn membership(&self) -> Membership {
        read(&self.membership).clone()
    }

    /// Where this node can be reached.
    pub(crate) fn contact(&self) -> Contact {
        read(&self.contact).clone()
    }

    /// Which members it cannot reach.
    pub(crate) fn reach(&self) -> Reach {
        read(&self.reach).clone()
    }

    /// A member's state; `None` if gossip does not know it.
    pub(crate) fn state_of(&self, node: &NodeId) -> Option<MemberState> {
        self.view_of(node, |view| view.state)
    }

    /// A part of what gossip knows of a member.
    pub(crate) fn view_of<T>(
        &self,
        node: &NodeId,
        part: impl FnOnce(&MemberView) -> T,
    ) -> Option<T> {
        read(&self.views).get(node).map(part)
    }

    /// Compares in constant time.
    pub(crate) fn admin_key_is(&self, key: &str) -> bool {
        blake3::hash(key.as_bytes()) == blake3::hash(self.admin_key.as_bytes())
    }

    /// The key of prefix names of a model for a tenant; `None` when the model has just gone.
    pub(crate) fn routing_key(
        &self,
        served: &ServedModel,
        tenant: &TenantId,
        salt: Option<&ClientSalt>,
    ) -> Option<RoutingKey> {
        Some(self.key_within(&self.catalog.namespace(served)?, tenant, salt))
    }

    /// Where a prompt for the model with this namespace may run.
    pub(crate) fn route(&self, namespace: &RoutingNamespace, prompt: &Prompt) -> Route {
        Route::new(namespace.id(), self.key_within(namespace, &prompt.tenant, prompt.salt.as_ref()))
    }

    /// The key of prefix names in a namespace for a tenant.
    pub(crate) fn key_within(
        &self,
        routing: &RoutingNamespace,
        tenant: &TenantId,
        salt: Option<&ClientSalt>,
    ) -> RoutingKey {
        let root = Zeroizing::new(read(&self.membership).salt_root.1);
        let salt = Zeroizing::new(tenant_salt(&root, &tenant.0, salt));
        RoutingKey::derive(routing, &salt)
    }

    /// What only nodes of the cluster know of a tenant, to derive keys from.
    pub(crate) fn tenant_secret(&self, tenant: &TenantId) -> [u8; 32] {
        let root = Zeroizing::new(read(&self.membership).salt_root.1);
        tenant_salt(&root, &tenant.0, None)
    }

    /// Lists the models anew.
    pub(crate) fn relist(&self) {
        self.catalog.relist(&read(&self.views));
    }

    /// Cards of models that other members offer and that are not known here.
    pub(crate) fn unknown_cards(&self) -> BTreeMap<BlobDigest, Offer> {
        self.catalog.unknown(&read(&self.views))
    }

    /// Whether a request could be served now.
    pub(crate) fn readiness(&self) -> Result<(), String> {
        if self.drain.is_on() {
            return Err("this node is draining".into());
        }
        let routed = self.catalog.routed();
        let serves = |view: &MemberView| {
            view.state == MemberState::Alive
                && view.engines.iter().any(|engine| routed.contains(&engine.routing))
        };
        let here = self.engines.lives().next().is_some();
        if here || read(&self.views).values().any(serves) {
            return Ok(());
        }
        let models = self.catalog.models();
        let names: Vec<&str> = models.iter().map(|model| model.name.as_str()).collect();
        Err(match (names.is_empty(), self.catalog.awaits(None)) {
            (false, _) => format!("no node serves the model {} now", names.join(", ")),
            (true, true) => "the tokenizer of another node's model is still being fetched".into(),
            (true, false) => "no node of this cluster serves a model".into(),
        })
    }

    /// Whether a node is alive as gossip sees it.
    pub(crate) fn is_alive(&self, node: &NodeId) -> bool {
        self.state_of(node) == Some(MemberState::Alive)
    }

    fn engine_reports(&self) -> impl Iterator<Item = EngineReport> {
        let base = self
            .engines
            .lives()
            .map(|life| life.engine.spec().report(BlobDigest([0; 32]), life.load()));
        base.flat_map(|base| self.catalog.reports(base))
    }

    /// The namespace of the model that an engine serves under this name.
    pub(crate) fn namespace_on<'a>(
        &'a self,
        spec: &'a EngineSpec,
        model: &str,
    ) -> &'a RoutingNamespace {
        self.catalog.adapter(spec.engine, model).unwrap_or(&spec.routing)
    }

    /// Tells gossip what the next heartbeat says, after the block manager has handled all before.
    pub(crate) async fn report(&self) {
        let blocks = crate::admin::status::blocks(self).await;
        self.board.send(Input::Gossip(gossip::In::Report {
            engines: self.engine_reports().collect(),
            owed_bytes: self.owed.load(Ordering::Relaxed),
            blocks,
            draining: self.drain.is_on(),
        }));
    }

    /// What this node says first to other members.
    pub(crate) fn hello(&self, membership: &Membership) -> protocol::wire::handshake::Hello {
        crate::startup::hello(membership, self.incarnation, self.contact())
    }

    /// Waits until the engines have measured their speed and the router knows them: until then
    /// nothing is placed here.
    pub(crate) async fn placeable(&self) {
        let known = || {
            let own = self.requests.loads.node(&self.id);
            self.engines.are_measured()
                && own.is_some_and(|own| own.view.engines.len() == self.engine_reports().count())
        };
        while !known() && !self.stop.is_cancelled() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Waits until a node without an engine knows a model of other members, if there are any: a
    /// moment after it has heard of them.
    pub(crate) async fn serving(&self) {
        const PATIENCE: Duration = Duration::from_secs(10);
        let alone = self.roster.all().len() < 2;
        let ready = async {
            while self.readiness().is_err() && !self.stop.is_cancelled() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        if !alone && tokio::time::timeout(PATIENCE, ready).await.is_err() {
            tracing::warn!("no member serves a model yet; requests are refused until one does");
        }
    }

    /// The ticket: nothing secret.
    pub(crate) fn ticket(&self) -> String {
        let membership = self.membership();
        let addresses = self.contact().cluster.join(",");
        format!("dnt1-{}-{}@{addresses}", membership.cluster(), membership.issuer)
    }

    /// Makes a join token.
    pub(crate) fn issue_token(
        &self,
        hours: u64,
        uses: u32,
        issuer: bool,
    ) -> Result<Zeroizing<String>, CliError> {
        let membership = self.membership();
        let issuing = membership.issuing().ok_or_else(|| {
            CliError::new("this member has no issuing key", "ask a member labelled `issuer`")
        })?;
        let fields = TokenFields {
            cluster: membership.cluster(),
            issuer: membership.issuer,
            serial: common::entropy::<8>().map(u64::from_le_bytes)?,
            expires: UnixTime(Clock::unix().0.saturating_add(hours.saturating_mul(3600))),
            uses,
            labels: if issuer { vec![LABEL_ISSUER.into()] } else { Vec::new() },
            addresses: self.contact().cluster,
        };
        Ok(JoinToken::issue(&issuing, fields).to_text())
    }

    /// Counts one use of a token, durably; refuses when none is left.
    pub(crate) fn count_token_use(&self, token: &TokenFields) -> Result<(), JoinRefusal> {
        let key = token.serial.to_le_bytes();
        let used: u32 = crate::startup::get(&self.records, "token-use", &key)
            .ok()
            .flatten()
            .unwrap_or_default();
        if used >= token.uses {
            return Err(JoinRefusal::UsedUp);
        }
        crate::startup::put(&self.records, "token-use", &key, &(used + 1)).map_err(|error| {
            tracing::error!(%error, "the use of a join token could not be recorded");
            JoinRefusal::Busy
        })
    }

    /// Remembers a member across restarts.
    pub(crate) fn remember(&self, known: &KnownMember) {
        let saved = crate::startup::put(&self.records, "member", &known.cert.node.0, known);
        if let Err(error) = saved {
            tracing::warn!(%error, "a member could not be saved to disk");
        }
    }

    /// Stops because something is wrong.
    pub(crate) fn fail(&self, fault: CliError) {
        self.fault.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(fault);
        self.stop.cancel();
    }
}
