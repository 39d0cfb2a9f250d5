//! Admitting nodes: join tokens, and the answer to a request to join.

use crate::actors::dispatch::Dispatcher;
use crate::clock::Clock;
use crate::cluster::members::Members;
use crate::cluster::membership::Membership;
use crate::data_dir::DataDir;
use crate::database::{get, put};
use crate::events::{Event, Events};
use common::files::{read_text, write_secret};
use common::{CliError, entropy};
use parking_lot::Mutex;
use protocol::hash::HASH_VERSION;
use protocol::trust::{JoinRole, JoinToken, LABEL_ISSUER, MemberCert, TokenFields, UnixTime};
use protocol::wire::handshake::{VERSION, VERSION_MIN};
use protocol::wire::join::{Admission, JoinAnswer, JoinRefusal, JoinRequest};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use tiers::Records;
use wiring::Input;
use zeroize::Zeroizing;

/// How long the first token of a cluster is valid, and how many nodes it admits per member.
const FIRST_TOKEN_HOURS: u64 = 30 * 24;
const FIRST_TOKEN_USES: u32 = 256;

/// Makes a token for joining at these `addresses`. With `issuer`, the nodes that it admits may admit others.
pub(crate) fn issue_token(
    membership: &Membership,
    addresses: Vec<String>,
    hours: u64,
    uses: u32,
    issuer: bool,
) -> Result<Zeroizing<String>, CliError> {
    let issuing = membership.issuing().ok_or_else(|| {
        CliError::new("this member has no issuing key", "ask a member labelled `issuer`")
    })?;
    let fields = TokenFields {
        cluster: membership.cluster(),
        issuer: membership.issuer,
        serial: u64::from_le_bytes(entropy()?),
        expires: UnixTime(Clock::unix().0.saturating_add(hours.saturating_mul(3600))),
        uses,
        labels: if issuer { vec![LABEL_ISSUER.into()] } else { Vec::new() },
        addresses,
    };
    Ok(JoinToken::issue(&issuing, fields).to_text())
}

/// Writes the first join token and says how to use it.
pub(crate) fn offer_join(dir: &DataDir, membership: &Membership) -> Result<(), CliError> {
    if membership.issuing().is_none() {
        return Ok(());
    }
    let file = dir.config.node.data_dir.join("join-token");
    let addresses = dir.contact().cluster;
    let peer = addresses.first().cloned().unwrap_or_default();
    if token_is_stale(&file, membership) {
        let token = issue_token(membership, addresses, FIRST_TOKEN_HOURS, FIRST_TOKEN_USES, true)?;
        write_secret(&file, &token, true)?;
    }
    let local = dir.config.cluster.listen.ip().is_loopback();
    tracing::info!(
        "another node joins with: dynamo-node join {peer} --token-file TOKEN \
         (TOKEN is a copy of {}{})",
        file.display(),
        if local { "; for other machines, start this node with --listen ADDRESS:PORT" } else { "" }
    );
    Ok(())
}

/// True when there is no readable token of this cluster that is valid for another hour.
fn token_is_stale(file: &Path, membership: &Membership) -> bool {
    let text = read_text(file).map(Zeroizing::new);
    let token = text.ok().and_then(|text| JoinToken::parse(&text).ok());
    token.is_none_or(|token| {
        let fields = &token.fields;
        fields.expires.0 < Clock::unix().0 + 3600 || fields.issuer != membership.issuer
    })
}

/// Answers requests to join.
pub(crate) struct Admissions {
    pub(crate) members: Arc<Members>,
    /// Locked while a use of a token is counted.
    pub(crate) records: Mutex<Arc<Records>>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) events: Events,
}

impl Admissions {
    pub(crate) fn answer(
        &self,
        request: &JoinRequest,
        exporter: &[u8; 32],
        peer: SocketAddr,
    ) -> JoinAnswer {
        match self.check(request, exporter) {
            Ok(admission) => {
                self.events.publish(Event::Admitted { node: request.node.to_string(), from: peer });
                JoinAnswer::Admitted(Box::new(admission))
            }
            Err(refusal) => {
                tracing::warn!(%peer, %refusal, "refused a join");
                JoinAnswer::Refused(refusal)
            }
        }
    }

    /// Counts one use of a token, durably; refuses when none is left.
    fn count_use(&self, token: &TokenFields) -> Result<(), JoinRefusal> {
        let (records, key) = (self.records.lock(), token.serial.to_le_bytes());
        let used: u32 = get(&records, "token-use", &key).ok().flatten().unwrap_or_default();
        if used >= token.uses {
            return Err(JoinRefusal::UsedUp);
        }
        put(&records, "token-use", &key, &(used + 1)).map_err(|error| {
            tracing::error!(%error, "the use of a join token could not be recorded");
            JoinRefusal::Busy
        })
    }

    /// Checks a join request and makes the newcomer a member.
    fn check(&self, request: &JoinRequest, exporter: &[u8; 32]) -> Result<Admission, JoinRefusal> {
        let members = &self.members;
        if !(VERSION_MIN..=VERSION).contains(&request.version) {
            return Err(JoinRefusal::Version("version".into()));
        }
        if request.hash_version != HASH_VERSION {
            return Err(JoinRefusal::Version("hash_version".into()));
        }
        let membership = members.membership();
        let issuing = membership.issuing().ok_or(JoinRefusal::NotIssuer)?;
        if request.token.cluster != membership.cluster()
            || request.token.issuer != membership.issuer
        {
            return Err(JoinRefusal::BadToken);
        }
        let token = JoinToken::issue(&issuing, request.token.clone());
        if !token.accepts(JoinRole::Joiner, exporter, &request.proof) {
            return Err(JoinRefusal::BadToken);
        }
        let now = Clock::unix();
        if now > request.token.expires {
            return Err(JoinRefusal::Expired);
        }
        if request.node == members.id || members.is_alive(&request.node) {
            return Err(JoinRefusal::Twin);
        }
        self.count_use(&request.token)?;
        let labels = request.token.labels.clone();
        let as_issuer = labels.iter().any(|label| label == LABEL_ISSUER);
        let cert = MemberCert::issue(&issuing, membership.cluster(), request.node, labels, now);
        let mut known: Vec<_> =
            members.roster.all().into_iter().map(|known| (known.cert, known.contact)).collect();
        known.retain(|(cert, _)| cert.node != request.node && cert.node != members.id);
        known.insert(0, (membership.cert.clone(), members.contact.clone()));
        self.dispatcher.send(Input::Gossip(gossip::In::Admitted(cert.clone())));
        Ok(Admission {
            proof: token.prove(JoinRole::Member, exporter),
            cert,
            swarm_key: membership.swarm_key,
            salt_root: membership.salt_root,
            issuing_seed: membership.issuing_seed().filter(|_| as_issuer),
            members: known,
        })
    }
}
