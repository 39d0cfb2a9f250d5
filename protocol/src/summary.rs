//! Summaries: what a gateway tells other sites of the members that it hears. Since wire version 7.

use crate::event::{EngineLoad, Heartbeat, MemberState};
use crate::id::{EngineId, Incarnation, NodeId};
use crate::plan::Profile;
use crate::sign::{Keypair, Signature};
use crate::sketch;
use crate::tenant::Used;
use crate::trust::MemberCert;
use serde::{Deserialize, Serialize};

/// Names one part of a summary.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Head {
    /// Whose summary.
    pub author: NodeId,
    /// Of which run.
    pub incarnation: Incarnation,
    /// From 1, without gaps.
    pub number: u64,
}

/// A digest of heads.
pub fn digest(heads: &[Head]) -> u64 {
    crate::hash::first_half(blake3::hash(&crate::wire::encode(&heads).unwrap_or_default())) as u64
}

/// A whole summary, or what has changed since the part before.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Part {
    /// Which.
    pub head: Head,
    /// It replaces all earlier parts.
    pub is_whole: bool,
    /// Encoded [`Changes`].
    pub body: Vec<u8>,
    /// By the author, so that those who pass it on cannot change it.
    pub signature: Signature,
}

fn signed_bytes(head: &Head, is_whole: bool, body: &[u8]) -> Vec<u8> {
    let fields = ("dynamo-node summary 1", head, is_whole, *blake3::hash(body).as_bytes());
    crate::wire::encode(&fields).unwrap_or_default()
}

impl Part {
    /// Encodes and signs.
    pub fn new(signer: &Keypair, head: Head, is_whole: bool, changes: &Changes) -> Self {
        let body = crate::wire::encode(changes).unwrap_or_default();
        Self { signature: signer.sign(&signed_bytes(&head, is_whole, &body)), head, is_whole, body }
    }

    /// Its changes, if its author signed them.
    pub fn open(&self) -> Option<Changes> {
        let signed = signed_bytes(&self.head, self.is_whole, &self.body);
        self.signature.verify(&self.head.author, &signed).then_some(())?;
        crate::wire::decode(&self.body).ok()
    }
}

/// The content of a [`Part`].
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug, Default)]
pub struct Changes {
    /// The author's role, if that is new.
    pub role: Option<Role>,
    /// Members that are new, or have changed in more than their load.
    pub members: Vec<Description>,
    /// How the author finds the members that it is connected to; `None` for one that it lists no longer.
    pub states: Vec<(NodeId, Option<(Incarnation, MemberState)>)>,
    /// Of some members of its site.
    pub loads: Vec<Load>,
    /// Of the members that send it their sketches.
    pub sketch: sketch::Changes,
    /// What its whole site has used of the quotas.
    pub tenants: Vec<Used>,
}

/// An author's place among the sites.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct Role {
    /// False for a node that only has connections to other sites.
    pub is_gateway: bool,
    /// The members of other sites that it has dialled and stays connected to.
    pub hubs: Vec<NodeId>,
}

/// What rarely changes about a member.
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub struct Description {
    /// Its certificate.
    pub cert: MemberCert,
    /// Its site, addresses and engines, under its own signature.
    pub beat: Heartbeat,
    /// Its labels and roles.
    #[serde(with = "crate::plan::with_standby")]
    pub profile: Profile,
    /// The wire version that the author has agreed with it.
    pub version: Option<u16>,
}

/// What often changes in a member's heartbeats.
#[derive(Clone, PartialEq, Serialize, Deserialize, Debug)]
pub struct Load {
    /// Whose.
    pub node: NodeId,
    /// The number of the heartbeat.
    pub beat: u64,
    /// Of each engine.
    pub engines: Vec<(EngineId, EngineLoad)>,
    /// See [`Heartbeat::owed_bytes`].
    pub owed_bytes: u64,
    /// See [`Heartbeat::blocks`].
    pub blocks: [u64; 3],
}

impl From<&Heartbeat> for Load {
    fn from(it: &Heartbeat) -> Self {
        let engines = it.engines.iter().map(|it| (it.engine, it.load)).collect();
        Self { node: it.node, beat: it.beat, engines, owed_bytes: it.owed_bytes, blocks: it.blocks }
    }
}
