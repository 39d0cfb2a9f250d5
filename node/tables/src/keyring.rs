//! The tables of API keys and tenants.

use protocol::access::{ApiKey, Digest, Role};
use protocol::id::TenantId;
use protocol::site::Bindings;
use protocol::tables::Author;
use protocol::tenant::{Setting, Settings};
use std::collections::{BTreeMap, BTreeSet};

/// Orders the writes of one setting.
type Version = (u64, Author);

/// API keys only come and are revoked; for each setting of a tenant the last writer wins.
#[derive(Debug, Default)]
pub struct Keyring {
    keys: BTreeMap<Digest, ApiKey>,
    revoked: BTreeSet<Digest>,
    settings: BTreeMap<TenantId, BTreeMap<Setting, (Version, Option<i64>)>>,
    sites: BTreeMap<TenantId, (Version, Vec<String>)>,
    requires_keys: bool,
}

impl Keyring {
    /// All keys, also those that are revoked.
    pub fn keys(&self) -> &BTreeMap<Digest, ApiKey> {
        &self.keys
    }

    /// The digests of revoked keys. Some may be of key files.
    pub fn revoked(&self) -> &BTreeSet<Digest> {
        &self.revoked
    }

    /// Whether a tenant has ever had a key. Revoking the last one must not open the API to everybody.
    pub fn requires_keys(&self) -> bool {
        self.requires_keys
    }

    /// All tenants that have a key or ever had a setting.
    pub fn tenants(&self) -> impl Iterator<Item = (&TenantId, Settings)> {
        self.settings.iter().map(|(tenant, all)| {
            (tenant, all.iter().filter_map(|(setting, (_, it))| Some((*setting, (*it)?))).collect())
        })
    }

    /// The tenants that are bound to sites.
    pub fn bindings(&self) -> Bindings {
        let bound = self.sites.iter().filter(|(_, (_, sites))| !sites.is_empty());
        Bindings(bound.map(|(tenant, (_, sites))| (tenant.clone(), sites.clone())).collect())
    }

    /// The version for the next change of a tenant.
    pub(crate) fn next_version(&self, tenant: &TenantId) -> u64 {
        let all = self.settings.get(tenant).into_iter().flat_map(BTreeMap::values);
        let all = all.map(|it| it.0).chain(self.sites.get(tenant).map(|it| it.0));
        all.map(|(version, _)| version.saturating_add(1)).max().unwrap_or(0)
    }

    pub(crate) fn add(&mut self, key: ApiKey) {
        if let Role::Use(tenant, _) = &key.role {
            self.requires_keys = true;
            self.settings.entry(tenant.clone()).or_default();
        }
        self.keys.entry(key.digest).or_insert(key);
    }

    pub(crate) fn revoke(&mut self, digest: Digest) {
        self.revoked.insert(digest);
    }

    pub(crate) fn set(
        &mut self,
        tenant: &TenantId,
        version: Version,
        new: &[(Setting, Option<i64>)],
    ) {
        let all = self.settings.entry(tenant.clone()).or_default();
        for (setting, value) in new {
            if all.get(setting).is_none_or(|(before, _)| *before <= version) {
                all.insert(*setting, (version, *value));
            }
        }
    }

    pub(crate) fn bind(&mut self, tenant: &TenantId, version: Version, sites: &[String]) {
        self.settings.entry(tenant.clone()).or_default();
        if self.sites.get(tenant).is_none_or(|(before, _)| *before <= version) {
            self.sites.insert(tenant.clone(), (version, sites.to_vec()));
        }
    }

    /// Forgets all that was granted.
    pub(crate) fn clear(&mut self) {
        self.keys.clear();
        self.settings.clear();
        self.sites.clear();
    }
}
