//! What happens on a node, as typed events on one broadcast. docs/audit.md lists them.
//! They name tenants, sessions and API keys, and hold no text and no token of a prompt.

use crate::admin::types::{Pinned, Purge, Receipt, RetentionReport};
use audit::Timed;
use protocol::access::{Order, Role, key_id};
use protocol::id::{NodeId, SessionId, TenantId};
use protocol::prompt::{Prompt, RangeClaim};
use serde::Serialize;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::SystemTime;
use tokio::sync::broadcast;

/// Events that a reader may be behind. Beyond that it loses the oldest, and is told how many.
const BEHIND_MAX: usize = 65_536;

#[derive(Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub(crate) enum Event {
    Start {
        node: String,
        boot: u64,
        max_age_s: BTreeMap<String, u32>,
    },
    Stop,
    Reloaded {
        changed: Vec<&'static str>,
        max_age_s: BTreeMap<String, u32>,
    },
    KeysReloaded {
        tenants: usize,
    },
    Admitted {
        node: String,
        from: SocketAddr,
    },
    /// A change of access, on every node that learns of it.
    Access {
        by: String,
        #[serde(flatten)]
        change: Access,
    },
    EngineDied {
        engine: u16,
        /// Only for the log: an engine's last words may quote a prompt.
        #[serde(skip)]
        reason: String,
    },
    Admin {
        method: String,
        path: String,
        from: IpAddr,
        /// The id of the cluster's key that the caller used.
        #[serde(skip_serializing_if = "Option::is_none")]
        key: Option<String>,
        status: u16,
    },
    Request {
        request: String,
        tenant: TenantId,
        key: String,
        session: Option<SessionId>,
        priority: i32,
        strict_priority: u32,
        claims: Vec<Claim>,
    },
    Pin(Pinned),
    Unpin(Pinned),
    Purge(Purge),
    Purged {
        blocks: u64,
    },
    PurgeReceipt(Receipt),
    RetentionReport(RetentionReport),
    Retention {
        blocks: BTreeMap<String, u64>,
        max_age_late_ms: f64,
    },
    BucketSwept {
        tombstones: u64,
    },
}

#[derive(Serialize)]
#[serde(tag = "change", rename_all = "snake_case")]
pub(crate) enum Access {
    Joined { node: String, token: String, issuer: bool },
    Left,
    Removed { node: String },
    Rotated { key: String },
    TokenMade { token: String, expires: String, uses: u32, issuer: bool },
    TokenRevoked { token: String },
    KeyAdded { key: String, role: &'static str, tenant: Option<TenantId> },
    KeyRevoked { key: String },
    TenantSet { tenant: TenantId, settings: BTreeMap<&'static str, Option<i64>> },
    TenantBound { tenant: TenantId, sites: Vec<String> },
}

/// A request's claim on a range of its tokens.
#[derive(Serialize)]
pub(crate) struct Claim {
    start: u32,
    end: usize,
    priority: i32,
    ttl_ms: Option<u64>,
    max_age_ms: Option<u64>,
}

impl Event {
    /// The event of a request that has a priority, a pin, a ranked range or a `max_age`.
    pub(crate) fn of_request(prompt: &Prompt, key: &str) -> Option<Self> {
        let hints = &prompt.hints;
        let special = |it: &&RangeClaim| {
            it.claim.ttl.or(it.claim.max_age).is_some() || it.claim.priority != hints.priority
        };
        let claim = |RangeClaim { start, end, claim }: &RangeClaim| {
            let [ttl_ms, max_age_ms] =
                [claim.ttl, claim.max_age].map(|span| span.map(|it| it.0 / 1_000_000));
            let end = (*end as usize).min(prompt.tokens.len());
            Claim { start: *start, end, priority: claim.priority, ttl_ms, max_age_ms }
        };
        let claims: Vec<_> = hints.claims.iter().filter(special).map(claim).collect();
        (hints.priority != 0 || hints.strict_priority != 0 || !claims.is_empty()).then(|| {
            Self::Request {
                request: prompt.id.to_string(),
                tenant: prompt.tenant.clone(),
                key: key.to_owned(),
                session: prompt.session.clone(),
                priority: hints.priority,
                strict_priority: hints.strict_priority,
                claims,
            }
        })
    }

    pub(crate) fn of_order(by: &NodeId, order: &Order) -> Option<Self> {
        let serial = |serial: u64| format!("{serial:016x}");
        let change = match order {
            Order::Issuer(..) => return None,
            Order::Leave => Access::Left,
            Order::Admit(node, it) => Access::Joined {
                node: node.to_string(),
                token: serial(it.serial),
                issuer: it.issuer,
            },
            Order::Remove(node, _) => Access::Removed { node: node.to_string() },
            Order::Rotate(it) => Access::Rotated { key: it.key.to_string() },
            Order::Token(it) => {
                let expires = audit::time(it.expires.0.saturating_mul(1000));
                Access::TokenMade {
                    token: serial(it.serial),
                    expires,
                    uses: it.uses,
                    issuer: it.issuer,
                }
            }
            Order::RevokeToken(it) => Access::TokenRevoked { token: serial(*it) },
            Order::Key(it) => {
                let tenant =
                    if let Role::Use(tenant, _) = &it.role { Some(tenant.clone()) } else { None };
                Access::KeyAdded { key: key_id(&it.digest), role: it.role.name(), tenant }
            }
            Order::RevokeKey(it) => Access::KeyRevoked { key: key_id(it) },
            Order::Tenant(tenant, _, settings) => {
                let settings = settings.iter().map(|(it, value)| (it.name(), *value)).collect();
                Access::TenantSet { tenant: tenant.clone(), settings }
            }
            Order::Sites(tenant, _, sites) => {
                Access::TenantBound { tenant: tenant.clone(), sites: sites.clone() }
            }
        };
        Some(Self::Access { by: by.to_string(), change })
    }

    fn log(&self) {
        match self {
            Self::Reloaded { changed, .. } => tracing::info!(?changed, "configuration reloaded"),
            Self::KeysReloaded { tenants } => tracing::info!(tenants, "API keys reloaded"),
            Self::Admitted { node, from } => {
                tracing::info!(node = %&node[..8], peer = %from, "admitted");
            }
            Self::Access { by, change: Access::Removed { node } } => {
                tracing::info!(node = %&node[..8], by = %&by[..8], "a member was removed");
            }
            Self::Access { by, change: Access::Rotated { .. } } => {
                tracing::info!(by = %&by[..8], "the cluster's keys were rotated");
            }
            Self::EngineDied { engine, reason } => {
                tracing::error!(engine, reason, "the engine died; restarting it");
            }
            _ => {}
        }
    }
}

#[derive(Clone)]
pub(crate) struct Events(broadcast::Sender<Timed<Event>>);

impl Events {
    pub(crate) fn new() -> Self {
        Self(broadcast::Sender::new(BEHIND_MAX))
    }

    /// Logs an event at once, so that its line keeps its place among the others, and broadcasts it.
    pub(crate) fn publish(&self, event: Event) {
        event.log();
        let _unread = self.0.send(Arc::new((SystemTime::now(), event)));
    }

    pub(crate) fn subscribe(&self) -> broadcast::Receiver<Timed<Event>> {
        self.0.subscribe()
    }
}
