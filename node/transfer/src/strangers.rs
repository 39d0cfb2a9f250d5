//! The member's side of `dn-join/1` and `dn-rejoin/1`: one small frame from a peer that is not known.

use crate::accept::{CLOSE_BUSY, CLOSE_DOWN, CLOSE_MALFORMED};
use crate::alpn::Alpn;
use crate::frame::{self, FrameError, FrameReader};
use crate::join::{credentials, exporter};
use crate::stream::{Receiver, Sender, Stream};
use crate::transfer::Inner;
use protocol::id::NodeId;
use protocol::wire::decode;
use protocol::wire::join::{
    ANSWER_MAX, Credentials, JoinAnswer, JoinRefusal, JoinRequest, REQUEST_MAX,
};
use quinn::Connection;
use std::net::SocketAddr;

/// Answers one stranger over QUIC: takes its one stream, and closes.
pub(crate) async fn answer_over_quic(
    inner: &Inner,
    connection: &Connection,
    alpn: Alpn,
    peer: NodeId,
) {
    let Ok(_permit) = inner.joins.try_acquire() else {
        return connection.close(CLOSE_BUSY, b"too many nodes are joining");
    };
    let Ok(exporter) = exporter(connection) else {
        return connection.close(CLOSE_MALFORMED, b"no exporter");
    };
    let accepting = tokio::time::timeout(inner.limits.first_frame, connection.accept_bi());
    let answered = match accepting.await {
        Ok(Ok(halves)) => {
            let from = connection.remote_address();
            answer(inner, &mut Stream::from(halves), alpn, peer, exporter, from).await
        }
        _ => false,
    };
    match answered {
        true => connection.close(CLOSE_DOWN, b""),
        false => connection.close(CLOSE_MALFORMED, b"invalid join request, or timeout"),
    }
}

/// Answers one stranger over TLS-TCP. The connection is closed when this returns.
pub(crate) async fn answer_over_tls(
    inner: &Inner,
    stream: &mut Stream,
    alpn: Alpn,
    peer: NodeId,
    exporter: [u8; 32],
    from: SocketAddr,
) {
    let Ok(_permit) = inner.joins.try_acquire() else {
        let busy = JoinAnswer::Refused(JoinRefusal::Busy);
        let step = inner.limits.first_frame;
        let saying = async {
            frame::write(&mut stream.send, &busy).await?;
            stream.send.finish().await;
            last_words(stream).await;
            Ok::<_, FrameError>(())
        };
        let _ = tokio::time::timeout(step, saying).await;
        return;
    };
    if answer(inner, stream, alpn, peer, exporter, from).await {
        let _ = tokio::time::timeout(inner.limits.first_frame, last_words(stream)).await;
    }
}

/// Waits until the joiner closes: closing first, with bytes of it unread, could take the answer
/// away from it.
async fn last_words(stream: &mut Stream) {
    if let Receiver::Tls(recv) = &mut stream.recv {
        while let Ok(Some(_)) = recv.chunk(REQUEST_MAX).await {}
        recv.gone().await;
    }
}

/// Exchanges credentials with a member, and answers its pull. A former member is only shown that it is none.
async fn rejoin(
    inner: &Inner,
    theirs: Credentials,
    reader: &mut FrameReader<&mut Receiver>,
    send: &mut Sender,
    (peer, from): (NodeId, SocketAddr),
) -> Option<()> {
    let (is_gone, is_member) = {
        let trust = inner.trust.borrow();
        // The key of a listed member's certificate may be of a rotation that this node has missed.
        let is_listed = trust.members.is_some() && trust.allows(&peer);
        (trust.gone.contains(&peer), is_listed || trust.accepts(&theirs.cert))
    };
    let pulled = match theirs.cert.node == peer {
        true if is_gone => inner.host.pull(peer, None).await,
        true if is_member => {
            inner.host.rejoin(theirs, from);
            match reader.frame_or_end(ANSWER_MAX).await.ok()? {
                Some(pull) => inner.host.pull(peer, Some(pull)).await,
                None => None,
            }
        }
        _ => return None,
    };
    frame::write(send, &credentials(&inner.hello())).await.ok()?;
    match pulled {
        Some(pulled) => frame::write(send, &pulled).await.ok(),
        None => Some(()),
    }
}

/// Reads the first frame of a stranger, asks the host, and answers. False when that failed.
async fn answer(
    inner: &Inner,
    stream: &mut Stream,
    alpn: Alpn,
    peer: NodeId,
    exporter: [u8; 32],
    from: SocketAddr,
) -> bool {
    // Each step has its own bound, so that a stranger who delays holds its permit briefly.
    let step = inner.limits.first_frame;
    let Stream { send, recv } = stream;
    let mut reader = FrameReader::new(recv);
    let reading = tokio::time::timeout(step, reader.bytes_or_end(REQUEST_MAX));
    let Ok(Ok(Some(bytes))) = reading.await else { return false };
    let answering = async {
        // Both check that the key of the session is the one that asks.
        if alpn == Alpn::Join {
            let request =
                decode(&bytes).ok().filter(|request: &JoinRequest| request.node == peer)?;
            frame::write(send, &inner.host.join(request, exporter, from).await).await.ok()?;
        } else {
            rejoin(inner, decode(&bytes).ok()?, &mut reader, send, (peer, from)).await?;
        }
        send.finish().await;
        send.arrived().await;
        Some(())
    };
    let answered = tokio::time::timeout(step, answering).await == Ok(Some(()));
    tracing::debug!(?alpn, ?peer, %from, answered, "a request from outside the cluster");
    answered
}
