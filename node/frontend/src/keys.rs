//! Who asks: the API keys of the key file and of the cluster's tables. Where both say something, the tables win.

mod caller;

use crate::error::{ApiError, Kind};
use axum::http::{HeaderMap, header};
use caller::PromptLimit;
pub(crate) use caller::{Caller, Ceiling};
use protocol::access::{ApiKey, Digest, Role, key_digest, key_id};
use protocol::id::TenantId;
use protocol::tenant::{Setting, Settings, check_name};
use protocol::trust::UnixTime;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::ops::Bound;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// Shortest API key in characters.
pub const KEY_MIN: usize = 16;

/// A tenant of the key file.
#[derive(Clone, Debug)]
pub struct TenantSpec {
    /// Its name, which salts its blocks: tenants share none.
    pub name: String,
    /// Its API keys, each of at least [`KEY_MIN`] characters.
    pub keys: Vec<String>,
    /// Priority of requests that name none.
    pub priority: i32,
    /// Prompt tokens that it may send per minute through this node; `None` is no limit.
    pub prompt_tokens_per_minute: Option<NonZeroU32>,
}

/// Why tenants cannot be used.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum KeyError {
    /// The name is empty, too long, or has other characters than letters, digits, `-`, `_`, `.`.
    Name(String),
    /// Two tenants of one name.
    Twice(String),
    /// A tenant without a key.
    NoKey(String),
    /// A key of this tenant is too short, or has spaces or other characters that headers bear badly.
    BadKey(String),
    /// A key of this tenant belongs to another one, or is there twice.
    SharedKey(String),
}

impl std::fmt::Display for KeyError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Name(name) => f.write_str(&check_name(name).err().unwrap_or_default()),
            Self::Twice(name) => write!(f, "the tenant `{name}` is defined twice"),
            Self::NoKey(name) => write!(f, "the tenant `{name}` has no key"),
            Self::BadKey(name) => write!(
                f,
                "each key of the tenant `{name}` must be {KEY_MIN} or more visible ASCII \
                 characters"
            ),
            Self::SharedKey(name) => {
                write!(f, "a key of the tenant `{name}` is listed twice; keys must be unique")
            }
        }
    }
}

impl std::error::Error for KeyError {}

/// A hash map, so that a check costs the same for any number of keys.
#[allow(clippy::disallowed_types)]
type ByDigest<T> = std::collections::HashMap<Digest, T>;

#[derive(Debug, Default)]
struct File {
    keys: ByDigest<TenantId>,
    /// Each with its priority.
    tenants: BTreeMap<TenantId, (i32, Option<Arc<PromptLimit>>)>,
    hash: u64,
}

#[derive(Debug, Default)]
struct Ring {
    file: Option<File>,
    /// The cluster's keys; `None` for one that is revoked.
    keys: ByDigest<Option<ApiKey>>,
    settings: BTreeMap<TenantId, Settings>,
    /// Those of all tenants.
    priorities: BTreeSet<i32>,
    configured_closed: bool,
    cluster_closed: bool,
}

impl Ring {
    fn is_closed(&self) -> bool {
        self.file.is_some() || self.configured_closed || self.cluster_closed
    }

    fn setting(&self, tenant: &TenantId, setting: Setting) -> Option<i64> {
        self.settings.get(tenant)?.get(&setting).copied()
    }

    fn priority(&self, tenant: &TenantId) -> i32 {
        let of_file = || Some(self.file.as_ref()?.tenants.get(tenant)?.0);
        self.setting(tenant, Setting::Priority).map(|it| it as i32).or_else(of_file).unwrap_or(0)
    }

    fn tenants(&self) -> impl Iterator<Item = &TenantId> {
        self.settings.keys().chain(self.file.iter().flat_map(|file| file.tenants.keys()))
    }

    fn rank(&mut self) {
        self.priorities = self.tenants().map(|tenant| self.priority(tenant)).collect();
    }

