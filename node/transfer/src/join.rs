//! `dn-join/1`: a stranger with a token becomes a member. `dn-rejoin/1`: a member shows its
//! certificate to one that does not know it. This is the asking side of both.
//!
//! In a join, both sides prove the token's secret over the TLS exporter of their own connection. A proof that
//! is passed on by someone in the middle is worth nothing on the other connection, so neither side
//! needs to know the other's key beforehand.

use crate::accept::{CLOSE_BUSY, CLOSE_DOWN};
use crate::alpn::Alpn;
use crate::config::Limits;
use crate::dial::{Won, patience, race};
use crate::error::JoinError;
use crate::frame::{self, FrameReader};
use crate::hello::unix_now;
use crate::quic;
use crate::sockets::Sockets;
use crate::stream::Stream;
use crate::tcp::{self, session::Cut};
use crate::tls::{Identity, Rule, SERVER_NAME, peer_of};
use futures::stream;
use protocol::hash::HASH_VERSION;
use protocol::id::NodeId;
use protocol::sign::Keypair;
use protocol::tables::{Pull, Pulled};
use protocol::trust::{JoinRole, JoinToken, MemberCert, cluster_of};
use protocol::wire::handshake::{Hello, VERSION, VERSION_MIN};
use protocol::wire::join::{
    ANSWER_MAX, Admission, Credentials, EXPORTER_LABEL, JoinAnswer, JoinRefusal, JoinRequest,
};
use quinn::{Connection, ConnectionError, Endpoint, EndpointConfig, TokioRuntime};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

pub(crate) fn exporter(connection: &Connection) -> Result<[u8; 32], String> {
    let mut bytes = [0u8; 32];
    connection
        .export_keying_material(&mut bytes, EXPORTER_LABEL, b"")
        .map_err(|_| "the TLS session has no exporter".to_owned())?;
    Ok(bytes)
}

pub(crate) fn credentials(hello: &Hello) -> Credentials {
    Credentials { cert: hello.cert.clone(), incarnation: hello.incarnation, now: unix_now() }
}

/// A joiner gives up on an address after this.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// A joiner tries TLS-TCP beside QUIC when QUIC has brought nothing for so long.
const JOIN_PATIENCE: Duration = Duration::from_millis(500);

/// Joins a cluster through the member at `addr`, giving up after ten seconds.
///
/// See [`join_within`] for what is checked.
pub async fn join(
    addr: SocketAddr,
    token: &JoinToken,
    keypair: &Keypair,
) -> Result<Admission, JoinError> {
    join_within(addr, token, keypair, JOIN_TIMEOUT).await
}

/// Joins a cluster through the member at `addr`, giving up after `within`: over QUIC, or over
/// TLS-TCP on the next port number when QUIC stays silent.
///
/// Nothing of the answer is believed before the member has proven the token's secret for this very
/// session and the certificate's signature by the token's issuer has been checked. Certificates in
/// the list of members that do not hold are left out.
pub async fn join_within(
    addr: SocketAddr,
    token: &JoinToken,
    keypair: &Keypair,
    within: Duration,
) -> Result<Admission, JoinError> {
    let sockets = Sockets::client(addr)
        .map_err(|e| JoinError::Unreachable { addr, reason: e.to_string() })?;
    join_over(&sockets, addr, token, keypair, within).await
}

/// [`join_within`] on given sockets.
pub async fn join_over(
    sockets: &Sockets,
    addr: SocketAddr,
    token: &JoinToken,
    keypair: &Keypair,
    within: Duration,
) -> Result<Admission, JoinError> {
    let ask_as = async |version| {
        let request = |exporter: &[u8; 32]| JoinRequest {
            version,
            hash_version: HASH_VERSION,
            token: token.fields.clone(),
            proof: token.prove(JoinRole::Joiner, exporter),
            node: keypair.node(),
        };
        let ((answer, _), Line { exporter, .. }) =
            exchange(sockets, addr, Alpn::Join, keypair, within, request, None).await?;
        match answer {
            JoinAnswer::Refused(refusal) => Err(refusal.into()),
            JoinAnswer::Admitted(admission) => believe(addr, token, keypair, &exporter, *admission),
        }
    };
    match ask_as(VERSION).await {
        // A member of an older release does not know this version.
        Err(JoinError::Refused(JoinRefusal::Version(_))) => ask_as(VERSION_MIN).await,
        answer => answer,
    }
}

