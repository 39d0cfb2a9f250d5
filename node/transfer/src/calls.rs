//! `dn-kv/1`, both sides: one call and its reply.

use crate::alpn::Alpn;
use crate::error::TransferError;
use crate::frame::{self, FrameReader};
use crate::serve::{STREAM_CANCELLED, STREAM_FAILED};
use crate::stream::Stream;
use crate::transfer::Inner;
use crate::{asked, clock, connections};
use protocol::id::NodeId;
use protocol::kv::{Call, Reply};
use protocol::wire::FRAME_MAX;
use std::net::SocketAddr;
use std::sync::Arc;

/// Answers one call of a member. The call is carried out even if the member goes away.
pub(crate) async fn answer(inner: &Arc<Inner>, peer: NodeId, Stream { send, recv }: &mut Stream) {
    let within = inner.limits.first_frame;
    let Some(call) = asked::request::<Call>(send, recv, FRAME_MAX, within).await else { return };
    let reply = inner.host.call(peer, call).await;
    match tokio::time::timeout(inner.limits.idle, frame::write(send, &reply)).await {
        Ok(Ok(())) => send.finish().await,
        _ => send.reset(STREAM_FAILED),
    }
}

/// See [`crate::Transfer::call`].
pub(crate) async fn call(
    inner: &Arc<Inner>,
    node: NodeId,
    addrs: &[SocketAddr],
    call: &Call,
) -> Result<Reply, TransferError> {
    inner
        .paths
        .admit(&node, clock::now())
        .map_err(|left| TransferError::Quarantined { node, for_ms: left.as_millis() as u64 })?;
    let mut open = connections::open(inner, node, Alpn::Kv, addrs).await?;
    let Stream { send, recv } = &mut open.stream;
    let exchange = async {
        frame::write(send, call).await?;
        send.finish().await;
        FrameReader::new(&mut *recv).frame::<Reply>(FRAME_MAX).await
    };
    let reply = exchange.await;
    match reply {
        Ok(_) => open.give_back(inner.limits.connect).await,
        Err(_) => open.stream.recv.stop(STREAM_CANCELLED),
    }
    Ok(reply.unwrap_or_else(|error| Reply::Failed(error.to_string())))
}
