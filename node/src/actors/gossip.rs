//! The gossip actor: membership, failure detection, and the replication of block events.

use crate::actors::dispatch::Dispatcher;
use crate::actors::machine::{Driver, Message};
use crate::actors::messages::{GossipCall, GossipMessage, MembershipEvent};
use crate::clock::Clock;
use crate::cluster::members::Members;
use crate::cluster::network::{self, Command};
use crate::tenants::Tenants;
use protocol::wire::gossip::Direct;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use wiring::{Delivery, Effect, Input};

/// Frames of peers that may wait for this actor; more wait in the network task.
pub(crate) const MAIL_MAX: usize = 1024;
/// Frames that may wait for the records actor; each may have a mebibyte.
pub(crate) const RECORDS_MAIL_MAX: usize = 64;
/// Polling interval for the wall clock, by which certificates are renewed and expire.
const WALL_CLOCK_EVERY: Duration = Duration::from_secs(2);

pub(crate) struct Gossip;

pub(crate) struct State {
    pub(crate) gossip: Driver<gossip::Gossip>,
    pub(crate) members: Arc<Members>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) membership: mpsc::UnboundedSender<MembershipEvent>,
}

impl State {
    fn follow_trust(&mut self) {
        self.gossip.machine.config_mut().issuing = self.members.issuing();
        let trust = Box::new(self.members.access.borrow().trust.clone());
        self.gossip.input(gossip::In::Trust(trust));
    }
}

impl Actor for Gossip {
    type Msg = GossipMessage;
    type State = State;
    type Arguments = State;

    async fn pre_start(
        &self,
        _: ActorRef<Self::Msg>,
        state: State,
    ) -> Result<State, ActorProcessingErr> {
        Ok(state)
    }

    async fn post_start(
        &self,
        me: ActorRef<Self::Msg>,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        state.members.caught_up.wait().await;
        state.follow_trust();
        let wall_clock = || gossip::In::WallClock(Clock::unix());
        state.gossip.input(wall_clock());
        for known in
            state.members.roster.all().into_iter().filter(|it| it.cert.node != state.members.id)
        {
            state.gossip.input(gossip::In::Known { cert: known.cert, contact: known.contact });
        }
        me.send_interval(WALL_CLOCK_EVERY, move || Message::Input(wall_clock(), None));
        let _ = me.cast(Message::Tick);
        Ok(())
    }

    async fn handle(
        &self,
        me: ActorRef<Self::Msg>,
        message: Self::Msg,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        match state.gossip.handle(message) {
            Some(GossipCall::Intervals(it)) => it.apply(state.gossip.machine.config_mut()),
            Some(GossipCall::Trust) => state.follow_trust(),
            Some(GossipCall::Lag(now, caller)) => drop(caller.send(state.gossip.machine.lag(now))),
            None => {}
        }
        let State { gossip, dispatcher, membership, .. } = state;
        dispatcher.dispatch(gossip.finish(&me).map(Effect::Gossip), |delivery| {
            drop(membership_event(dispatcher, delivery).map(|event| membership.send(event)));
        });
        Ok(())
    }
}

fn membership_event(dispatcher: &Dispatcher, delivery: Delivery) -> Option<MembershipEvent> {
    Some(match delivery {
        Delivery::Allow(cert) => {
            dispatcher.to_network(Command::Allow(cert.node));
            MembershipEvent::Allow(Box::new(cert))
        }
        Delivery::Disallow(node) => {
            dispatcher.to_network(Command::Close(node));
            MembershipEvent::Disallow(node)
        }
        Delivery::Member(view) => MembershipEvent::Member(view),
        Delivery::Twin { theirs, contact, .. } => MembershipEvent::Twin(theirs, contact),
        Delivery::Renewed(cert) => MembershipEvent::Renewed(Box::new(cert)),
        Delivery::Topology(topology) => MembershipEvent::Topology(topology),
        Delivery::Tenants(site, used) => MembershipEvent::Tenants(site, used),
        Delivery::Level(level) => MembershipEvent::Level(level),
        Delivery::JumpPast(counter) => MembershipEvent::JumpPast(counter),
        Delivery::Incompatible { node, reason } => {
            tracing::warn!(peer = %node.short(), %reason, "refused a peer");
            return None;
        }
        _ => return None,
    })
}

/// Passes what the network receives to the actor that it is for, each with a permit of that mailbox.
pub(crate) async fn receive(
    dispatcher: Arc<Dispatcher>,
    tenants: Arc<Tenants>,
    mut events: mpsc::Receiver<network::Event>,
) {
    let [gossip_mail, records_mail] =
        [MAIL_MAX, RECORDS_MAIL_MAX].map(|most| Arc::new(Semaphore::new(most)));
    while let Some(event) = events.recv().await {
        let input = match event {
            network::Event::Connection(peer, connection) => {
                let (gossip, router) = wiring::link(peer, connection);
                dispatcher.send(Input::Router(router));
                Input::Gossip(gossip)
            }
            network::Event::Direct(from, Direct::Tenants(report)) => {
                tenants.hear(from, *report);
                continue;
            }
            network::Event::Direct(from, frame) => wiring::hear(from, frame),
            network::Event::Published(from, frame) => {
                Input::Gossip(gossip::In::Published { from, frame })
            }
        };
        let mail = if matches!(input, Input::State(_)) { &records_mail } else { &gossip_mail };
        dispatcher.send_with(input, mail.clone().acquire_owned().await.ok());
    }
}
