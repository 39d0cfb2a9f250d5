//! Who has access: the result of the orders that a node has stored.
//!
//! Entries arrive after all that their author knew, and an order counts if its author is an issuer when it arrives.
//! So nothing that a removed member signs has an effect on a node that knows of the removal. A node that took such
//! orders earlier takes back what they granted. What they withdrew stays withdrawn.

use crate::keyring::Keyring;
use protocol::access::{Digest, Order, Rotation, Token};
use protocol::id::{ClusterId, NodeId};
use protocol::tables::{Author, Entry};
use protocol::trust::{MemberCert, Trust, cluster_of};
use protocol::wire::handshake::{VERSION_6, VERSION_MIN};
use std::collections::{BTreeMap, BTreeSet};

/// Runs of a removed member whose grants are kept; so many hashes fit into an entry.
const RUNS_MAX: usize = 1024;

/// An order that counts.
#[derive(Debug)]
struct Counted {
    author: Author,
    /// Among its author's orders.
    position: usize,
    order: Order,
}

/// What can be taken back with its author.
#[derive(Debug, Default)]
struct Granted {
    /// The members that entries name, and whether each is an issuer.
    members: BTreeMap<NodeId, bool>,
    /// Those that have shown their certificate as an issuer.
    proven: BTreeSet<NodeId>,
    rotation: Option<Rotation>,
    /// Each with the nodes that it has admitted.
    tokens: BTreeMap<u64, (Token, BTreeSet<NodeId>)>,
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Access {
    cluster: ClusterId,
    grants: Vec<Counted>,
    /// For each order of an author, a hash of all its orders up to that one.
    hashes: BTreeMap<Author, Vec<Digest>>,
    granted: Granted,
    /// API keys and tenants.
    pub keyring: Keyring,
    /// Each with the issuer that removed it, or with itself if it has left.
    gone: BTreeMap<NodeId, NodeId>,
    removed_issuers: BTreeSet<NodeId>,
    /// All that are or were issuers.
    ever_issuers: BTreeSet<NodeId>,
    revoked_tokens: BTreeSet<u64>,
    first_key: Option<NodeId>,
    later_keys: Vec<NodeId>,
    /// The newest rotation was taken back, so the tokens that it had ended must not come back.
    lost_rotation: bool,
    /// Removals by former members, which count only where they came in time: of whom, and by whom.
    late_removals: BTreeMap<NodeId, NodeId>,
    version_min: u16,
}

impl Access {
    /// `key` is an issuing key that this node holds or has joined with.
    pub(crate) fn new(cluster: ClusterId, key: NodeId) -> Self {
        let is_first = cluster_of(&key) == cluster;
        Self {
            cluster,
            grants: Vec::new(),
            hashes: BTreeMap::new(),
            granted: Granted::default(),
            keyring: Keyring::default(),
            gone: BTreeMap::new(),
            removed_issuers: BTreeSet::new(),
            ever_issuers: BTreeSet::new(),
            revoked_tokens: BTreeSet::new(),
            first_key: is_first.then_some(key),
            later_keys: (!is_first).then_some(key).into_iter().collect(),
            lost_rotation: false,
            late_removals: BTreeMap::new(),
            version_min: VERSION_MIN,
        }
    }

    /// Who may belong.
    pub fn trust(&self) -> Trust {
        let members = self.rotation().map(|_| self.members().map(|(node, _)| node).collect());
        Trust {
            cluster: self.cluster,
            keys: self.later_keys.iter().rev().chain(&self.first_key).copied().collect(),
            members,
            gone: self.gone.keys().copied().collect(),
            version_min: self.version_min,
        }
    }

    /// The members that entries name, and whether each is an issuer.
    pub fn members(&self) -> impl Iterator<Item = (NodeId, bool)> {
        let all = self.granted.members.iter().map(|(node, is_issuer)| (*node, *is_issuer));
        all.filter(|(node, _)| !self.gone.contains_key(node))
    }

    /// Those that are gone, each with the issuer that removed it, or with itself if it has left.
    pub fn gone(&self) -> &BTreeMap<NodeId, NodeId> {
        &self.gone
    }

    /// Whether a node's orders count now.
    pub fn is_issuer(&self, node: &NodeId) -> bool {
        self.granted.members.get(node) == Some(&true) && !self.gone.contains_key(node)
    }

