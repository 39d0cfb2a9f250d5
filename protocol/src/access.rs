//! The entries that grant and withdraw access: members, join tokens, API keys and tenants. Since wire version 7.

use crate::id::{NodeId, TenantId};
use crate::tenant::Setting;
use crate::trust::{LABEL_ISSUER, MemberCert, TokenFields, UnixTime};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use zeroize::Zeroize;

/// A BLAKE3 hash.
pub type Digest = [u8; 32];

/// A change of access. All but the first two count only if their author is an issuer.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Order {
    /// The author is an issuer: this is the cluster's first issuing key, and its certificate from that key.
    Issuer(NodeId, MemberCert),
    /// The author leaves for good.
    Leave,
    /// A node has joined with a token.
    Admit(NodeId, Token),
    /// A member is removed. What it has granted counts only up to these hashes, one for each of its runs.
    Remove(NodeId, Vec<Digest>),
    /// There are new keys.
    Rotate(Rotation),
    /// A join token was made.
    Token(Token),
    /// The token with this serial admits no more.
    RevokeToken(u64),
    /// An API key was made.
    Key(ApiKey),
    /// The API key with this digest opens nothing, even where a key file has it.
    RevokeKey(Digest),
    /// Settings of a tenant; `None` clears one. The highest version of each wins, then the highest author.
    Tenant(TenantId, u64, Vec<(Setting, Option<i64>)>),
    /// The sites that a tenant is bound to; none frees it. Versions count as above.
    Sites(TenantId, u64, Vec<String>),
}

/// What is public of a join token.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Token {
    /// Names it.
    pub serial: u64,
    /// The issuing key from which its secret is derived.
    pub key: NodeId,
    /// Not valid after.
    pub expires: UnixTime,
    /// How many nodes it admits.
    pub uses: u32,
    /// They become issuers.
    pub issuer: bool,
}

impl From<&TokenFields> for Token {
    fn from(fields: &TokenFields) -> Self {
        let TokenFields { serial, expires, uses, .. } = *fields;
        let issuer = fields.labels.iter().any(|label| label == LABEL_ISSUER);
        Self { serial, key: fields.issuer, expires, uses, issuer }
    }
}

/// Replaces the issuing key and the swarm key. From the first one on, a certificate alone makes no member, because
/// whoever has an old issuing key can sign one.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Rotation {
    /// One more than the highest that its author knew. The highest wins, then the highest key.
    pub generation: u64,
    /// The public part of the new issuing key.
    pub key: NodeId,
    /// The hash of the new swarm key.
    pub swarm: Digest,
    /// All members, and whether each is an issuer.
    pub members: BTreeMap<NodeId, bool>,
    /// How many removed issuers its author knew. Any other may have the new keys.
    pub removed_issuers: u32,
}

/// The keys of one rotation, or the cluster's first. They are in no entry; members pull them from each other.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secrets {
    /// The public part of the issuing key.
    pub key: NodeId,
    /// Pre-shared key of the libp2p swarm.
    pub swarm_key: [u8; 32],
    /// The issuing key, for issuers.
    pub seed: Option<[u8; 32]>,
}

impl Secrets {
    /// See [`Rotation::swarm`].
    pub fn swarm_hash(&self) -> Digest {
        blake3::derive_key("dynamo-node 2026-12 swarm key hash", &self.swarm_key)
    }
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secrets {{ key: {:?}, … }}", self.key)
    }
}

impl Drop for Secrets {
    fn drop(&mut self) {
        self.swarm_key.zeroize();
        self.seed.zeroize();
    }
}

/// What an API key opens.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum Role {
    /// The API, as this tenant. The list names the allowed models; an empty one allows all.
    Use(TenantId, Vec<String>),
    /// `/metrics`.
    Metrics,
    /// The admin routes and `/metrics`.
    Admin,
}

impl Role {
    /// Its name in listings.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Use(..) => "use",
            Self::Metrics => "metrics",
            Self::Admin => "admin",
        }
    }
}

/// What is kept of an API key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct ApiKey {
    /// See [`key_digest`].
    pub digest: Digest,
    /// For people.
    pub name: String,
    /// What it opens.
    pub role: Role,
    /// Not valid after.
    pub expires: Option<UnixTime>,
}

/// The digest of an API key.
pub fn key_digest(key: &str) -> Digest {
    blake3::hash(key.as_bytes()).into()
}

/// A key's name in listings and in the usage: the start of its digest.
pub fn key_id([a, b, c, d, ..]: &Digest) -> String {
    format!("{:08x}", u32::from_be_bytes([*a, *b, *c, *d]))
}
