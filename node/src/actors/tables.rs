//! The actor of the tables that every node holds: stores their entries and exchanges them with members.

use crate::actors::machine::{Driver, Message};
use crate::actors::messages::{TablesCall, TablesMessage};
use crate::blocks::purges::Purges;
use crate::cluster::enforcer::Enforcer;
use crate::cluster::members::Members;
use crate::cluster::peers::{Answers, Peers};
use arc_swap::ArcSwap;
use protocol::id::{Incarnation, NodeId};
use protocol::kv::{Call, Reply, Tombstone};
use protocol::tables::Pulled;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use std::collections::BTreeMap;
use std::sync::Arc;
use tables::{Command, In, Out, Refusal};
use tokio::sync::oneshot;

const STOPPED: &str = "the node is stopping";

/// See [`tables::Tables::current`]. Requests read it without a message.
pub(crate) type Current = Arc<ArcSwap<Option<BTreeMap<NodeId, Incarnation>>>>;

pub(crate) struct Tables;

pub(crate) struct State {
    tables: Driver<tables::Tables>,
    pub(crate) current: Current,
    peers: Peers,
    purges: Arc<Purges>,
    enforcer: Enforcer,
    waiting: BTreeMap<u64, oneshot::Sender<Result<u64, Refusal>>>,
    asking: BTreeMap<u64, oneshot::Sender<Reply>>,
    last_call: u64,
}

impl State {
    pub(crate) fn new(
        tables: Driver<tables::Tables>,
        peers: Peers,
        purges: Arc<Purges>,
        enforcer: Enforcer,
    ) -> Self {
        enforcer.load(&tables.machine);
        let current = Arc::new(ArcSwap::from_pointee(tables.machine.current()));
        let (waiting, asking) = Default::default();
        Self { tables, current, peers, purges, enforcer, waiting, asking, last_call: 0 }
    }

    fn call(&mut self, call: TablesCall) {
        self.last_call += 1;
        match call {
            TablesCall::Wait(input, caller) => {
                self.waiting.insert(self.last_call, caller);
                self.tables.input(input(self.last_call));
            }
            TablesCall::Asked(from, call, caller) => {
                self.asking.insert(self.last_call, caller);
                self.tables.input(In::Asked(self.last_call, from, call));
            }
            TablesCall::Read(read) => read(&self.tables.machine),
        }
    }
}

fn answer_later(me: &ActorRef<TablesMessage>, input: impl Future<Output = In> + Send + 'static) {
    let me = me.clone();
    tokio::spawn(async move { drop(me.cast(Message::Input(input.await, None))) });
}

impl Actor for Tables {
    type Msg = TablesMessage;
    type State = State;
    type Arguments = State;

    async fn pre_start(
        &self,
        _: ActorRef<Self::Msg>,
        state: State,
    ) -> Result<State, ActorProcessingErr> {
        Ok(state)
    }

    async fn handle(
        &self,
        me: ActorRef<Self::Msg>,
        message: Self::Msg,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        if let Some(call) = state.tables.handle(message) {
            state.call(call);
        }
        // Before any purge reaches the block manager.
        state.current.store(Arc::new(state.tables.machine.current()));
        for effect in state.tables.finish(&me).collect::<Vec<_>>() {
            match effect {
                Out::Call(to, call) => {
                    let peers = state.peers.clone();
                    answer_later(&me, async move { In::Answered(to, peers.call(to, &call).await) });
                }
                Out::Store(batch) => {
                    let purges = state.purges.clone();
                    answer_later(&me, async move { In::Stored(purges.store(batch).await) });
                }
                Out::Access(orders) => state.enforcer.apply(&state.tables.machine, &orders),
                Out::Removed(by) => state.enforcer.removed(by),
                Out::Reply(call, reply) => {
                    drop(state.asking.remove(&call).map(|it| it.send(reply)));
                }
                Out::Done(call, result) => {
                    drop(state.waiting.remove(&call).map(|it| it.send(result)));
                }
            }
        }
        Ok(())
    }
}

/// A handle on the tables. What is asked for goes on if the caller leaves.
#[derive(Clone)]
pub(crate) struct TablesRef {
    pub(crate) actor: ActorRef<TablesMessage>,
    pub(crate) current: Current,
    pub(crate) members: Arc<Members>,
}

impl TablesRef {
    async fn ask<T>(&self, call: impl FnOnce(oneshot::Sender<T>) -> TablesCall) -> Option<T> {
        let (caller, answer) = oneshot::channel();
        let _ = self.actor.cast(Message::Call(call(caller)));
        answer.await.ok()
    }

    async fn wait(&self, input: impl FnOnce(u64) -> In + Send + 'static) -> Result<u64, Refusal> {
        self.ask(|caller| TablesCall::Wait(Box::new(input), caller))
            .await
            .unwrap_or_else(|| Err(Refusal::Other(STOPPED.into())))
    }

    /// Reads the machine between two of its steps.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&tables::Tables) -> T + Send + 'static,
    ) -> Result<T, Refusal> {
        let call = |caller: oneshot::Sender<T>| {
            TablesCall::Read(Box::new(|it| drop(caller.send(read(it)))))
        };
        self.ask(call).await.ok_or_else(|| Refusal::Other(STOPPED.into()))
    }

    /// Returns when it is stored and in force here.
    pub(crate) async fn command(&self, command: Command) -> Result<(), Refusal> {
        self.wait(|call| In::Command(call, Box::new(command))).await.map(drop)
    }

    /// Stores the answers to a pull, and says whether they had news.
    pub(crate) async fn pulled(&self, answers: Vec<(NodeId, Pulled)>) -> bool {
        self.wait(|call| In::Pulled(call, answers)).await.is_ok_and(|news| news > 0)
    }

    pub(crate) fn member_changed(&self, node: NodeId, member: tables::Member) {
        let _ = self.actor.cast(Message::Input(In::Member(node, member), None));
    }

    /// Returns how many blocks were removed here.
    pub(crate) async fn purge(&self, tombstone: Tombstone) -> Result<u64, String> {
        self.wait(|call| In::Purge(call, tombstone)).await.map_err(|why| why.to_string())
    }

    /// Makes sure that a member has applied all purges that this node knows.
    pub(crate) async fn share_purges(&self, member: NodeId) -> Result<(), String> {
        let is_current = |current: &BTreeMap<_, _>| {
            self.members.view_of(&member, |view| current.get(&member) == Some(&view.incarnation))
                == Some(true)
        };
        if (**self.current.load()).as_ref().is_none_or(is_current) {
            return Ok(());
        }
        self.share(member).await
    }

    async fn share(&self, member: NodeId) -> Result<(), String> {
        self.wait(move |call| In::Share(call, member))
            .await
            .map(drop)
            .map_err(|why| why.to_string())
    }

    /// Which members have applied all that this node knows.
    pub(crate) async fn share_with_all(&self) -> Answers<()> {
        let one = async |member| (member, self.share(member).await);
        futures::future::join_all(self.members.others().into_iter().map(one)).await
    }

    /// Waits a moment for the purges that this node has missed; members of an older release answer no pull.
    pub(crate) async fn catch_up_on_purges(&self) {
        if !self.members.others().is_empty() {
            let _ = self.wait(In::CatchUp).await;
        }
    }

    /// Answers a member's call.
    pub(crate) async fn answer(&self, from: NodeId, call: Call) -> Reply {
        self.ask(|caller| TablesCall::Asked(from, call, caller))
            .await
            .unwrap_or_else(|| Reply::Failed(STOPPED.into()))
    }
}
