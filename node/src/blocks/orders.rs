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

    /// To every member, this node included. The end of a session is frequent and only frees room early, so of the
    /// remote members it goes to those that have just been used.
    pub(crate) async fn to_all(&self, order: &Order) -> Answers<Done> {
        let one = async |member| (member, self.to(member, order.clone()).await);
        let Peers { members, transfer } = &self.peers;
        let is_told = |member: &NodeId| {
            !matches!(order, Order::Final(..))
                || !members.is_remote(member)
                || transfer.is_in_use(member)
        };
        futures::future::join_all(members.all().filter(is_told).map(one)).await
    }
}