    /// Without a set ceiling, a tenant's hints cannot lift it to a tenant that the operator has put above it.
    fn ceiling(&self, tenant: &TenantId, priority: i32) -> Ceiling {
        let above = self.priorities.range((Bound::Excluded(priority), Bound::Unbounded)).next();
        let default =
            above.map_or_else(Ceiling::default, |it| Ceiling { priority: it - 1, strict: 0 });
        Ceiling {
            priority: self
                .setting(tenant, Setting::MaxPriority)
                .map_or(default.priority, |it| it as i32),
            strict: self
                .setting(tenant, Setting::MaxStrictPriority)
                .map_or(default.strict, |it| it as u32),
        }
    }

    fn caller(&self, id: &TenantId, key: String, models: &[String]) -> Caller {
        let priority = self.priority(id);
        Caller {
            id: id.clone(),
            key,
            models: models.to_vec(),
            priority,
            home: None,
            ceiling: self.ceiling(id, priority),
            quotas: Setting::QUOTAS.map(|quota| self.setting(id, quota).map(|it| it as u64)),
            limit: self.file.as_ref().and_then(|file| file.tenants.get(id)?.1.clone()),
        }
    }

    fn admit(&self, key: &str, now: UnixTime) -> Result<Caller, &'static str> {
        let digest = key_digest(key);
        match self.keys.get(&digest) {
            Some(None) => Err("the API key was revoked; ask the operator for a new one"),
            Some(Some(key)) if key.expires.is_some_and(|it| it < now) => {
                Err("the API key has expired; ask the operator for a new one")
            }
            Some(Some(ApiKey { role: Role::Use(tenant, models), .. })) => {
                Ok(self.caller(tenant, key_id(&digest), models))
            }
            Some(Some(_)) => {
                Err("this key is for the admin routes or the metrics; use a tenant's key")
            }
            None => {
                let tenant = self.file.as_ref().and_then(|file| file.keys.get(&digest));
                let caller = tenant.map(|tenant| self.caller(tenant, key_id(&digest), &[]));
                caller.ok_or("the API key is not valid; check it or ask the operator for one")
            }
        }
    }
}

/// The keys that are valid now. Only their digests are kept.
#[derive(Debug, Default)]
pub struct Keys(RwLock<Ring>);

impl Keys {
    /// No keys: all callers are the tenant of this machine.
    pub fn open() -> Self {
        Self::default()
    }

    fn read(&self) -> RwLockReadGuard<'_, Ring> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Ring> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether callers need a key.
    pub fn are_required(&self) -> bool {
        self.read().is_closed()
    }

    /// Whether the cluster has said so.
    pub fn are_required_by_cluster(&self) -> bool {
        self.read().cluster_closed
    }

    /// Says whether the configuration requires keys, and whether it still names a key file.
    pub fn configure(&self, requires_keys: bool, has_file: bool) {
        let mut ring = self.write();
        ring.configured_closed = requires_keys;
        if ring.file.take_if(|_| !has_file).is_some() {
            ring.rank();
        }
    }

    /// Replaces the tenants of the key file. One that was there goes on with what is left of an unchanged limit.
    ///
    /// # Errors
    /// [`KeyError`]; then the former keys stay good.
    pub fn replace(&self, specs: &[TenantSpec]) -> Result<(), KeyError> {
        let mut ring = self.write();
        ring.file = Some(read(specs, ring.file.as_ref())?);
        ring.rank();
        Ok(())
    }

    /// Sets keys of the cluster; `None` is one that is revoked. With `all`, it has no others.
    pub fn set_keys(&self, keys: impl Iterator<Item = (Digest, Option<ApiKey>)>, all: bool) {
        let keys: ByDigest<_> = keys.collect();
        if all { self.write().keys = keys } else { self.write().keys.extend(keys) }
    }

    /// Replaces the cluster's tenants, and says whether the cluster requires keys.
    pub fn set_tenants(&self, settings: BTreeMap<TenantId, Settings>, requires_keys: bool) {
        let mut ring = self.write();
        (ring.settings, ring.cluster_closed) = (settings, requires_keys);
        ring.rank();
    }

