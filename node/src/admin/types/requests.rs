//! The bodies and queries of the admin routes.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct TokenRequest {
    pub(crate) hours: u64,
    pub(crate) uses: u32,
    pub(crate) issuer: bool,
}

/// Names a member, a token or a key.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Named {
    pub(crate) id: String,
}

/// What an API key opens.
#[derive(clap::ValueEnum, Serialize, Deserialize, Clone, Copy, PartialEq, Debug, Default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum KeyRole {
    /// The API, as a tenant.
    #[default]
    Use,
    /// /metrics.
    Metrics,
    /// The admin routes and /metrics, on every node.
    Admin,
}

#[derive(Serialize, Deserialize, Default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub(crate) struct KeyRequest {
    pub(crate) tenant: Option<String>,
    pub(crate) role: KeyRole,
    pub(crate) name: String,
    pub(crate) expires_s: Option<u64>,
    pub(crate) models: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TenantRequest {
    pub(crate) name: String,
    /// An empty list allows all sites.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sites: Option<Vec<String>>,
    /// `null` clears one.
    #[serde(flatten)]
    pub(crate) settings: BTreeMap<String, Option<i64>>,
}

/// Which blocks.
#[derive(clap::Args, Serialize, Deserialize, Debug)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Which {
    /// All blocks of this tenant, or the tenant of --session or --prefix. Without API keys it is `local`.
    #[arg(long, value_name = "NAME")]
    pub(crate) tenant: Option<String>,
    /// The blocks of this session and its sub-agents.
    #[arg(long, value_name = "ID")]
    #[serde(default, deserialize_with = "given", skip_serializing_if = "Option::is_none")]
    pub(crate) session: Option<String>,
    /// A prefix hash, as `blocks show` prints them.
    #[arg(long, value_name = "HASH")]
    #[serde(default, deserialize_with = "given", skip_serializing_if = "Option::is_none")]
    pub(crate) prefix: Option<String>,
    /// The blocks that this node computed.
    #[arg(long, value_name = "NODE_ID")]
    #[serde(default, deserialize_with = "given", skip_serializing_if = "Option::is_none")]
    pub(crate) producer: Option<String>,
    #[arg(skip)]
    pub(crate) ttl_s: Option<u64>,
}

/// Refuses `null`. Beside a tenant, a script's unset variable would mean all of that tenant's blocks.
fn given<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    String::deserialize(from).map(Some)
}
