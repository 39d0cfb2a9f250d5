//! Orders for the block managers of the cluster, and what this node keeps beside its own.

use crate::clock::Clock;
use crate::node::Node;
use protocol::event::MemberState;
use protocol::id::NodeId;
use protocol::kv::{Call, Done, Order, Reply};
use protocol::wire::handshake::VERSION;
use std::sync::Arc;
use std::time::Duration;

/// Longest wait for a member's reply.
const REPLY_WITHIN: Duration = Duration::from_secs(4);

/// Each member, this node included, with its answer or the reason why there is none.
pub(crate) type Answers<T> = Vec<(NodeId, Result<T, String>)>;

impl Node {
    /// All other members, also those that are down.
    pub(crate) fn others(&self) -> Vec<NodeId> {
        let all = self.roster.all().into_iter().map(|known| known.cert.node);
        all.filter(|node| *node != self.id && self.roster.is_member(node, Clock::unix())).collect()
    }

    /// Why a member cannot be called now.
    pub(crate) fn uncallable(&self, member: &NodeId) -> Option<&'static str> {
        match self.view_of(member, |view| (view.state, view.version)) {
            None | Some((MemberState::Dead | MemberState::Left, _)) => {
                Some("it is down or cut off")
            }
            Some((_, Some(VERSION..))) => None,
            Some((_, Some(_))) => Some("it runs an older release"),
            Some((_, None)) => Some("it is not connected yet"),
        }
    }

    pub(crate) async fn call(&self, member: NodeId, call: &Call) -> Result<Reply, String> {
        self.uncallable(&member).map_or(Ok(()), Err)?;
        let addresses = self.roster.addresses(&member);
        match tokio::time::timeout(REPLY_WITHIN, self.transfer.call(member, &addresses, call)).await
        {
            Err(_) => Err("it does not answer".into()),
            Ok(Err(error)) => Err(error.to_string()),
            Ok(Ok(Reply::Failed(why))) => Err(why),
            Ok(Ok(reply)) => Ok(reply),
        }
    }

    /// Answers a member's call.
    pub(crate) async fn reply(self: &Arc<Self>, call: Call) -> Reply {
        match call {
            Call::Order(order) => {
                self.order(self.id, order).await.map_or_else(Reply::Failed, Reply::Done)
            }
            Call::Purges(theirs, from) => match self.apply_purges(theirs).await {
                Ok(_) => Reply::Purges(self.purges.page(from)),
                Err(why) => Reply::Failed(why),
            },
            Call::Usage(theirs, wanted) => {
                self.usage.merge(theirs);
                Reply::Usage(
                    wanted.map(|(after, last)| self.usage.page(&after, last)).unwrap_or_default(),
                )
            }
        }
    }

    pub(crate) async fn order(&self, member: NodeId, order: Order) -> Result<Done, String> {
        if member == self.id {
            return self.board.ask_store(|call| kvstore::In::Order(call, order)).await;
        }
        match self.call(member, &Call::Order(order)).await? {
            Reply::Done(done) => Ok(done),
            _ => Err("it answers something else".into()),
        }
    }

    pub(crate) async fn order_all(&self, order: &Order) -> Answers<Done> {
        let one = async |member| (member, self.order(member, order.clone()).await);
        futures::future::join_all([self.id].into_iter().chain(self.others()).map(one)).await
    }
}
