//! The way of streams' items out of the engine's thread, without ever waiting for a reader.

#[cfg(test)]
mod tests;

use protocol::prompt::StreamItem;
use std::collections::VecDeque;
use tokio::runtime::Handle;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{self, OwnedPermit, Sender, UnboundedSender};

/// Items, each with its place in its stream's channel.
type Items = Vec<(OwnedPermit<StreamItem>, StreamItem)>;

/// The items of one step. They go to the runtime in one message: a worker that is woken for the first
/// would take the core of the engine's thread, and send each token in a packet of its own.
pub(crate) struct Delivery {
    items: Items,
    /// Limited by the places in the streams' channels.
    runtime: UnboundedSender<Items>,
}

fn hand_out(items: Items) {
    items.into_iter().for_each(|(place, item)| drop(place.send(item)));
}

impl Delivery {
    /// For readers on the current runtime, if there is one.
    pub(crate) fn new() -> Self {
        let (runtime, mut steps) = mpsc::unbounded_channel();
        if let Ok(handle) = Handle::try_current() {
            handle.spawn(async move {
                while let Some(items) = steps.recv().await {
                    hand_out(items);
                }
            });
        }
        Self { items: Vec::new(), runtime }
    }

    pub(crate) fn send(&mut self) {
        if !self.items.is_empty()
            && let Err(unsent) = self.runtime.send(std::mem::take(&mut self.items))
        {
            hand_out(unsent.0);
        }
    }
}

/// A channel's sending end with the few items that did not fit yet.
pub(crate) struct Outlet {
    sink: Sender<StreamItem>,
    /// At most one step's items: while any are left the sequence does not run.
    pending: VecDeque<StreamItem>,
}

impl Outlet {
    pub(crate) fn new(sink: Sender<StreamItem>) -> Self {
        Self { sink, pending: VecDeque::new() }
    }

    /// Sends an item after those that are pending.
    pub(crate) fn send(&mut self, item: StreamItem, delivery: &mut Delivery) {
        self.pending.push_back(item);
        self.flush(delivery);
    }

    /// Sends what fits; `true` when nothing is left. What a reader that left did not read is
    /// dropped.
    pub(crate) fn flush(&mut self, delivery: &mut Delivery) -> bool {
        while !self.pending.is_empty() {
            match self.sink.clone().try_reserve_owned() {
                Ok(place) => {
                    delivery.items.extend(self.pending.pop_front().map(|item| (place, item)));
                }
                Err(TrySendError::Full(_)) => return false,
                Err(TrySendError::Closed(_)) => self.pending.clear(),
            }
        }
        true
    }

    /// Whether the reader left.
    pub(crate) fn is_closed(&self) -> bool {
        self.sink.is_closed()
    }

    /// Whether all items are out.
    pub(crate) fn is_clear(&self) -> bool {
        self.pending.is_empty()
    }
}