/// Shows this node's certificate to the node at `addr`, and asks it for entries of the tables. Its certificate is
/// for its own key, and otherwise not checked: the entries may bring the key that signed it. An older release sends
/// no entries.
pub async fn rejoin(
    addr: SocketAddr,
    keypair: &Keypair,
    hello: &Hello,
    pull: &Pull,
    within: Duration,
) -> Result<(Credentials, Option<Pulled>), JoinError> {
    let sockets = Sockets::client(addr)
        .map_err(|e| JoinError::Unreachable { addr, reason: e.to_string() })?;
    let ours = |_: &[u8; 32]| credentials(hello);
    let (answer, line): ((Credentials, _), _) =
        exchange(&sockets, addr, Alpn::Rejoin, keypair, within, ours, Some(pull)).await?;
    match Some(answer.0.cert.node) == line.peer && answer.0.cert.cluster == hello.cluster {
        true => Ok(answer),
        false => Err(JoinError::FakeMember { addr, what: "its certificate" }),
    }
}

/// One request and its answer on a connection of their own, which is closed afterwards.
async fn exchange<R: Serialize, A: DeserializeOwned>(
    sockets: &Sockets,
    addr: SocketAddr,
    alpn: Alpn,
    keypair: &Keypair,
    within: Duration,
    request: impl FnOnce(&[u8; 32]) -> R,
    pull: Option<&Pull>,
) -> Result<((A, Option<Pulled>), Line), JoinError> {
    let identity = Identity::new(keypair).map_err(JoinError::Identity)?;
    let unreachable = |reason: String| JoinError::Unreachable { addr, reason };
    let mut config = EndpointConfig::default();
    config.rng_seed(sockets.seed);
    let socket = Arc::clone(&sockets.udp);
    let endpoint = Endpoint::new_with_abstract_socket(config, None, socket, Arc::new(TokioRuntime))
        .map_err(|e| unreachable(e.to_string()))?;
    let mut told = "timed out waiting for an answer".to_owned();
    let asking = async {
        let mut line =
            connect(&endpoint, &identity, sockets, addr, alpn, within, &mut told).await?;
        let request = request(&line.exporter);
        let answer = ask(&mut line, addr, &request, pull).await?;
        Ok((answer, line))
    };
    let outcome = tokio::time::timeout(within, asking).await;
    endpoint.close(CLOSE_DOWN, b"");
    outcome.unwrap_or_else(|_| Err(unreachable(told)))
}

/// A session with the member, over one of the paths.
struct Line {
    stream: Stream,
    exporter: [u8; 32],
    /// The key at the other end.
    peer: Option<NodeId>,
    /// Over QUIC: knows why it was closed.
    connection: Option<Connection>,
}

