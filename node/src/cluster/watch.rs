//! Acts on what gossip learns about members: remembers them, and stops this node if it is a copy.

use crate::actors::dispatch::Dispatcher;
use crate::actors::messages::{MembershipEvent, TransferMessage};
use crate::actors::tables::TablesRef;
use crate::catalog::{Catalog, offers_differ};
use crate::cluster::duplicate::Duplicates;
use crate::cluster::members::Members;
use crate::cluster::network;
use crate::database::put;
use crate::jobs::Jobs;
use crate::tenants::Tenants;
use common::CliError;
use protocol::event::{Contact, MemberState, MemberView};
use protocol::id::{Incarnation, NodeId};
use protocol::trust::MemberCert;
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tiers::Records;
use tokio::sync::mpsc;

pub(crate) struct Watch {
    pub(crate) members: Arc<Members>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) records: Arc<Records>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) tables: TablesRef,
    pub(crate) tenants: Arc<Tenants>,
    pub(crate) network: mpsc::Sender<network::Command>,
    pub(crate) duplicates: Duplicates,
    pub(crate) jobs: Jobs,
}

impl Watch {
    pub(crate) async fn run(self, mut events: mpsc::UnboundedReceiver<MembershipEvent>) {
        while let Some(event) = events.recv().await {
            match event {
                MembershipEvent::Allow(cert) => {
                    let member = cert.node;
                    self.members.roster.admit(*cert);
                    if member != self.members.id && self.members.state_of(&member).is_none() {
                        self.catalog.hear();
                    }
                    self.remember(&member).await;
                }
                MembershipEvent::Disallow(member) => self.forget(&member),
                MembershipEvent::Member(view) => self.update(*view).await,
                MembershipEvent::Twin(theirs, contact) => self.duplicates.heard(theirs, &contact),
                MembershipEvent::Renewed(cert) => self.keep_certificate(*cert).await,
                MembershipEvent::Topology(topology) => *self.members.topology.write() = *topology,
                MembershipEvent::Tenants(site, used) => self.tenants.hear_site(site, used),
                MembershipEvent::Level(level) => self.keep_level(level).await,
                MembershipEvent::JumpPast(counter) => self.jobs.fail(self.jump_past(counter)),
            }
        }
    }

    async fn update(&self, view: MemberView) {
        let (members, member) = (&self.members, view.node);
        let heard = matches!(view.state, MemberState::Alive | MemberState::Left);
        let has_moved = heard && members.roster.locate(&member, &view.contact);
        let has_crossed = view.is_remote() != members.is_remote(&member);
        // The network redials only members of the mesh.
        let contact = match view.is_remote() {
            true => has_crossed.then(Contact::default),
            false => has_moved.then(|| view.contact.clone()),
        };
        if let Some(contact) = contact {
            let _ = self.network.send(network::Command::Contact(member, contact)).await;
        }
        if has_moved {
            self.remember(&member).await;
        }
        let outdated = view.contact.site == members.contact.site
            && view.version.is_some_and(|v| v < members.level.load(Ordering::Relaxed));
        let (incarnation, state) = (view.incarnation, view.state);
        let other_models = offers_differ(members.views.read().get(&member), &view);
        // The tables hear of a restart first, so that they do not confirm for the new process what the old one had.
        let for_tables = tables::Member::from(&view);
        if member != members.id && members.view_of(&member, |it| it.into()) != Some(for_tables) {
            self.tables.member_changed(member, for_tables);
        }
        let before =
            members.views.write().insert(member, view).map(|it| (it.incarnation, it.state));
        if other_models {
            self.catalog.relist(&members.views.read());
        }
        if member != members.id && (has_crossed || before != Some((incarnation, state))) {
            if outdated && state == MemberState::Alive {
                tracing::warn!(peer = %member.short(), "a member is below the site's level; upgrade it");
            }
            let earlier = before.map(|(earlier, _)| earlier);
            let is_new = earlier != Some(incarnation);
            let restarted = is_new && earlier.is_some_and(|it| it != Incarnation::default());
            let news = TransferMessage::Member { member, state, is_new, restarted };
            self.dispatcher.to_transfer_agent(news);
        }
    }

    /// A member that has left stays in `status` for this run; one that was removed does not.
    fn forget(&self, member: &NodeId) {
        let is_removed =
            !self.members.allows(member) && !self.members.access.borrow().left.contains(member);
        if is_removed && self.members.views.write().remove(member).is_some() {
            self.catalog.relist(&self.members.views.read());
        }
    }

    /// Writes a record on a thread that may block.
    async fn save(
        &self,
        kind: &'static str,
        key: &[u8],
        value: impl Serialize + Send + 'static,
    ) -> Result<(), CliError> {
        let (records, key) = (self.records.clone(), key.to_vec());
        let saved = tokio::task::spawn_blocking(move || put(&records, kind, &key, &value));
        saved.await.map_err(CliError::bug)?
    }

    async fn remember(&self, member: &NodeId) {
        let Some(known) = self.members.roster.get(member) else { return };
        if let Err(error) = self.save("member", &member.0, known).await {
            tracing::warn!(%error, "a member could not be saved to disk");
        }
    }

    async fn keep_certificate(&self, cert: MemberCert) {
        let mut membership = self.members.membership();
        membership.cert = cert.clone();
        match self.save("cluster", b"self", membership.clone()).await {
            Ok(()) => tracing::info!("this node's certificate was renewed"),
            Err(error) => tracing::warn!(%error, "the renewed certificate could not be saved"),
        }
        self.members.roster.admit(cert);
        *self.members.membership.write() = membership;
        self.dispatcher.to_transfer_agent(TransferMessage::Renewed);
    }

    async fn keep_level(&self, level: u16) {
        if let Err(error) = self.save("cluster", b"level", level).await {
            return tracing::warn!(%error, "the site's level could not be saved");
        }
        self.members.level.store(level, Ordering::Relaxed);
        tracing::info!("the site's level rose to {level}: all its members speak this wire version");
    }

    /// The data folder was restored from an older copy: the process restarts with a boot counter beyond what
    /// others remember of this node.
    fn jump_past(&self, counter: u64) -> CliError {
        // The restart must not make this node the later of two twins.
        let started = self.members.incarnation.started_ms();
        if let Err(error) = put(&self.records, "boot", b"started", &started) {
            return error;
        }
        match self.records.raise_incarnation(counter) {
            Ok(()) => CliError::restart(format!(
                "the cluster has seen boot {counter} of this node, from a later state or a copy of its data folder"
            )),
            Err(error) => CliError::new(error, "check the disk of the data folder"),
        }
    }
}
