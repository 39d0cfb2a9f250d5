//! The router shard: the only writer of this node's block index and of its table of loads. Requests read both
//! without a message, and are priced in their own tasks.

use crate::actors::dispatch::Dispatcher;
use crate::actors::machine::{Driver, Message};
use crate::actors::messages::RouterMessage;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use std::sync::Arc;
use wiring::Effect;

pub(crate) struct RouterShard;

pub(crate) struct State {
    pub(crate) router: Driver<router::Router>,
    pub(crate) dispatcher: Arc<Dispatcher>,
}

impl Actor for RouterShard {
    type Msg = RouterMessage;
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
        state.dispatcher.connected().await;
        let _ = me.cast(Message::Tick);
        Ok(())
    }

    async fn handle(
        &self,
        me: ActorRef<Self::Msg>,
        message: Self::Msg,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        state.router.handle(message);
        state.dispatcher.dispatch(state.router.finish(&me).map(Effect::Router), drop);
        Ok(())
    }
}
