//! Calls to other members, on `dn-kv/1`.

use crate::cluster::members::Members;
use protocol::event::MemberState;
use protocol::id::NodeId;
use protocol::kv::{Call, Reply};
use protocol::wire::handshake::VERSION_6;
use std::sync::Arc;
use std::time::Duration;
use transfer::Transfer;

/// Longest wait for a member's reply.
const REPLY_WITHIN: Duration = Duration::from_secs(4);

/// Members, each with its answer or the reason why there is none.
pub(crate) type Answers<T> = Vec<(NodeId, Result<T, String>)>;

/// The other members, and the connections to them.
#[derive(Clone)]
pub(crate) struct Peers {
    pub(crate) members: Arc<Members>,
    pub(crate) transfer: Arc<Transfer>,
}

impl Peers {
    /// Why a member cannot be called now.
    pub(crate) fn uncallable(&self, member: &NodeId) -> Option<&'static str> {
        match self.members.view_of(member, |view| (view.state, view.version)) {
            None | Some((MemberState::Dead | MemberState::Left, _)) => {
                Some("it is down or cut off")
            }
            Some((_, Some(VERSION_6..))) => None,
            Some((_, Some(_))) => Some("it runs an older release"),
            Some((_, None)) => Some("it is not connected yet"),
        }
    }

    /// Makes a call that is answered by [`Reply::Json`].
    pub(crate) async fn call_for_json<T: serde::de::DeserializeOwned>(
        &self,
        member: NodeId,
        call: &Call,
    ) -> Result<T, String> {
        if self.uncallable(&member).is_none()
            && self.members.view_of(&member, |it| it.version) == Some(Some(VERSION_6))
        {
            return Err("it runs an older release".into());
        }
        let Reply::Json(text) = self.call(member, call).await? else {
            return Err("its answer makes no sense".into());
        };
        serde_json::from_str(&text).map_err(|error| format!("its answer cannot be read: {error}"))
    }

    pub(crate) async fn call(&self, member: NodeId, call: &Call) -> Result<Reply, String> {
        self.uncallable(&member).map_or(Ok(()), Err)?;
        let addresses = self.members.roster.addresses(&member);
        match tokio::time::timeout(REPLY_WITHIN, self.transfer.call(member, &addresses, call)).await
        {
            Err(_) => Err("it does not answer".into()),
            Ok(Err(error)) => Err(error.to_string()),
            Ok(Ok(Reply::Failed(why))) => Err(why),
            Ok(Ok(reply)) => Ok(reply),
        }
    }
}
