//! Orders for the block managers of the cluster.

use crate::actors::block_manager::BlockManagerRef;
use crate::actors::messages::BlockCall;
use crate::cluster::peers::{Answers, Peers};
use protocol::id::NodeId;
use protocol::kv::{Call, Done, Order, Reply};

#[derive(Clone)]
pub(crate) struct Orders {
    pub(crate) peers: Peers,
    pub(crate) block_manager: BlockManagerRef,
}

impl Orders {
    pub(crate) async fn to(&self, member: NodeId, order: Order) -> Result<Done, String> {
        if member == self.peers.members.id {
            return self.block_manager.carry_out(|reply| BlockCall::Order(order, reply)).await;
        }
        match self.peers.call(member, &Call::Order(order)).await? {
            Reply::Done(done) => Ok(done),
            _ => Err("it answers something else".into()),
        }
    }

    /// To every member, this node included.
    pub(crate) async fn to_all(&self, order: &Order) -> Answers<Done> {
        let one = async |member| (member, self.to(member, order.clone()).await);
        futures::future::join_all(self.peers.members.all().map(one)).await
    }
}