/// Reaches the member. The token is not shown before one path has won, so that it is used once.
/// What went wrong on one path is noted in `told`.
async fn connect(
    endpoint: &Endpoint,
    identity: &Identity,
    sockets: &Sockets,
    addr: SocketAddr,
    alpn: Alpn,
    within: Duration,
    told: &mut String,
) -> Result<Line, JoinError> {
    let client = |rule| identity.client(alpn, rule);
    let tls = client(Rule::Anyone).map_err(|e| JoinError::Identity(e.to_string()))?;
    let transport = Arc::new(quic::client_transport(&Limits::default()));
    let config = quic::client_config(tls, &transport).map_err(JoinError::Identity)?;
    let over_quic = async {
        let connecting = endpoint.connect_with(config, addr, SERVER_NAME);
        connecting.map_err(|e| e.to_string())?.await.map_err(|e| format!("{addr} (UDP): {e}"))
    };
    let over_tls = async {
        let rule = Rule::Anyone;
        let connected = tcp::connect(identity, &*sockets.tcp, alpn, rule, addr).await;
        connected.inspect_err(|reason| told.clone_from(reason))
    };
    let patience = patience(JOIN_PATIENCE, within);
    let (over_quic, over_tls) = (stream::once(over_quic), stream::once(over_tls));
    match race(over_quic, over_tls, patience, |_| true).await {
        Ok(Won::Quic(connection)) => {
            let broken = |reason: String| JoinError::Broken { addr, reason };
            let exporter = exporter(&connection).map_err(broken)?;
            let halves = connection.open_bi().await.map_err(|e| broken(e.to_string()))?;
            Ok(Line {
                stream: Stream::from(halves),
                exporter,
                peer: peer_of(&connection),
                connection: Some(connection),
            })
        }
        Ok(Won::Tls(opened)) => {
            let (exporter, peer) = (opened.exporter, Some(opened.peer));
            Ok(Line { stream: opened.split(&Cut::never()), exporter, peer, connection: None })
        }
        Err(reasons) => Err(JoinError::Unreachable { addr, reason: reasons.join("; ") }),
    }
}

async fn ask<A: DeserializeOwned>(
    line: &mut Line,
    addr: SocketAddr,
    request: &impl Serialize,
    pull: Option<&Pull>,
) -> Result<(A, Option<Pulled>), JoinError> {
    let Stream { send, recv } = &mut line.stream;
    let exchange = async {
        frame::write(send, request).await?;
        if let Some(pull) = pull {
            // An older release answers without reading this.
            let _ = frame::write(send, pull).await;
        }
        send.finish().await;
        let mut reader = FrameReader::new(recv);
        let answer = reader.frame(ANSWER_MAX).await?;
        let pulled = if pull.is_some() { reader.frame_or_end(ANSWER_MAX).await? } else { None };
        Ok::<_, frame::FrameError>((answer, pulled))
    };
    exchange.await.map_err(|e| {
        let closed = line.connection.as_ref().and_then(Connection::close_reason);
        match closed {
            Some(ConnectionError::ApplicationClosed(close)) if close.error_code == CLOSE_BUSY => {
                JoinRefusal::Busy.into()
            }
            _ => JoinError::Broken { addr, reason: e.to_string() },
        }
    })
}

/// Checks an admission before anything of it is used.
fn believe(
    addr: SocketAddr,
    token: &JoinToken,
    keypair: &Keypair,
    exporter: &[u8; 32],
    mut admission: Admission,
) -> Result<Admission, JoinError> {
    let (issuer, cluster, now) = (&token.fields.issuer, token.fields.cluster, unix_now());
    let issuing = admission.issuing_seed.as_ref().map(|seed| Keypair::from_seed(seed).node());
    let checks = [
        (token.accepts(JoinRole::Member, exporter, &admission.proof), "its proof of the token"),
        (admission.cert.node == keypair.node(), "the certificate's node"),
        (admission.cert.is_genuine(issuer, cluster), "the certificate's signature"),
        (issuing.is_none_or(|node| node == *issuer), "the issuing key"),
    ];
    if let Some((_, what)) = checks.iter().find(|(holds, _)| !holds) {
        return Err(JoinError::FakeMember { addr, what });
    }
    if admission.cert.expires < now {
        return Err(JoinError::Clocks { addr, ahead: now.apart(admission.cert.issued) });
    }
    // After a rotation, only the tables tell the keys of older certificates.
    let is_rotated = cluster_of(issuer) != cluster;
    let holds = |cert: &MemberCert| is_rotated || cert.is_genuine(issuer, cluster);
    admission.members.retain(|(cert, _)| now <= cert.expires && holds(cert));
    Ok(admission)
}