    /// The public part of the current issuing key.
    pub fn key(&self) -> Option<NodeId> {
        self.rotation().map(|it| it.key).or(self.first_key)
    }

    /// All tokens that were made or used, with the nodes that each has admitted.
    pub fn tokens(&self) -> &BTreeMap<u64, (Token, BTreeSet<NodeId>)> {
        &self.granted.tokens
    }

    /// Whether a token was revoked, or ended by a rotation.
    pub fn is_revoked(&self, token: &Token) -> bool {
        self.revoked_tokens.contains(&token.serial)
            || self.key() != Some(token.key)
            || self.lost_rotation
    }

    /// Whether a removed member may hold the current issuing key.
    pub fn needs_rotation(&self) -> bool {
        let known = self.rotation().map_or(0, |it| it.removed_issuers as usize);
        self.lost_rotation || self.removed_issuers.len() > known
    }

    /// Members that a former member has removed too late, each with that one. Some nodes may have obeyed.
    pub fn late_removals(&self) -> impl Iterator<Item = (&NodeId, &NodeId)> {
        self.late_removals.iter().filter(|(node, _)| !self.gone.contains_key(node))
    }

    pub(crate) fn rotation(&self) -> Option<&Rotation> {
        self.granted.rotation.as_ref()
    }

    pub(crate) fn first_key(&self) -> Option<NodeId> {
        self.first_key
    }

    pub(crate) fn is_proven(&self, node: &NodeId) -> bool {
        self.granted.proven.contains(node)
    }

    pub(crate) fn removed_issuers(&self) -> usize {
        self.removed_issuers.len()
    }

    /// The hashes for [`Order::Remove`].
    pub(crate) fn last_hashes(&self, node: NodeId) -> Vec<Digest> {
        let runs = self.hashes.iter().filter(|(author, _)| author.node == node);
        runs.filter_map(|(_, hashes)| hashes.last().copied()).take(RUNS_MAX).collect()
    }

    /// Whether the cluster's first key has made this node an issuer.
    fn proves(&self, node: &NodeId, key: &NodeId, cert: &MemberCert) -> bool {
        (cert.node, cluster_of(key)) == (*node, self.cluster)
            && cert.is_issuer()
            && cert.is_genuine(key, self.cluster)
    }

    /// Whether an order of this node would count now.
    pub(crate) fn counts(&self, by: &NodeId, order: &Order) -> bool {
        match order {
            Order::Leave => !self.gone.contains_key(by),
            Order::Issuer(key, cert) => {
                let is_possible = self.rotation().is_none() && !self.gone.contains_key(by);
                (is_possible || self.is_issuer(by)) && self.proves(by, key, cert)
            }
            // An issuer that died just after its order may be removed by one that has not heard of it.
            Order::RevokeToken(_) | Order::RevokeKey(_) => self.ever_issuers.contains(by),
            _ => self.is_issuer(by),
        }
    }

    /// Takes the order of an entry; false if it does not count.
    pub(crate) fn apply(&mut self, entry: &Entry, order: Order) -> bool {
        let (author, by) = (entry.author, entry.author.node);
        let hashes = self.hashes.entry(author).or_default();
        let position = hashes.len();
        hashes.push(entry.chained_hash(&hashes.last().copied().unwrap_or_default()));
        match &order {
            // Its revocations count here as on the nodes that got them before its removal.
            Order::Issuer(key, cert)
                if self.gone.contains_key(&by) && self.proves(&by, key, cert) =>
            {
                self.ever_issuers.insert(by);
            }
            _ if !self.ever_issuers.contains(&by) => {}
            // Members may have certificates from that key even if the rotation does not count.
            Order::Rotate(it) if !self.later_keys.contains(&it.key) => self.later_keys.push(it.key),
            Order::Remove(node, _) if !self.is_issuer(&by) => {
                self.late_removals.insert(*node, by);
            }
            _ => {}
        }
        if !self.counts(&by, &order) {
            return false;
        }
        // An older release would not enforce these, and would open the cluster's engines to anybody.
        if let Order::Remove(..)
        | Order::Rotate(_)
        | Order::Key(_)
        | Order::RevokeKey(_)
        | Order::Tenant(..)
        | Order::Sites(..) = order
        {
            self.version_min = VERSION_6 + 1;
        }
        match order {
            Order::Leave => _ = self.gone.insert(by, by),
            Order::RevokeToken(serial) => _ = self.revoked_tokens.insert(serial),
            Order::RevokeKey(digest) => self.keyring.revoke(digest),
            Order::Remove(node, hashes) => self.remove(node, by, &hashes),
            order => {
                let rotation = if let Order::Rotate(it) = &order { Some(it.clone()) } else { None };
                self.grant(&Counted { author, position, order: order.clone() });
                self.grants.push(Counted { author, position, order });
                if let Some(rotation) = rotation {
                    self.keep_only(&rotation.members);
                    self.lost_rotation &= self.rotation() != Some(&rotation);
                }
            }
        }
        true
    }

