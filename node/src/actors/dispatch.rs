//! Passes inputs and effects between the actors. [`wiring::deliver`] decides where each effect goes.

use crate::actors::machine::Message;
use crate::actors::messages::{
    BlockMessage, FrontendMessage, GossipCall, GossipMessage, RecordsMessage, RouterMessage,
    TransferMessage,
};
use crate::cluster::network;
use ractor::ActorRef;
use tokio::sync::{OwnedSemaphorePermit, SetOnce, mpsc};
use wiring::{Delivery, Effect, Input};

pub(crate) struct Mailboxes {
    pub(crate) frontend: ActorRef<FrontendMessage>,
    pub(crate) router_shard: ActorRef<RouterMessage>,
    pub(crate) block_manager: ActorRef<BlockMessage>,
    pub(crate) transfer_agent: ActorRef<TransferMessage>,
    pub(crate) gossip: ActorRef<GossipMessage>,
    pub(crate) records: ActorRef<RecordsMessage>,
}

/// A message for an actor that is gone is dropped: the node is stopping then.
pub(crate) struct Dispatcher {
    mailboxes: SetOnce<Mailboxes>,
    network: mpsc::Sender<network::Command>,
}

impl Dispatcher {
    pub(crate) fn new(network: mpsc::Sender<network::Command>) -> Self {
        Self { mailboxes: SetOnce::new(), network }
    }

    /// Called once, when all actors exist.
    pub(crate) fn connect(&self, mailboxes: Mailboxes) {
        let _ = self.mailboxes.set(mailboxes);
    }

    /// Actors wait for this before their first message, so that no effect is lost.
    pub(crate) async fn connected(&self) {
        self.mailboxes.wait().await;
    }

    pub(crate) fn send(&self, input: Input) {
        self.send_with(input, None);
    }

    /// Sends an input with its place in the mailbox.
    pub(crate) fn send_with(&self, input: Input, permit: Option<OwnedSemaphorePermit>) {
        let Some(to) = self.mailboxes.get() else { return };
        match input {
            Input::Gossip(input) => drop(to.gossip.cast(Message::Input(input, permit))),
            Input::Router(input) => drop(to.router_shard.cast(Message::Input(input, permit))),
            Input::Store(input) => drop(to.block_manager.cast(Message::Input(input, permit))),
            Input::State(input) => drop(to.records.cast(Message::Input(input, permit))),
        }
    }

    pub(crate) fn to_gossip(&self, call: GossipCall) {
        if let Some(to) = self.mailboxes.get() {
            let _ = to.gossip.cast(Message::Call(call));
        }
    }

    pub(crate) fn to_frontend(&self, message: FrontendMessage) {
        drop(self.mailboxes.get().map(|to| to.frontend.cast(message)));
    }

    pub(crate) fn to_transfer_agent(&self, message: TransferMessage) {
        drop(self.mailboxes.get().map(|to| to.transfer_agent.cast(message)));
    }

    pub(crate) fn to_network(&self, command: network::Command) {
        if let Err(error) = self.network.try_send(command) {
            tracing::debug!(%error, "a command to the network task was dropped; gossip will recover");
        }
    }

    /// Delivers a machine's effects in order. Those for its own actor go to `own`.
    pub(crate) fn dispatch(
        &self,
        effects: impl Iterator<Item = Effect>,
        mut own: impl FnMut(Delivery),
    ) {
        use network::Command;
        let mut deliveries = Vec::new();
        effects.for_each(|effect| wiring::deliver(effect, &mut deliveries));
        for delivery in deliveries {
            match delivery {
                Delivery::Local(input) => self.send(input),
                Delivery::Direct { to, frame } => self.to_network(Command::Direct(to, Box::new(frame))),
                Delivery::Publish(message) => self.to_network(Command::Publish(message)),
                Delivery::Dial { node, contact } => self.to_network(Command::Contact(node, contact)),
                Delivery::Link { node, contact } => self.to_network(Command::Link(node, contact)),
                Delivery::Call(to, frame) => self.to_transfer_agent(TransferMessage::Records(to, frame)),
                Delivery::Hangup(node) => self.to_network(Command::Hangup(node)),
                Delivery::Fetch(op) => self.to_transfer_agent(TransferMessage::Fetch(op)),
                Delivery::CancelFetch(op) => self.to_transfer_agent(TransferMessage::CancelFetch(op)),
                Delivery::Upload(upload) => self.to_transfer_agent(TransferMessage::Upload(upload)),
                Delivery::HandedOver => self.to_frontend(FrontendMessage::HandedOver),
                // Of gossip.
                Delivery::Allow(_)
                | Delivery::Disallow(_)
                | Delivery::Incompatible { .. }
                | Delivery::Member(_)
                | Delivery::Twin { .. }
                | Delivery::Renewed(_)
                | Delivery::Level(_)
                | Delivery::Topology(_)
                | Delivery::Tenants(..)
                | Delivery::JumpPast(_)
                // Of the block manager.
                | Delivery::Engine(..)
                | Delivery::Disk(_)
                | Delivery::Discard(..)
                | Delivery::Done(..)
                | Delivery::Granted(_)
                | Delivery::Refused(..)
                | Delivery::ReadGranted { .. }
                // Of the replicated records.
                | Delivery::Record(_)
                | Delivery::Answered { .. } => own(delivery),
            }
        }
    }
}
