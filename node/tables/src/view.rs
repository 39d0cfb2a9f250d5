//! Who is a member now, and who may join.

use crate::machine::Tables;
use protocol::access::Secrets;
use protocol::hash::HASH_VERSION;
use protocol::id::NodeId;
use protocol::sign::Keypair;
use protocol::trust::{JoinRole, JoinToken, Trust, UnixTime};
use protocol::wire::handshake::VERSION;
use protocol::wire::join::{JoinRefusal, JoinRequest};
use std::collections::{BTreeMap, BTreeSet};

/// A copy of what the tables say of members, for the parts that cannot ask the machine.
#[derive(Debug)]
pub struct AccessView {
    /// Whose certificates count.
    pub trust: Trust,
    /// The members that entries name, and whether each is an issuer.
    pub listed: BTreeMap<NodeId, bool>,
    /// Those of `trust.gone` that left by themselves.
    pub left: BTreeSet<NodeId>,
    /// The keys that this node holds.
    pub secrets: Secrets,
    /// There are newer keys that it may have.
    pub lacks_secrets: bool,
    /// What an operator should do.
    pub warnings: Vec<String>,
}

impl AccessView {
    /// As it is now.
    pub fn of(tables: &Tables) -> Self {
        let access = tables.access();
        let rotation = "a removed member may hold the issuing key; run `dynamo-node rotate`";
        let late = access.late_removals().map(|(node, by)| {
            let (node, by) = (node.short(), by.short());
            format!(
                "the former member {by} has removed {node}, which counts only on nodes that heard of it first; if \
                 that was right, run `dynamo-node nodes remove {node}`"
            )
        });
        let lacks_secrets = tables.pull().wants.is_some();
        let secrets = "this node lacks the keys of the last rotation; if that lasts, start an issuer that has them, or \
                       run `dynamo-node rotate`";
        let warnings = [(access.needs_rotation(), rotation), (lacks_secrets, secrets)];
        let warnings =
            warnings.into_iter().filter(|(holds, _)| *holds).map(|(_, text)| text.into());
        Self {
            trust: access.trust(),
            listed: access.members().collect(),
            left: access.gone().iter().filter(|(node, by)| node == by).map(|(it, _)| *it).collect(),
            secrets: tables.secrets().clone(),
            lacks_secrets,
            warnings: warnings.chain(late).collect(),
        }
    }

    /// The issuing key, if this node holds the current one.
    pub fn issuing(&self) -> Option<Keypair> {
        self.secrets.seed.as_ref().filter(|_| !self.lacks_secrets).map(Keypair::from_seed)
    }

    /// Whether a request to join has a valid token of the current key. [`crate::Command::Admit`] checks the rest.
    pub fn check_join(
        &self,
        request: &JoinRequest,
        exporter: &[u8; 32],
        now: UnixTime,
    ) -> Result<JoinToken, JoinRefusal> {
        let trust = &self.trust;
        if !(trust.version_min..=VERSION).contains(&request.version) {
            return Err(JoinRefusal::Version("version".into()));
        }
        if request.hash_version != HASH_VERSION {
            return Err(JoinRefusal::Version("hash_version".into()));
        }
        let issuing = self.issuing().ok_or(JoinRefusal::NotIssuer)?;
        if request.token.cluster != trust.cluster {
            return Err(JoinRefusal::BadToken);
        }
        if request.token.issuer != issuing.node() {
            let is_earlier = trust.keys.contains(&request.token.issuer);
            return Err(if is_earlier { JoinRefusal::Revoked } else { JoinRefusal::BadToken });
        }
        let token = JoinToken::issue(&issuing, request.token.clone());
        if !token.accepts(JoinRole::Joiner, exporter, &request.proof) {
            return Err(JoinRefusal::BadToken);
        }
        if now > request.token.expires {
            return Err(JoinRefusal::Expired);
        }
        Ok(token)
    }
}