    fn remove(&mut self, node: NodeId, by: NodeId, last: &[Digest]) {
        // Before the first rotation, any member may be an issuer that has not shown its certificate.
        if self.granted.members.get(&node) != Some(&false) {
            self.removed_issuers.insert(node);
        }
        self.gone.entry(node).or_insert(by);
        let kept = |hashes: &[Digest]| hashes.iter().rposition(|hash| last.contains(hash));
        let runs = self.hashes.iter().filter(|(author, _)| author.node == node);
        let ends: BTreeMap<_, _> = runs.map(|(author, hashes)| (*author, kept(hashes))).collect();
        self.take_back(|it| ends.get(&it.author).is_some_and(|end| *end < Some(it.position)));
    }

    /// Whoever had the first key could make issuers that no member has seen.
    fn keep_only(&mut self, members: &BTreeMap<NodeId, bool>) {
        let is_known =
            |node: &NodeId| members.get(node) == Some(&true) || self.gone.contains_key(node);
        let unknown: BTreeSet<NodeId> =
            self.granted.proven.iter().filter(|node| !is_known(node)).copied().collect();
        self.take_back(|it| {
            matches!(it.order, Order::Issuer(..)) && unknown.contains(&it.author.node)
        });
    }

    /// Drops some grants, and all that rest on them.
    fn take_back(&mut self, is_void: impl Fn(&Counted) -> bool) {
        if !self.grants.iter().any(&is_void) {
            return;
        }
        let before = std::mem::take(&mut self.granted).rotation;
        self.keyring.clear();
        for it in std::mem::take(&mut self.grants) {
            let is_issuer = self.granted.members.get(&it.author.node) == Some(&true);
            if !is_void(&it) && (is_issuer || matches!(it.order, Order::Issuer(..))) {
                self.grant(&it);
                self.grants.push(it);
            }
        }
        self.lost_rotation |= self.granted.rotation != before;
    }

    fn grant(&mut self, Counted { author, order, .. }: &Counted) {
        let Granted { members, proven, rotation, tokens } = &mut self.granted;
        let mut add = |node: NodeId, is_issuer: bool| {
            *members.entry(node).or_default() |= is_issuer;
            self.ever_issuers.extend(is_issuer.then_some(node));
        };
        match order {
            Order::Issuer(key, _) => {
                self.first_key = Some(*key);
                proven.insert(author.node);
                add(author.node, true);
            }
            Order::Admit(node, token) => {
                tokens.entry(token.serial).or_insert((*token, BTreeSet::new())).1.insert(*node);
                add(*node, token.issuer);
            }
            Order::Token(token) => {
                tokens.entry(token.serial).or_insert((*token, BTreeSet::new()));
            }
            Order::Rotate(new) => {
                new.members.iter().for_each(|(node, is_issuer)| add(*node, *is_issuer));
                if rotation
                    .as_ref()
                    .is_none_or(|it| (it.generation, it.key) < (new.generation, new.key))
                {
                    *rotation = Some(new.clone());
                }
            }
            Order::Key(key) => self.keyring.add(key.clone()),
            Order::Tenant(tenant, version, settings) => {
                self.keyring.set(tenant, (*version, *author), settings);
            }
            Order::Sites(tenant, version, sites) => {
                self.keyring.bind(tenant, (*version, *author), sites);
            }
            Order::Leave | Order::Remove(..) | Order::RevokeToken(_) | Order::RevokeKey(_) => {}
        }
    }
}