    /// Whether neither the key file nor the cluster has this tenant, and it is not that of callers without a key.
    pub fn lacks(&self, tenant: &TenantId) -> bool {
        let ring = self.read();
        let in_file = ring.file.as_ref().is_some_and(|file| file.tenants.contains_key(tenant));
        let is_keyless = !ring.is_closed() && *tenant == TenantId::local();
        !(in_file || is_keyless || ring.settings.contains_key(tenant))
    }

    /// The keys of the key file, with their tenants.
    pub fn of_file(&self) -> BTreeMap<Digest, TenantId> {
        self.read().file.iter().flat_map(|file| file.keys.clone()).collect()
    }

    /// Equal on nodes whose key files have the same keys for the same tenants.
    pub fn file_hash(&self) -> Option<u64> {
        self.read().file.as_ref().map(|file| file.hash)
    }

    /// The role of a valid key of the cluster.
    pub fn role(&self, key: &str, now: UnixTime) -> Option<Role> {
        let ring = self.read();
        let key = ring.keys.get(&key_digest(key))?.as_ref()?;
        key.expires.is_none_or(|it| now <= it).then(|| key.role.clone())
    }

    /// The tenant of an API key; `local` if no keys are required.
    ///
    /// # Errors
    /// Why the key is refused.
    pub fn tenant(&self, key: &str, now: UnixTime) -> Result<TenantId, &'static str> {
        let ring = self.read();
        if ring.is_closed() { ring.admit(key, now).map(|it| it.id) } else { Ok(TenantId::local()) }
    }

    /// Whose key a request carries, as `Authorization: Bearer` or `x-api-key`.
    pub(crate) fn admit(&self, headers: &HeaderMap, now: UnixTime) -> Result<Caller, ApiError> {
        let ring = self.read();
        if !ring.is_closed() {
            return Ok(ring.caller(&TenantId::local(), String::new(), &[]));
        }
        let mut why = "an API key is needed: send it as `Authorization: Bearer KEY` or `x-api-key`";
        for key in given(headers) {
            match ring.admit(key, now) {
                Ok(caller) => return Ok(caller),
                Err(refusal) => why = refusal,
            }
        }
        Err(ApiError::new(Kind::Unauthorised, why))
    }
}

/// The keys that a request carries.
pub(crate) fn given(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let bearer = text(header::AUTHORIZATION).and_then(|value| {
        let (scheme, key) = value.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then(|| key.trim())
    });
    [text(header::HeaderName::from_static("x-api-key")), bearer]
        .into_iter()
        .flatten()
        .filter(|key| !key.is_empty())
}

fn read(specs: &[TenantSpec], former: Option<&File>) -> Result<File, KeyError> {
    let mut file = File::default();
    for spec in specs {
        let (name, id) = (|| spec.name.clone(), TenantId(spec.name.clone()));
        check_name(&spec.name).map_err(|_| KeyError::Name(name()))?;
        let before = former.and_then(|file| file.tenants.get(&id)?.1.clone());
        let limit = spec.prompt_tokens_per_minute.map(|tokens| {
            before
                .filter(|it| it.tokens == tokens)
                .unwrap_or_else(|| Arc::new(PromptLimit::new(tokens)))
        });
        if file.tenants.insert(id.clone(), (spec.priority, limit)).is_some() {
            return Err(KeyError::Twice(name()));
        }
        if spec.keys.is_empty() {
            return Err(KeyError::NoKey(name()));
        }
        for key in &spec.keys {
            if key.len() < KEY_MIN || !key.chars().all(|c| c.is_ascii_graphic()) {
                return Err(KeyError::BadKey(name()));
            }
            let digest = key_digest(key);
            if file.keys.insert(digest, id.clone()).is_some() {
                return Err(KeyError::SharedKey(name()));
            }
            let hash = blake3::keyed_hash(&digest, spec.name.as_bytes());
            file.hash ^=
                u64::from_le_bytes(hash.as_bytes().first_chunk().copied().unwrap_or_default());
        }
    }
    Ok(file)
}

#[cfg(test)]
mod tests;
