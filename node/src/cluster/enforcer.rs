//! Puts into force what the tables say of access: tells the parts that let members and callers in.

use crate::actors::dispatch::Dispatcher;
use crate::actors::messages::{FrontendMessage, GossipCall};
use crate::cluster::peers::Peers;
use crate::events::{Event, Events};
use crate::jobs::Jobs;
use crate::tenants::Tenants;
use common::CliError;
use protocol::access::{Digest, Order};
use protocol::id::NodeId;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tables::{AccessView, Keyring, Tables};

/// Why `me` cannot run any more.
pub(crate) fn removal_error(me: NodeId, by: NodeId) -> CliError {
    let message = match by == me {
        true => "this node has left its cluster".to_owned(),
        false => format!("this node was removed from its cluster by member {}", by.short()),
    };
    CliError::usage(
        message,
        "to join again, run `dynamo-node join PEER --new-identity` with a new token",
    )
}

pub(crate) struct Enforcer {
    pub(crate) peers: Peers,
    pub(crate) tenants: Arc<Tenants>,
    pub(crate) context: Arc<wiring::request::Context>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) events: Events,
    pub(crate) jobs: Jobs,
}

impl Enforcer {
    /// Takes over all keys and tenants.
    pub(crate) fn load(&self, tables: &Tables) {
        let keyring = &tables.access().keyring;
        self.set_keys(keyring, keyring.keys().keys().chain(keyring.revoked()), true);
        self.set_tenants(keyring);
    }

    /// `orders` have just been stored; there are none if only the secrets are new.
    pub(crate) fn apply(&self, tables: &Tables, orders: &[(NodeId, Order)]) {
        let keyring = &tables.access().keyring;
        let (mut keys, mut tenants, mut all) = (Vec::new(), false, false);
        for (by, order) in orders {
            match order {
                Order::Key(key) => {
                    keys.push(&key.digest);
                    tenants |= self.tenants.is_news(&key.role);
                }
                Order::RevokeKey(digest) => keys.push(digest),
                Order::Tenant(..) | Order::Sites(..) => tenants = true,
                // These may take back what a former member has granted.
                Order::Remove(..) | Order::Rotate(_) => all = true,
                _ => {}
            }
            Event::of_order(by, order).into_iter().for_each(|event| self.events.publish(event));
        }
        if all {
            self.load(tables);
        } else {
            self.set_keys(keyring, keys.into_iter(), false);
            tenants.then(|| self.set_tenants(keyring));
        }
        self.set_view(AccessView::of(tables));
    }

    pub(crate) fn removed(&self, by: NodeId) {
        let members = &self.peers.members;
        if !members.leaves.load(Ordering::Relaxed) {
            self.jobs.fail(removal_error(members.id, by));
        }
    }

    fn set_keys<'a>(
        &self,
        keyring: &Keyring,
        digests: impl Iterator<Item = &'a Digest>,
        all: bool,
    ) {
        let valid =
            |digest| keyring.keys().get(digest).filter(|_| !keyring.revoked().contains(digest));
        self.tenants.keys.set_keys(digests.map(|digest| (*digest, valid(digest).cloned())), all);
    }

    fn set_tenants(&self, keyring: &Keyring) {
        let tenants = keyring.tenants().map(|(tenant, settings)| (tenant.clone(), settings));
        self.context.bindings.store(keyring.bindings().into());
        self.tenants.set(tenants.collect(), keyring.requires_keys());
        self.dispatcher.to_frontend(FrontendMessage::Refresh(None));
    }

    fn set_view(&self, access: AccessView) {
        let (Peers { members, transfer }, trust) = (&self.peers, access.trust.clone());
        let before = members.access.send_replace(access);
        if before.trust != trust {
            members.roster.expel(&trust.gone);
            trust.gone.difference(&before.trust.gone).for_each(|node| transfer.disconnect(node));
            transfer.set_trust(trust);
        }
        self.dispatcher.to_gossip(GossipCall::Trust);
    }
}
