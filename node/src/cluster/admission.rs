//! Answers requests to join.

use crate::actors::dispatch::Dispatcher;
use crate::actors::tables::TablesRef;
use crate::clock::Clock;
use crate::database::get;
use crate::events::{Event, Events};
use protocol::sign::Keypair;
use protocol::site::NODES_MAX;
use protocol::trust::{JoinRole, JoinToken, MemberCert};
use protocol::wire::handshake::VERSION_6;
use protocol::wire::join::{Admission, JoinAnswer, JoinRefusal, JoinRequest};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tables::{Command, Refusal};
use tiers::Records;
use wiring::Input;

/// Longest wait for the others to count the token's use and to list the newcomer.
const SHARE_WITHIN: Duration = Duration::from_secs(1);

pub(crate) struct Admissions {
    pub(crate) tables: TablesRef,
    pub(crate) records: Arc<Records>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) events: Events,
}

impl Admissions {
    pub(crate) async fn answer(
        &self,
        request: &JoinRequest,
        exporter: &[u8; 32],
        peer: SocketAddr,
    ) -> JoinAnswer {
        match self.admit(request, exporter).await {
            Ok(admission) => {
                self.events.publish(Event::Admitted { node: request.node.to_string(), from: peer });
                JoinAnswer::Admitted(Box::new(admission))
            }
            Err(refusal) => {
                tracing::warn!(%peer, %refusal, "refused a join");
                JoinAnswer::Refused(match refusal {
                    _ if request.version > VERSION_6 => refusal,
                    JoinRefusal::Revoked | JoinRefusal::Removed => JoinRefusal::BadToken,
                    JoinRefusal::Full(_) => JoinRefusal::UsedUp,
                    _ => refusal,
                })
            }
        }
    }

    fn check(&self, request: &JoinRequest, exporter: &[u8; 32]) -> Result<JoinToken, JoinRefusal> {
        let members = &self.tables.members;
        if !members.caught_up.initialized() {
            return Err(JoinRefusal::Busy);
        }
        let token = members.access.borrow().check_join(request, exporter, Clock::unix())?;
        if request.node == members.id || members.is_alive(&request.node) {
            return Err(JoinRefusal::Twin);
        }
        if members.all().filter(|node| *node != request.node).count() >= NODES_MAX {
            return Err(JoinRefusal::Full(NODES_MAX as u32));
        }
        Ok(token)
    }

    /// Makes the newcomer a member.
    async fn admit(
        &self,
        request: &JoinRequest,
        exporter: &[u8; 32],
    ) -> Result<Admission, JoinRefusal> {
        let (members, token) = (&self.tables.members, self.check(request, exporter)?);
        let earlier = get(&self.records, "token-use", &token.fields.serial.to_le_bytes());
        let command = Command::Admit(
            request.node,
            (&token.fields).into(),
            earlier.ok().flatten().unwrap_or(0),
        );
        self.tables.command(command).await.map_err(|refusal| match refusal {
            Refusal::Revoked => JoinRefusal::Revoked,
            Refusal::UsedUp => JoinRefusal::UsedUp,
            Refusal::Gone => JoinRefusal::Removed,
            Refusal::NotIssuer => JoinRefusal::NotIssuer,
            error => {
                tracing::error!(%error, "the use of a join token could not be recorded");
                JoinRefusal::Busy
            }
        })?;
        let _ = tokio::time::timeout(SHARE_WITHIN, self.tables.share_with_all()).await;
        // A rotation may have come meanwhile, and an old token must not bring its keys.
        let secrets = members.access.borrow().secrets.clone();
        let seed = secrets
            .seed
            .filter(|_| secrets.key == token.fields.issuer)
            .ok_or(JoinRefusal::Revoked)?;
        let (membership, labels) = (members.membership(), token.fields.labels.clone());
        let cert = MemberCert::issue(
            &Keypair::from_seed(&seed),
            membership.cluster(),
            request.node,
            labels,
            Clock::unix(),
        );
        let others = members.others().into_iter().filter(|node| *node != request.node);
        let others =
            others.filter_map(|node| members.roster.get(&node)).map(|it| (it.cert, it.contact));
        self.dispatcher.send(Input::Gossip(gossip::In::Admitted(cert.clone())));
        Ok(Admission {
            proof: token.prove(JoinRole::Member, exporter),
            issuing_seed: cert.is_issuer().then_some(seed),
            cert,
            swarm_key: secrets.swarm_key,
            salt_root: membership.salt_root,
            members: [(membership.cert.clone(), members.contact.clone())]
                .into_iter()
                .chain(others)
                .collect(),
        })
    }
}
