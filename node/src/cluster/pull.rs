//! Asks members for what this node has missed, without being connected to them as a member.

use crate::actors::tables::TablesRef;
use futures::{StreamExt, stream};
use protocol::event::{MemberView, Peering};
use protocol::id::NodeId;
use protocol::tables::Pulled;
use protocol::wire::join::{Credentials, JoinRefusal};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use transfer::JoinError;

pub(crate) const ANSWER_WITHIN: Duration = Duration::from_secs(2);
pub(crate) const ASKED_AT_ONCE: usize = 32;
/// Members that are asked for the further pages. Two outvote a stolen one.
const ASKED_FOR_MORE: usize = 3;
/// First and longest pause before members are asked again.
const RETRY_FIRST: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(5);

pub(crate) struct Puller {
    pub(crate) tables: TablesRef,
    /// The addresses of the argument of `join`.
    pub(crate) named: parking_lot::Mutex<Vec<SocketAddr>>,
}

impl Puller {
    /// Exchanges certificates with the node at `address`. Also returns its answer, if that is to be believed.
    pub(crate) async fn ask(
        &self,
        address: SocketAddr,
    ) -> Result<(Credentials, Option<Pulled>), JoinError> {
        let members = &self.tables.members;
        let pull = self.tables.read(tables::Tables::pull).await.map_err(|_| JoinRefusal::Busy)?;
        let hello = members.hello();
        let (theirs, mut pulled) =
            transfer::rejoin(address, &members.keypair, &hello, &pull, ANSWER_WITHIN).await?;
        let node = theirs.cert.node;
        let is_known = members.roster.get(&node).is_some()
            || members.access.borrow().trust.accepts(&theirs.cert);
        // All members that this node knows may have been replaced, under keys that it has yet to learn.
        pulled
            .take_if(|_| node == members.id || !(is_known || self.named.lock().contains(&address)));
        if let Some(Pulled::News { secrets, .. }) = &mut pulled {
            secrets.take_if(|_| !is_known);
        }
        Ok((theirs, pulled))
    }

    async fn answer_of(&self, address: SocketAddr) -> Option<(SocketAddr, NodeId, Pulled)> {
        // Only TCP tells at once that nothing listens.
        let is_closed = async {
            match TcpStream::connect(address).await {
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => None,
                _ => std::future::pending().await,
            }
        };
        let asked = async {
            loop {
                match self.ask(address).await {
                    Err(JoinError::Refused(JoinRefusal::Busy)) => sleep(RETRY_FIRST).await,
                    answer => return answer.ok(),
                }
            }
        };
        let answer = async {
            tokio::select! { answer = asked => answer, none = is_closed => none }
        };
        let (theirs, pulled) = timeout(ANSWER_WITHIN, answer).await.ok()??;
        Some((address, theirs.cert.node, pulled?))
    }

    /// Asks once, and keeps the addresses of the members that answered. True if they had news.
    async fn round(&self, addresses: &mut Vec<SocketAddr>) -> bool {
        let asked: Vec<_> = addresses.drain(..).map(|it| self.answer_of(it)).collect();
        let answers: Vec<_> = stream::iter(asked).buffer_unordered(ASKED_AT_ONCE).collect().await;
        let sources: Vec<_> =
            answers.iter().flatten().map(|(address, node, _)| (*address, *node)).collect();
        let answers = answers.into_iter().flatten().map(|(_, node, it)| (node, it)).collect();
        let news = self.tables.pulled(answers).await;
        let is_gone = |node| self.tables.members.access.borrow().trust.gone.contains(&node);
        addresses.extend(sources.into_iter().filter(|(_, node)| !is_gone(*node)).map(|(it, _)| it));
        news
    }

    /// Stores all that the members at these addresses know.
    pub(crate) async fn pull_from(&self, mut addresses: Vec<SocketAddr>) {
        while self.round(&mut addresses).await {
            let mut few = addresses.iter().copied().take(ASKED_FOR_MORE).collect();
            while self.round(&mut few).await {}
        }
    }

    /// Asks the whole site and some other members, because any single one may have been removed meanwhile.
    pub(crate) async fn catch_up(&self) {
        let members = &self.tables.members;
        let known = members.others().into_iter().filter_map(|node| members.roster.get(&node));
        let (near, mut far): (Vec<_>, Vec<_>) =
            known.partition(|it| it.contact.site == members.contact.site);
        far.sort_by_key(|it| !it.contact.is_public());
        let asked = near.iter().chain(far.iter().take(ASKED_AT_ONCE));
        let mut addresses = self.named.lock().clone();
        addresses.extend(asked.flat_map(|it| members.roster.addresses(&it.cert.node)));
        addresses.sort_unstable();
        addresses.dedup();
        self.pull_from(addresses).await;
    }

    /// Gets the keys of each rotation, from one member after another.
    pub(crate) async fn keep_secrets(self: Arc<Self>) {
        let members = &self.tables.members;
        let (mut access, mut pause) = (members.access.subscribe(), RETRY_FIRST);
        while access.wait_for(|it| it.lacks_secrets).await.is_ok() {
            let mut others = members.issuers().into_iter().collect::<Vec<_>>();
            others.retain(|(node, _)| *node != members.id && members.is_alive(node));
            let may_be_hidden =
                |view: &MemberView| view.peering == Peering::None && !view.contact.is_public();
            others.sort_by_cached_key(|(node, is_issuer)| {
                (members.view_of(node, may_be_hidden), !is_issuer)
            });
            let lacks = || members.access.borrow().lacks_secrets;
            for (node, _) in others {
                if lacks() {
                    self.pull_from(members.roster.addresses(&node)).await;
                }
            }
            sleep(pause).await;
            pause = if lacks() { RETRY_MAX.min(pause * 2) } else { RETRY_FIRST };
        }
    }
}
