//! The cluster's tenants on this node: their keys, their quotas, and their settings above those of the file.

use crate::actors::dispatch::Dispatcher;
use crate::clock::Clock;
use crate::cluster::members::Members;
use crate::cluster::network::Command;
use crate::config::Config;
use frontend::{Counted, Keys};
use gossip::{Quotas, Teller};
use parking_lot::Mutex;
use protocol::access::Role;
use protocol::event::MemberState;
use protocol::id::{NodeId, TenantId};
use protocol::tenant::{Amounts, Report, Setting, Settings, Used};
use protocol::wire::gossip::Direct;
use protocol::wire::handshake::VERSION_6;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use wiring::Input;

/// Between two reports while a tenant with a quota is active. Others admit requests unaware for so long.
const REPORT_EVERY: Duration = Duration::from_millis(100);
/// Between two reports that only name the key file, and between two looks at it.
const KEY_FILE_EVERY: Duration = Duration::from_secs(5);
const IDLE_POLL: Duration = Duration::from_secs(1);

pub(crate) struct Tenants {
    pub(crate) keys: Arc<Keys>,
    pub(crate) settings: watch::Sender<BTreeMap<TenantId, Settings>>,
    quotas: Mutex<Quotas>,
    active: Notify,
    /// See [`Keys::file_hash`].
    key_files: Mutex<BTreeMap<NodeId, Option<u64>>>,
    members: Arc<Members>,
    dispatcher: Arc<Dispatcher>,
    clock: Clock,
}

/// A request that counts as running.
struct Running(Arc<Tenants>, TenantId);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.quotas.lock().release(&self.1);
    }
}

impl Tenants {
    pub(crate) fn new(
        keys: Arc<Keys>,
        members: Arc<Members>,
        dispatcher: Arc<Dispatcher>,
        clock: Clock,
    ) -> Self {
        let (settings, quotas, active, key_files) = Default::default();
        Self { keys, settings, quotas, active, key_files, members, dispatcher, clock }
    }

    pub(crate) fn set(&self, settings: BTreeMap<TenantId, Settings>, requires_keys: bool) {
        self.keys.set_tenants(settings.clone(), requires_keys);
        self.settings.send_replace(settings);
    }

    /// Whether a new key changes more than the set of keys.
    pub(crate) fn is_news(&self, role: &Role) -> bool {
        let Role::Use(tenant, _) = role else { return false };
        !self.keys.are_required_by_cluster() || !self.settings.borrow().contains_key(tenant)
    }

    /// Lays the tenants' settings over a configuration. If the percentages of both together are too high, only the
    /// maximum ages apply, and this returns a warning.
    pub(crate) fn overlay(&self, config: &mut Config) -> Option<String> {
        let mut whole = config.clone();
        for (TenantId(name), settings) in &*self.settings.borrow() {
            for (setting, value) in settings {
                let [rules, safe] = [&mut whole.kv.tenants, &mut config.kv.tenants];
                match setting {
                    Setting::Share => _ = whole.placement.shares.insert(name.clone(), *value as u8),
                    Setting::KvMinPercent => {
                        rules.entry(name.clone()).or_default().min_percent = *value as u8;
                    }
                    Setting::KvMaxPercent => {
                        rules.entry(name.clone()).or_default().max_percent = Some(*value as u8);
                    }
                    Setting::KvMaxAgeS => {
                        for rules in [rules, safe] {
                            rules.entry(name.clone()).or_default().max_age_s = Some(*value as u32);
                        }
                    }
                    _ => {}
                }
            }
        }
        let error = whole.check().map(|()| *config = whole).err()?;
        Some(format!(
            "the shares and percentages of `dynamo-node tenants set` are not applied here, because together with \
             this node's file {}; lower some",
            error.message()
        ))
    }

    pub(crate) fn count(
        self: &Arc<Self>,
        tenant: &TenantId,
        quotas: Amounts<Option<u64>>,
    ) -> Counted {
        let standings = self.quotas.lock().admit(self.clock.now(), tenant, quotas);
        self.active.notify_one();
        let is_admitted = standings.iter().flatten().all(|it| it.retry_after.is_none());
        Counted {
            standings,
            running: is_admitted.then(|| Box::new(Running(self.clone(), tenant.clone())) as _),
        }
    }

    pub(crate) fn charge(&self, tenant: &TenantId, computed: u64, generated: u64) {
        self.quotas.lock().charge(self.clock.now(), tenant, computed, generated);
    }

    pub(crate) fn hear(&self, from: NodeId, Report { incarnation, key_file, used }: Report) {
        self.key_files.lock().insert(from, key_file);
        self.quotas.lock().hear(self.clock.now(), &Teller::Node(from, incarnation), used);
        if self.members.is_gateway() {
            self.active.notify_one();
        }
    }

    pub(crate) fn hear_site(&self, site: String, used: Vec<Used>) {
        self.quotas.lock().hear(self.clock.now(), &Teller::Site(site), used);
    }

    /// Tells the mesh what this node's tenants use, and other sites what this site's do.
    pub(crate) async fn report(self: Arc<Self>) {
        let mut told = (None, Instant::now());
        loop {
            let (used, key_file) =
                (self.quotas.lock().report(self.clock.now()), self.keys.file_hash());
            let is_due =
                key_file != told.0 || key_file.is_some() && told.1.elapsed() > KEY_FILE_EVERY;
            if is_due || !used.is_empty() {
                told = (key_file, Instant::now());
                let report =
                    Box::new(Report { incarnation: self.members.incarnation, key_file, used });
                for view in self.members.views.read().values() {
                    let is_up = !matches!(view.state, MemberState::Dead | MemberState::Left);
                    if is_up
                        && !view.is_remote()
                        && view.node != self.members.id
                        && view.version > Some(VERSION_6)
                    {
                        self.dispatcher.to_network(Command::Direct(
                            view.node,
                            Direct::Tenants(report.clone()).into(),
                        ));
                    }
                }
            }
            if self.members.is_gateway() {
                let used = self.quotas.lock().of_site(self.clock.now());
                self.dispatcher.send(Input::Gossip(gossip::In::Tenants(used)));
            }
            let is_idle = self.quotas.lock().is_empty();
            match is_idle {
                true => _ = tokio::time::timeout(IDLE_POLL, self.active.notified()).await,
                false => tokio::time::sleep(REPORT_EVERY).await,
            }
        }
    }

    /// Names the living members whose key file differs from this node's.
    pub(crate) fn key_file_warning(&self) -> Option<String> {
        let (own, mut others) = (self.keys.file_hash()?, self.key_files.lock().clone());
        others.retain(|node, hash| hash.is_some_and(|it| it != own) && self.members.is_alive(node));
        let names: Vec<String> = others.keys().map(NodeId::short).collect();
        (!names.is_empty()).then(|| {
            format!(
                "the key file has other keys or tenants here than on {}; copy it to all nodes, or revoke a key \
                 everywhere with `dynamo-node keys revoke`",
                names.join(", ")
            )
        })
    }
}
