//! This node as a member, and what it knows of the others.

use crate::clock::Clock;
use crate::cluster::membership::{KnownMember, Membership, Roster};
use crate::data_dir::DataDir;
use crate::database::{database_error, get};
use common::CliError;
use parking_lot::{Mutex, RwLock};
use protocol::event::{Contact, MemberState, MemberView};
use protocol::hash::{ClientSalt, HASH_VERSION, RoutingKey, RoutingNamespace, tenant_salt};
use protocol::id::{Incarnation, NodeId, TenantId};
use protocol::sign::Keypair;
use protocol::time::Time;
use protocol::wire::handshake::{Hello, VERSION, VERSION_MIN};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU16};
use tables::AccessView;
use tokio::sync::{SetOnce, watch};
use zeroize::Zeroizing;

/// Which members this node cannot reach.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Reach {
    /// The cluster has other members, and none is connected.
    pub(crate) alone: bool,
    /// What was tried and what came of it, for operators.
    pub(crate) warnings: Vec<String>,
}

pub(crate) struct Members {
    pub(crate) id: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) keypair: Keypair,
    /// Where this node can be reached.
    pub(crate) contact: Contact,
    pub(crate) membership: RwLock<Membership>,
    pub(crate) roster: Roster,
    pub(crate) access: watch::Sender<AccessView>,
    /// Set when this run has asked the others what it has missed. No member is let in before.
    pub(crate) caught_up: SetOnce<()>,
    /// This node leaves for good when it stops.
    pub(crate) leaves: AtomicBool,
    /// Each member as gossip sees it, this node included.
    pub(crate) views: RwLock<BTreeMap<NodeId, MemberView>>,
    pub(crate) topology: RwLock<gossip::Topology>,
    /// The site's level, once it is on disk.
    pub(crate) level: AtomicU16,
    pub(crate) reach: RwLock<Reach>,
    /// When each member last showed its certificate because it could not connect.
    pub(crate) rejoins: Mutex<BTreeMap<NodeId, Time>>,
    /// Where missing members have said that they are.
    pub(crate) greetings: Mutex<BTreeMap<NodeId, Contact>>,
}

impl Members {
    /// Begins with the members that the data folder remembers.
    pub(crate) fn load(
        dir: &DataDir,
        membership: Membership,
        access: AccessView,
    ) -> Result<Self, CliError> {
        let roster = Roster::default();
        for key in dir.records.keys("member").map_err(database_error)? {
            if let Some(known) = get::<KnownMember>(&dir.records, "member", &key)? {
                roster.admit(known.cert.clone());
                roster.locate(&known.cert.node, &known.contact);
            }
        }
        roster.expel(&access.trust.gone);
        roster.admit(membership.cert.clone());
        roster.locate(&dir.node(), &dir.contact());
        Ok(Self {
            id: dir.node(),
            incarnation: dir.incarnation,
            keypair: dir.keypair.clone(),
            contact: dir.contact(),
            membership: RwLock::new(membership),
            roster,
            access: watch::Sender::new(access),
            caught_up: SetOnce::new(),
            leaves: AtomicBool::new(false),
            views: RwLock::default(),
            topology: RwLock::default(),
            level: dir.level.into(),
            reach: RwLock::default(),
            rejoins: Mutex::default(),
            greetings: Mutex::default(),
        })
    }

    /// A copy of the membership.
    pub(crate) fn membership(&self) -> Membership {
        self.membership.read().clone()
    }

    /// What this node says first to other members.
    pub(crate) fn hello(&self) -> Hello {
        let membership = self.membership.read();
        Hello {
            version: VERSION,
            version_min: VERSION_MIN,
            hash_version: HASH_VERSION,
            cluster: membership.cluster(),
            node: self.id,
            incarnation: self.incarnation,
            cert: membership.cert.clone(),
            contact: self.contact.clone(),
        }
    }

    /// Whether the tables let a node be a member.
    pub(crate) fn allows(&self, node: &NodeId) -> bool {
        self.access.borrow().trust.allows(node)
    }

    /// Whether a node may be connected now.
    pub(crate) fn is_member(&self, node: &NodeId) -> bool {
        self.caught_up.initialized()
            && self.allows(node)
            && self.roster.is_member(node, Clock::unix())
    }

    /// Whether the blocks that a node has signed are taken.
    pub(crate) fn is_producer(&self, node: &NodeId) -> bool {
        self.is_member(node) || self.access.borrow().left.contains(node)
    }

