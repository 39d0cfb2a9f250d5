//! The records actor: the cluster's small replicated records, and the thread that writes this node's copies.

pub(crate) mod disk;
#[cfg(test)]
mod tests;

use crate::actors::dispatch::Dispatcher;
use crate::actors::machine::{Driver, Message};
use crate::actors::messages::{RecordsCall, RecordsMessage};
use protocol::state::{Kept, RecordId, RecordKey, RecordKind, StateError, VALUE_MAX};
use protocol::time::Span;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use state::{Answer, Deleted, In};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::{Semaphore, oneshot};
use wiring::{Delivery, Effect};

/// Calls under way from this node; more wait.
const CALLS_MAX: usize = 64;

pub(crate) struct Records;

pub(crate) struct State {
    records: Driver<state::State>,
    writer: Option<disk::Writer>,
    dispatcher: Arc<Dispatcher>,
    callers: BTreeMap<u64, oneshot::Sender<Answer>>,
    next_call: u64,
}

impl State {
    pub(crate) fn new(
        records: Driver<state::State>,
        writer: disk::Writer,
        dispatcher: Arc<Dispatcher>,
    ) -> Self {
        Self { records, writer: Some(writer), dispatcher, callers: BTreeMap::new(), next_call: 0 }
    }
}

impl Actor for Records {
    type Msg = RecordsMessage;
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
        let State { records, writer, dispatcher, callers, next_call } = state;
        match records.handle(message) {
            Some(RecordsCall::Record(input, caller)) => {
                callers.insert(*next_call, caller);
                records.input(input(*next_call));
                *next_call += 1;
            }
            Some(RecordsCall::Stats(caller)) => {
                let _ = caller.send((records.machine.stats(), *records.machine.counters()));
            }
            None => {}
        }
        dispatcher.dispatch(records.finish(&me).map(Effect::State), |delivery| {
            match (delivery, &writer) {
                (Delivery::Record(op), Some(writer)) => writer.submit(op),
                (Delivery::Answered { call, answer }, _) => {
                    drop(callers.remove(&call).map(|caller| caller.send(answer)));
                }
                _ => {}
            }
        });
        Ok(())
    }

    async fn post_stop(
        &self,
        _: ActorRef<Self::Msg>,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        let writer = state.writer.take();
        Ok(tokio::task::spawn_blocking(move || writer.into_iter().for_each(disk::Writer::finish))
            .await?)
    }
}

/// Reads and writes records of the whole cluster from this node.
#[derive(Clone)]
pub(crate) struct RecordsRef {
    actor: ActorRef<RecordsMessage>,
    calls: Arc<Semaphore>,
}

impl RecordsRef {
    pub(crate) fn new(actor: ActorRef<RecordsMessage>) -> Self {
        Self { actor, calls: Arc::new(Semaphore::new(CALLS_MAX)) }
    }

    async fn ask<T>(&self, call: impl FnOnce(oneshot::Sender<T>) -> RecordsCall) -> Option<T> {
        let (caller, answer) = oneshot::channel();
        self.actor.cast(Message::Call(call(caller))).ok()?;
        answer.await.ok()
    }

    /// What this node holds and has counted.
    pub(crate) async fn stats(&self) -> Option<(state::Stats, state::Counters)> {
        self.ask(RecordsCall::Stats).await
    }

    async fn call(
        &self,
        input: impl FnOnce(u64) -> In + Send + 'static,
    ) -> Result<Answer, StateError> {
        let _permit = self.calls.acquire().await.map_err(|_| StateError::Stopped)?;
        self.ask(|caller| RecordsCall::Record(Box::new(input), caller))
            .await
            .ok_or(StateError::Stopped)
    }

    /// Writes a record that lives for `ttl` (at most [`protocol::state::TTL_MAX`]); replaces an
    /// earlier one. Answers when two owners have it on disk, or after about two seconds with what
    /// was reached by then.
    ///
    /// # Errors
    /// [`StateError::TooLong`], [`StateError::Busy`], [`StateError::Stopped`], or
    /// [`StateError::NotKept`] when not one node has it. A write that failed may still come to be
    /// seen.
    pub(crate) async fn put(
        &self,
        kind: RecordKind,
        key: RecordKey,
        value: Vec<u8>,
        ttl: Span,
        group: u32,
    ) -> Result<Kept, StateError> {
        if value.len() > VALUE_MAX {
            return Err(StateError::TooLong(value.len()));
        }
        let id = RecordId { key, kind };
        match self.call(move |call| In::Put { call, id, value, ttl, group }).await? {
            Answer::Put(result) => result,
            Answer::Got(_) | Answer::Deleted(_) => Err(StateError::Stopped),
        }
    }

    /// The newest value of a record; `None` when it is known that there is none.
    ///
    /// # Errors
    /// [`StateError::Unavailable`] when too few of its owners answer within two seconds to know,
    /// [`StateError::Busy`], [`StateError::Stopped`].
    pub(crate) async fn get(
        &self,
        kind: RecordKind,
        key: RecordKey,
    ) -> Result<Option<Vec<u8>>, StateError> {
        let id = RecordId { key, kind };
        match self.call(move |call| In::Get { call, id }).await? {
            // "Not there" is always confirmed; a value may be the only copy that could be reached.
            Answer::Got(result) => result.map(|found| found.value),
            Answer::Put(_) | Answer::Deleted(_) => Err(StateError::Stopped),
        }
    }

    /// Deletes a record; false when it is known that there was none.
    ///
    /// # Errors
    /// As for [`Self::get`] and [`Self::put`]. A deletion that failed may still come to be seen.
    pub(crate) async fn delete(
        &self,
        kind: RecordKind,
        key: RecordKey,
    ) -> Result<bool, StateError> {
        let id = RecordId { key, kind };
        match self.call(move |call| In::Delete { call, id }).await? {
            Answer::Deleted(result) => result.map(|deleted| deleted != Deleted::Absent),
            Answer::Put(_) | Answer::Got(_) => Err(StateError::Stopped),
        }
    }
}
