//! Looks for members that are not connected, and tells the operator what it finds.
//!
//! libp2p dials by itself, but only between nodes that hold each other's valid certificates. A
//! restored backup or a long separation breaks that, and so does a rotation that one side has missed. So this
//! task exchanges certificates and pulls the tables.

use crate::actors::dispatch::Dispatcher;
use crate::clock::Clock;
use crate::cluster::duplicate::Duplicates;
use crate::cluster::members::{Members, Reach};
use crate::cluster::membership::KnownMember;
use crate::cluster::pull::{ANSWER_WITHIN, ASKED_AT_ONCE, Puller};
use crate::cluster::{join, network};
use crate::drain::DrainState;
use futures::{StreamExt, stream};
use protocol::event::{Contact, MemberState};
use protocol::id::NodeId;
use protocol::time::Span;
use protocol::wire::handshake::VERSION_6;
use protocol::wire::join::Credentials;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use transfer::{JoinError, Transfer};
use wiring::Input;

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Between searches while the same members are missing.
const SEARCH_EVERY: Duration = Duration::from_secs(8);
/// Time for gossip to connect after certificates were exchanged.
const CONNECT_WITHIN: Duration = Duration::from_secs(6);
/// A member that showed its certificate within this time is still trying to connect.
const STILL_TRYING: Span = Span::secs(30);
/// A member is given up so many seconds after its certificate expired.
const GIVE_UP_AFTER: u64 = 90 * 24 * 3600;

pub(crate) struct Search {
    pub(crate) members: Arc<Members>,
    pub(crate) transfer: Arc<Transfer>,
    pub(crate) puller: Arc<Puller>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) duplicates: Duplicates,
    pub(crate) drain: Arc<DrainState>,
    pub(crate) clock: Clock,
    /// The addresses that this node advertises, if it was given any.
    pub(crate) advertised: Vec<SocketAddr>,
    /// The argument of `join`.
    pub(crate) peer: Option<String>,
}

