//! What the endpoint asks of its node.

use bytes::Bytes;
use futures::future::BoxFuture;
use kernels::SlotReader;
use protocol::block::{Claim, SignedDigest};
use protocol::card::BlobDigest;
use protocol::id::NodeId;
use protocol::kv::{Call, Reply};
use protocol::tables::{Pull, Pulled};
use protocol::wire::blocks::BlocksRequest;
use protocol::wire::handshake::Hello;
use protocol::wire::join::{Credentials, JoinAnswer, JoinRequest};
use protocol::wire::serve::{ServeAnswer, ServeRequest};
use std::any::Any;
use std::net::SocketAddr;
use tokio::sync::mpsc;

/// The node behind the endpoint. Methods are called from many tasks at once.
pub trait Host: Send + Sync + 'static {
    /// Whether `node` is a member now: on the allow list, with a certificate that has not run out.
    /// Asked in the TLS handshake and for each stream, so it must be quick.
    fn is_member(&self, node: &NodeId) -> bool;

    /// Where a member listens. Only members with addresses are used as relays.
    fn addresses(&self, _node: &NodeId) -> Vec<SocketAddr> {
        Vec::new()
    }

    /// Whether a member is known to be in another site.
    fn is_far(&self, _node: &NodeId) -> bool {
        false
    }

    /// Whether a member is outside the mesh, so that connections to it are kept only while they are used.
    fn is_remote(&self, _node: &NodeId) -> bool {
        false
    }

    /// The hubs to which the members of a node's site keep uplinks.
    fn hubs(&self, _node: &NodeId) -> Vec<NodeId> {
        Vec::new()
    }

    /// A stranger asks to join. Its key is the one of its TLS session; the proofs of both sides
    /// are over `exporter`.
    fn join(
        &self,
        request: JoinRequest,
        exporter: [u8; 32],
        peer: SocketAddr,
    ) -> BoxFuture<'_, JoinAnswer>;

    /// A member has shown a certificate for its own key. It may have expired.
    fn rejoin(&self, _theirs: Credentials, _from: SocketAddr) {}

    /// A member has connected.
    fn greeted(&self, _theirs: &Hello) {}

    /// A member asks for entries of the tables. What a former member asks is not read.
    fn pull(&self, _from: NodeId, _pull: Option<Pull>) -> BoxFuture<'_, Option<Pulled>> {
        Box::pin(std::future::ready(None))
    }

    /// Whether the blocks that `node` has signed are taken.
    fn is_producer(&self, node: &NodeId) -> bool {
        self.is_member(node)
    }

    /// A member that speaks this wire `version` placed a request here. The stream ends when all
    /// senders of `answers` are dropped; it is cut when the future ends in a panic. When the peer
    /// goes away or cancels, the future is dropped and `answers` closes.
    fn serve(
        &self,
        from: NodeId,
        version: u16,
        request: ServeRequest,
        answers: mpsc::Sender<ServeAnswer>,
    ) -> BoxFuture<'_, ()>;

    /// A member wants blocks: one answer per key, in order; `None` for what is not here. Missing
    /// answers at the end count as `None`.
    fn read_blocks(
        &self,
        from: NodeId,
        request: BlocksRequest,
    ) -> BoxFuture<'_, Vec<Option<ReadBlock>>>;

    /// A member calls.
    fn call(&self, _from: NodeId, _call: Call) -> BoxFuture<'_, Reply> {
        Box::pin(std::future::ready(Reply::Failed("this node takes no calls".into())))
    }

    /// A member wants the bytes of this name; `None` when they are not here.
    fn read_blob(&self, _from: NodeId, _digest: BlobDigest) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(std::future::ready(None))
    }
}

/// A block that a peer may read.
pub struct ReadBlock {
    /// Digest as its producer signed it.
    pub digest: SignedDigest,
    /// The claims that travel with it.
    pub claims: Vec<Claim>,
    /// Its bytes; the slot is released when they have arrived at the peer, or with the request's
    /// deadline.
    pub bytes: SlotReader,
    /// Dropped together with `bytes`: whatever must end when the reading ends.
    pub lease: Option<Box<dyn Any + Send + Sync>>,
}
