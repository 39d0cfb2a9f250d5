//! Turns what is asked of this node into orders, or refuses it.

use crate::access::Access;
use protocol::access::{ApiKey, Digest, Order, Rotation, Secrets, Token};
use protocol::id::{NodeId, TenantId};
use protocol::site::check_sites;
use protocol::tenant::{GUARANTEED_MAX, Setting, check_name};
use protocol::trust::MemberCert;
use std::collections::BTreeMap;

/// See [`Order`] for what each does.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub enum Command {
    Leave,
    /// With the uses of the token that this node has counted under an older release.
    Admit(NodeId, Token, u32),
    Remove(NodeId),
    /// With the new keys, and the members that this node knows by their certificates.
    Rotate(Secrets, BTreeMap<NodeId, bool>),
    Token(Token),
    RevokeToken(u64),
    Key(ApiKey),
    RevokeKey(Digest),
    Tenant(TenantId, Vec<(Setting, Option<i64>)>),
    Sites(TenantId, Vec<String>),
}

/// Why something was not done.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum Refusal {
    #[error("this member is no issuer; ask one that `dynamo-node nodes ls` lists as an issuer")]
    NotIssuer,
    #[error(
        "member {} runs an older release, which would not enforce this; upgrade it or stop it first",
        .0.short()
    )]
    OlderMember(NodeId),
    #[error("a node cannot remove itself; use `dynamo-node leave`, or ask another issuer")]
    Itself,
    #[error("that node was removed or has left")]
    Gone,
    #[error(
        "this node is the last issuer, and without one the members' certificates expire within a week; first join a \
         node with a token of `dynamo-node token --issuer`, or remove the other members"
    )]
    LastIssuer,
    #[error("the token was revoked")]
    Revoked,
    #[error("the token is used up")]
    UsedUp,
    /// Any other reason, for people.
    #[error("{0}")]
    Other(String),
}

impl Command {
    /// Whether a member of an older release would go on as if it had not been given.
    pub(crate) fn needs_all(&self, member: &NodeId) -> bool {
        match self {
            Self::Leave | Self::Admit(..) | Self::Token(_) => false,
            Self::Remove(node) => node != member,
            _ => true,
        }
    }

    /// The orders that carry it out; none if there is nothing to do. `cert` is this node's.
    pub(crate) fn orders(self, access: &Access, cert: &MemberCert) -> Result<Vec<Order>, Refusal> {
        let me = cert.node;
        let proof = access.first_key().map(|key| Order::Issuer(key, cert.clone()));
        let proof = proof.filter(|it| !access.is_proven(&me) && access.counts(&me, it));
        let order = match self {
            Self::Leave => return Ok(vec![Order::Leave]),
            _ if proof.is_none() && !access.is_issuer(&me) => return Err(Refusal::NotIssuer),
            Self::Admit(node, token, earlier) => {
                check_admission(access, &node, &token, earlier)?;
                Order::Admit(node, token)
            }
            Self::Remove(node) if node == me => return Err(Refusal::Itself),
            Self::Remove(node) if access.gone().get(&node).is_some_and(|by| *by != node) => {
                return Ok(Vec::new());
            }
            Self::Remove(node) => Order::Remove(node, access.last_hashes(node)),
            Self::Rotate(secrets, known) => Order::Rotate(rotation(access, me, &secrets, known)),
            Self::Token(token) if access.tokens().contains_key(&token.serial) => {
                return Ok(Vec::new());
            }
            Self::Token(token) => Order::Token(token),
            Self::RevokeToken(serial) => Order::RevokeToken(serial),
            Self::Key(key) => Order::Key(key),
            Self::RevokeKey(digest) => Order::RevokeKey(digest),
            Self::Tenant(tenant, settings) => {
                check_settings(access, &tenant, &settings).map_err(Refusal::Other)?;
                let version = access.keyring.next_version(&tenant);
                Order::Tenant(tenant, version, settings)
            }
            Self::Sites(tenant, mut sites) => {
                sites.sort();
                sites.dedup();
                check_name(&tenant.0).and(check_sites(&sites)).map_err(Refusal::Other)?;
                let version = access.keyring.next_version(&tenant);
                Order::Sites(tenant, version, sites)
            }
        };
        Ok(proof.into_iter().chain([order]).collect())
    }
}

/// Asked before the drain that ends in [`Command::Leave`]. `members` says of each whether it is an issuer.
pub fn check_leave(me: &NodeId, mut members: BTreeMap<NodeId, bool>) -> Result<(), Refusal> {
    let is_last = members.remove(me) == Some(true) && !members.values().any(|it| *it);
    if is_last && !members.is_empty() { Err(Refusal::LastIssuer) } else { Ok(()) }
}

fn check_admission(
    access: &Access,
    node: &NodeId,
    token: &Token,
    earlier: u32,
) -> Result<(), Refusal> {
    let admitted = access.tokens().get(&token.serial).map(|(_, admitted)| admitted);
    // A node whose join broke off needs no second use.
    let others = admitted.into_iter().flatten().filter(|it| *it != node).count();
    match () {
        () if access.is_revoked(token) => Err(Refusal::Revoked),
        () if access.gone().contains_key(node) => Err(Refusal::Gone),
        () if others as u64 + u64::from(earlier) >= token.uses.into() => Err(Refusal::UsedUp),
        () => Ok(()),
    }
}

fn rotation(
    access: &Access,
    me: NodeId,
    new: &Secrets,
    mut known: BTreeMap<NodeId, bool>,
) -> Rotation {
    known.retain(|node, _| access.rotation().is_none() && !access.gone().contains_key(node));
    Rotation {
        generation: access.rotation().map_or(0, |it| it.generation).saturating_add(1),
        key: new.key,
        swarm: new.swarm_hash(),
        members: known.into_iter().chain(access.members()).chain([(me, true)]).collect(),
        removed_issuers: access.removed_issuers() as u32,
    }
}

fn check_settings(
    access: &Access,
    tenant: &TenantId,
    changes: &[(Setting, Option<i64>)],
) -> Result<(), String> {
    check_name(&tenant.0)?;
    let mut all: BTreeMap<_, _> = access.keyring.tenants().collect();
    let own = all.entry(tenant).or_default();
    for (setting, name, range, _) in Setting::ALL {
        match changes.iter().rfind(|(it, _)| *it == setting) {
            Some((_, Some(value))) if range.contains(value) => _ = own.insert(setting, *value),
            Some((_, Some(_))) => {
                return Err(format!("{name} must be from {} to {}", range.start(), range.end()));
            }
            Some((_, None)) => _ = own.remove(&setting),
            None => {}
        }
    }
    use Setting::{KvMaxPercent, KvMinPercent, MaxPriority, Priority, Share};
    for (low, high) in [(Priority, MaxPriority), (KvMinPercent, KvMaxPercent)] {
        if let Some((value, most)) = own.get(&low).zip(own.get(&high)).filter(|(a, b)| a > b) {
            return Err(format!("{} {value} is above {} {most}", low.name(), high.name()));
        }
    }
    for (setting, _) in changes.iter().filter(|it| matches!(it, (Share | KvMinPercent, Some(_)))) {
        let sum: i64 = all.values().filter_map(|it| it.get(setting)).sum();
        if sum > GUARANTEED_MAX {
            let name = setting.name();
            return Err(format!(
                "the {name} of all tenants would add up to {sum}, and the limit is {GUARANTEED_MAX}; lower another first"
            ));
        }
    }
    Ok(())
}