    /// All members and whether each is an issuer. One stays until it leaves or is removed, however long it is down.
    pub(crate) fn issuers(&self) -> BTreeMap<NodeId, bool> {
        let (mut known, now, access) = (self.roster.all(), Clock::unix(), self.access.borrow());
        // A member of an older release withdraws its addresses when it leaves.
        known.retain(|it| now <= it.cert.expires || !it.contact.cluster.is_empty());
        let known = known.iter().map(|it| (it.cert.node, it.cert.is_issuer()));
        known.chain(access.listed.clone()).filter(|(node, _)| access.trust.allows(node)).collect()
    }

    /// All other members, also those that are down.
    pub(crate) fn others(&self) -> Vec<NodeId> {
        self.issuers().into_keys().filter(|node| *node != self.id).collect()
    }

    /// The issuing key, if this node holds the current one.
    pub(crate) fn issuing(&self) -> Option<Keypair> {
        self.access.borrow().issuing()
    }

    /// This node, then the others.
    pub(crate) fn all(&self) -> impl Iterator<Item = NodeId> + use<> {
        [self.id].into_iter().chain(self.others())
    }

    /// A part of what gossip knows of a member.
    pub(crate) fn view_of<T>(
        &self,
        node: &NodeId,
        part: impl FnOnce(&MemberView) -> T,
    ) -> Option<T> {
        self.views.read().get(node).map(part)
    }

    /// Whether a member is known to be in another site.
    pub(crate) fn is_far(&self, node: &NodeId) -> bool {
        let is_other = |site: &String| !site.is_empty() && *site != self.contact.site;
        self.view_of(node, |view| is_other(&view.contact.site)) == Some(true)
    }

    /// Whether a member is outside the mesh.
    pub(crate) fn is_remote(&self, node: &NodeId) -> bool {
        self.view_of(node, MemberView::is_remote) == Some(true)
    }

    pub(crate) fn is_gateway(&self) -> bool {
        self.topology.read().gateways.contains(&self.id)
    }

    /// The other sites of which every member that has not left is dead.
    pub(crate) fn lost_sites(&self) -> BTreeSet<String> {
        let (views, mut is_lost) = (self.views.read(), BTreeMap::new());
        for view in views.values().filter(|it| it.is_remote() && it.state != MemberState::Left) {
            *is_lost.entry(&view.contact.site).or_insert(true) &= view.state == MemberState::Dead;
        }
        is_lost.into_iter().filter(|(_, is_lost)| *is_lost).map(|(site, _)| site.clone()).collect()
    }

    /// What is wrong between the sites, for operators.
    pub(crate) fn site_warnings(&self) -> Vec<String> {
        let lost = self.lost_sites().into_iter().map(|site| {
            format!(
                "no member of site {site:?} is heard; check that they run, and that they and this site can dial a \
                 common member (see docs/edge.md)"
            )
        });
        let contradicted = self.topology.read().contradicted.clone();
        let contradicted = contradicted.into_iter().map(|(gateway, member)| {
            let (gateway, member) = (gateway.short(), member.short());
            format!(
                "gateway {gateway} calls its neighbour {member} dead, but others hear it; check the network between \
                 the two, or remove {gateway} if it is not to be trusted"
            )
        });
        lost.chain(contradicted).collect()
    }

    /// A member's state; `None` if gossip does not know it.
    pub(crate) fn state_of(&self, node: &NodeId) -> Option<MemberState> {
        self.view_of(node, |view| view.state)
    }

    pub(crate) fn is_alive(&self, node: &NodeId) -> bool {
        self.state_of(node) == Some(MemberState::Alive)
    }

    /// Whether gossip has no connection to a member.
    pub(crate) fn is_missing(&self, node: &NodeId) -> bool {
        matches!(self.state_of(node), None | Some(MemberState::Dead | MemberState::Left))
    }

    /// A secret of a tenant that only members know, to derive keys from.
    pub(crate) fn tenant_secret(&self, tenant: &TenantId, salt: Option<&ClientSalt>) -> [u8; 32] {
        tenant_salt(&self.membership.read().salt_root.1, &tenant.0, salt)
    }

    /// The key of a tenant's prefix hashes in a namespace.
    pub(crate) fn routing_key(
        &self,
        routing: &RoutingNamespace,
        tenant: &TenantId,
        salt: Option<&ClientSalt>,
    ) -> RoutingKey {
        RoutingKey::derive(routing, &Zeroizing::new(self.tenant_secret(tenant, salt)))
    }
}
