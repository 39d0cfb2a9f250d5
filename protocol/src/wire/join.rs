//! Frames of `dn-join/1` and `dn-rejoin/1`: the only bytes of a stranger that are ever parsed.
//!
//! At most 4 KiB until the sender has proved itself, within 5 s, 16 at once. In a join both sides prove the token's
//! secret over the TLS exporter, so that neither a relay nor a fake member learns anything.

use crate::event::Contact;
use crate::id::{Incarnation, NodeId};
use crate::trust::{MemberCert, TokenFields, UnixTime};
use serde::{Deserialize, Serialize};

/// Longest request of a stranger in bytes.
pub const REQUEST_MAX: usize = 4096;
/// Longest answer in bytes.
pub const ANSWER_MAX: usize = 1 << 20;
/// Label of the TLS exporter.
pub const EXPORTER_LABEL: &[u8] = b"dynamo-node join 1";

/// What both sides say on `dn-rejoin/1`, where members that have lost each other prove that they
/// belong.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Credentials {
    /// For the key of the sender's TLS session.
    pub cert: MemberCert,
    /// Tells a node that dialled itself from one that found a copy of itself.
    pub incarnation: Incarnation,
    /// The sender's clock, which decides whether the receiver's certificate has expired.
    pub now: UnixTime,
}

/// A stranger asks to join.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct JoinRequest {
    /// A wire version that the joiner speaks. Members refuse one that they do not know or allow.
    pub version: u16,
    /// Version of the prefix hash.
    pub hash_version: u16,
    /// The token's public fields.
    pub token: TokenFields,
    /// Proof of the token's secret as joiner.
    pub proof: [u8; 32],
    /// Who asks; equal to the key of its TLS certificate.
    pub node: NodeId,
}

/// The member's answer.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinAnswer {
    /// Welcome.
    Admitted(Box<Admission>),
    /// No.
    Refused(JoinRefusal),
}

/// What an admitted node receives. Holds secrets: no `Debug`, sent only inside the join stream.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    /// Proof of the token's secret as member.
    pub proof: [u8; 32],
    /// The newcomer's certificate.
    pub cert: MemberCert,
    /// Pre-shared key of the libp2p swarm.
    pub swarm_key: [u8; 32],
    /// Salt root, with its version.
    pub salt_root: (u16, [u8; 32]),
    /// The issuing key's seed, for members labelled `issuer`.
    pub issuing_seed: Option<[u8; 32]>,
    /// Members known here: certificates and where they are.
    pub members: Vec<(MemberCert, Contact)>,
}

/// Why a join is refused.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, thiserror::Error)]
pub enum JoinRefusal {
    /// Wrong secret, or another cluster's token.
    #[error("the join token is not valid for this cluster")]
    BadToken,
    /// Expired.
    #[error(
        "the join token has expired by the member's clock; make a new one with `dynamo-node token`"
    )]
    Expired,
    /// All its uses are spent.
    #[error("the join token has been used up; make a new one with `dynamo-node token` on a member")]
    UsedUp,
    /// This member cannot admit.
    #[error("this member has no issuing key; join through a member labelled `issuer`")]
    NotIssuer,
    /// Versions differ; names the field.
    #[error("the versions differ in `{0}`; install the same release on both machines")]
    Version(String),
    /// A live member has this identity already.
    #[error(
        "a live member has this identity; start with a data folder of its own or --new-identity"
    )]
    Twin,
    /// It is not ready, or has too many joins at once.
    #[error("the member is still loading its model, or too many nodes are joining")]
    Busy,
    /// Since version 7. Older joiners are told [`Self::BadToken`].
    #[error(
        "the join token was revoked, or made before `dynamo-node rotate`; make a new one with `dynamo-node token`"
    )]
    Revoked,
    /// Since version 7, as above.
    #[error("this node was removed from the cluster or has left it; join with --new-identity")]
    Removed,
    /// Since version 7. Older joiners are told [`Self::UsedUp`].
    #[error("the cluster has reached its limit of {0} members")]
    Full(u32),
}
