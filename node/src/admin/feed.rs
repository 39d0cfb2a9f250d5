//! The latest events of this node that an operator wants to see.

use crate::admin::types::view::EventRow;
use crate::events::Event;
use audit::Timed;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Instant;
use tokio::sync::broadcast::{Receiver, error::RecvError};

const KEPT: usize = 20;

#[derive(Default)]
pub(crate) struct Feed(Mutex<VecDeque<(Instant, String)>>);

/// Changes of access reach all nodes, so only their author tells of them.
fn describe(event: &Event, node: &str) -> Option<String> {
    let owner = |of: &crate::admin::types::Selection| match (&of.tenant, &of.session) {
        (_, Some(session)) => format!("session {}", session.as_str()),
        (Some(tenant), _) => format!("tenant {}", tenant.0),
        _ => "one producer".into(),
    };
    Some(match event {
        Event::Start { boot, .. } => format!("started (boot {boot})"),
        Event::Reloaded { changed, .. } => {
            format!("reloaded its configuration: {} keys changed", changed.len())
        }
        Event::Admitted { node, .. } => format!("admitted {node:.8}"),
        Event::EngineDied { engine, .. } => format!("engine {engine} died"),
        Event::Pin(it) => format!("pinned {} blocks of {}", it.blocks, owner(&it.of)),
        Event::Unpin(it) => format!("unpinned {} blocks of {}", it.blocks, owner(&it.of)),
        Event::Purge(it) if it.by == node => format!("purged blocks of {}", owner(&it.of)),
        Event::Access { by, change } if by == node => {
            let change = serde_json::to_value(change).ok()?;
            format!(
                "access: {}",
                change["change"].as_str().filter(|it| *it != "joined")?.replace('_', " ")
            )
        }
        _ => return None,
    })
}

impl Feed {
    pub(crate) async fn follow(&self, mut events: Receiver<Timed<Event>>, node: String) {
        loop {
            let text = match events.recv().await {
                Ok(event) => describe(&event.1, &node),
                Err(RecvError::Lagged(_)) => None,
                Err(RecvError::Closed) => return,
            };
            let Some(text) = text else { continue };
            let mut all = self.0.lock();
            all.truncate(KEPT - 1);
            all.push_front((Instant::now(), text));
        }
    }

    /// The newest first.
    pub(crate) fn latest(&self, node: &str, most: usize) -> Vec<EventRow> {
        let row = |(at, text): &(Instant, String)| EventRow {
            node: node.into(),
            age_s: at.elapsed().as_secs_f64(),
            text: text.clone(),
        };
        self.0.lock().iter().take(most).map(row).collect()
    }
}