impl Search {
    /// Runs until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        // A copy of this node's folder and configuration finds the original there.
        self.attempt_all(self.advertised.clone()).await;
        let mut searched = (None, Instant::now());
        loop {
            sleep(LOOK_EVERY).await;
            let known = self.members.others().into_iter();
            let mut known: BTreeMap<_, _> =
                known.filter_map(|id| Some((id, self.members.roster.get(&id)?))).collect();
            self.members.greetings.lock().retain(|id, contact| {
                let member = known.get_mut(id).filter(|_| self.members.is_missing(id));
                member.map(|it| it.contact.clone_from(contact)).is_some()
            });
            // Not while alone: the own clock may be what is wrong.
            if known.keys().any(|id| self.members.is_alive(id)) {
                let oldest = Clock::unix().0.saturating_sub(GIVE_UP_AFTER);
                known.retain(|_, member| member.cert.expires.0 > oldest);
            }
            let missing =
                || known.keys().copied().filter(|id| self.members.is_missing(id)).collect();
            let before: Vec<NodeId> = missing();
            let recent =
                Some(&before) == searched.0.as_ref() && searched.1.elapsed() < SEARCH_EVERY;
            if recent || self.drain.is_on() {
                continue;
            }
            let reach = self.search(&known).await;
            if before == missing() {
                searched = (Some(before), Instant::now());
                self.report(reach);
            }
        }
    }

    async fn search(&self, known: &BTreeMap<NodeId, KnownMember>) -> Reach {
        let nobody = known.keys().all(|id| self.members.is_missing(id));
        let lost =
            if self.members.is_gateway() { self.members.lost_sites() } else { BTreeSet::new() };
        let paths = self.transfer.paths();
        // A remote member is looked for by its own site, and a whole site by the gateways.
        let is_due = |KnownMember { cert, contact }: &&KnownMember| {
            let has_failed = || paths.iter().any(|path| path.node == cert.node && path.no_path);
            nobody
                || !self.members.is_remote(&cert.node)
                || lost.contains(&contact.site)
                || self.members.is_alive(&cert.node) && has_failed()
        };
        let attempts: Vec<_> =
            known.values().filter(is_due).map(|member| self.check(member, nobody)).collect();
        let attempts = stream::iter(attempts).buffered(ASKED_AT_ONCE).collect::<Vec<_>>();
        let named = async { if nobody { self.check_named(known).await } else { None } };
        let (members, named) = tokio::join!(attempts, named);
        let mut warnings: Vec<String> = members.into_iter().flatten().collect();
        // Members that said goodbye are not missed.
        let alone = nobody && (!warnings.is_empty() || known.is_empty() && named.is_some());
        if alone {
            warnings.extend(named);
            let summary = "this node is alone: it reaches no other member. Check that they run and \
                that firewalls allow their cluster ports. If they have moved, restart this node with \
                `dynamo-node join NEW_ADDRESS`";
            warnings.insert(0, summary.into());
        }
        Reach { alone, warnings }
    }

    /// What is wrong with the way to a member, if that is worth a warning.
    async fn check(&self, member: &KnownMember, nobody: bool) -> Option<String> {
        let id = member.cert.node;
        let addresses: Vec<SocketAddr> =
            member.contact.cluster.iter().filter_map(|a| a.parse().ok()).collect();
        if !self.members.is_missing(&id) {
            return self.check_transfer(id, &addresses).await;
        }
        let finding = match addresses.is_empty() {
            true => {
                let rejoins = self.members.rejoins.lock();
                rejoins.get(&id).filter(|at| self.clock.now().since(**at) < STILL_TRYING)?;
                let own = self.members.contact.cluster.join(", ");
                format!("it is trying to connect, and must be able to reach {own} over TCP")
            }
            false => self.attempt_all(addresses).await?,
        };
        // Another site's private addresses mostly lead to this LAN, so what answers there says nothing.
        let is_hidden = self.members.is_remote(&id) && !member.contact.is_public();
        let finding = match is_hidden {
            true if !nobody => return None,
            true => format!("it is in site {:?} and has no public address", member.contact.site),
            false => finding,
        };
        let left = self.members.state_of(&id) == Some(MemberState::Left);
        let missed = !left && (nobody || Clock::unix() <= member.cert.expires);
        let remedy =
            "check that it runs and that its ports are open, or remove it if it is gone for good";
        missed.then(|| format!("cannot reach member {}: {finding}; {remedy}", id.short()))
    }

    /// Gossip can work while the ports for requests and blocks are closed.
    async fn check_transfer(&self, id: NodeId, addresses: &[SocketAddr]) -> Option<String> {
        let transfer = &self.transfer;
        let reached = transfer
            .paths()
            .iter()
            .any(|path| path.node == id && path.via.is_some() && !path.no_path);
        let address = addresses.first().filter(|_| !reached && self.members.is_alive(&id))?;
        let error = transfer.warm(id, addresses).await.err()?;
        let (id, ports) = (id.short(), transfer_ports(*address));
        Some(format!(
            "member {id} at {address} is alive, but requests and blocks cannot reach it on {ports}: {error}; open \
             these ports, or if it is behind NAT, give both nodes a member that they can dial (see docs/edge.md)"
        ))
    }

    /// Tries the peer that `join` names. Its name may stand for other addresses by now.
    async fn check_named(&self, known: &BTreeMap<NodeId, KnownMember>) -> Option<String> {
        let peer = self.peer.as_ref()?;
        let Ok(mut addresses) = join::resolve(peer).await else {
            return Some(format!("cannot look up {peer}"));
        };
        self.puller.named.lock().clone_from(&addresses);
        self.dispatcher.to_network(network::Command::Dial(addresses.clone()));
        let own = &self.members.contact.cluster;
        let tried: BTreeSet<_> =
            known.values().flat_map(|member| &member.contact.cluster).chain(own).collect();
        addresses.retain(|address| !tried.contains(&address.to_string()));
        addresses.first()?;
        Some(format!("cannot reach the peer given to join: {}", self.attempt_all(addresses).await?))
    }

    async fn attempt_all(&self, addresses: Vec<SocketAddr>) -> Option<String> {
        let attempt =
            async |address| Some(format!("at {address}, {}", self.attempt(address).await?));
        let findings = futures::future::join_all(addresses.into_iter().map(attempt)).await;
        Some(findings.into_iter().collect::<Option<Vec<_>>>()?.join("; "))
    }

    /// Exchanges certificates with the node at `address`. Says what stands in the way, unless that
    /// node is connected in the end.
    async fn attempt(&self, address: SocketAddr) -> Option<String> {
        let ours = self.members.membership().cert.clone();
        let (tcp, rejoined) =
            tokio::join!(timeout(ANSWER_WITHIN, TcpStream::connect(address)), self.rejoin(address));
        let open = matches!(tcp, Ok(Ok(_)));
        let tcp = match tcp {
            Ok(Ok(_)) => format!("TCP port {} is open", address.port()),
            Ok(Err(error)) => format!("TCP port {} fails ({})", address.port(), error.kind()),
            Err(_) => format!("TCP port {} does not answer", address.port()),
        };
        let (Credentials { cert, incarnation, now: their_clock }, is_older) = match rejoined {
            Ok(theirs) => theirs,
            Err(JoinError::Unreachable { .. }) => {
                return Some(format!("{tcp} and no member answers on {}", transfer_ports(address)));
            }
            Err(_) => {
                return Some(format!(
                    "{tcp} and the node there is busy or of another cluster, or does not list this one"
                ));
            }
        };
        let member = cert.node;
        if member == self.members.id {
            self.duplicates.found(incarnation, &address.to_string());
            return Some("this node's own identity answers".into());
        }
        let now = Clock::unix();
        if ours.expires < their_clock || cert.expires < now {
            if now.0.abs_diff(their_clock.0) > 3600 {
                return Some(format!(
                    "its clock and this machine's are {} apart; correct them",
                    now.apart(their_clock)
                ));
            }
            let which = if ours.expires < their_clock { "this" } else { "that" };
            return Some(format!(
                "the certificate of {which} node has expired; join it again with a new token"
            ));
        }
        if is_older && self.members.access.borrow().trust.version_min > VERSION_6 {
            return Some(
                "it runs an older release, which cannot enforce what was revoked; upgrade it"
                    .into(),
            );
        }
        let contact = Contact { cluster: vec![address.to_string()], ..Contact::default() };
        self.dispatcher.send(Input::Gossip(gossip::In::Known { cert, contact }));
        // Tells it this node's address. It may have to pull a newer swarm key from here before gossip can connect.
        let _ = self.transfer.warm(member, &[address]).await;
        let since = Instant::now();
        while open && !self.members.is_alive(&member) && since.elapsed() < CONNECT_WITHIN {
            sleep(LOOK_EVERY).await;
        }
        let finding =
            format!("member {} answers on {}, and {tcp}", member.short(), transfer_ports(address));
        (!self.members.is_alive(&member)).then_some(finding)
    }

    /// Returns the credentials of the node at `address` if it is a member, or this node's twin, and whether it is of
    /// an older release.
    async fn rejoin(&self, address: SocketAddr) -> Result<(Credentials, bool), JoinError> {
        let (theirs, pulled) = self.puller.ask(address).await?;
        let is_older = pulled.is_none();
        let answer = pulled.map(|it| (theirs.cert.node, it)).into_iter().collect();
        if self.puller.tables.pulled(answer).await {
            self.puller.pull_from(vec![address]).await;
        }
        let is_member = self.members.access.borrow().trust.accepts(&theirs.cert);
        is_member
            .then_some((theirs, is_older))
            .ok_or(JoinError::FakeMember { addr: address, what: "its certificate" })
    }

    /// Logs what is new.
    fn report(&self, reach: Reach) {
        let before = self.members.reach.read().clone();
        for warning in reach.warnings.iter().filter(|warning| !before.warnings.contains(warning)) {
            tracing::warn!("{warning}");
        }
        if before.alone && !reach.alone {
            tracing::info!("this node has reached its cluster again");
        }
        *self.members.reach.write() = reach;
    }
}

fn transfer_ports(address: SocketAddr) -> String {
    format!("UDP port {} or TCP port {}", address.port(), address.port().saturating_add(1))
}
