//! The latest fetches of blocks, so that a request can tell which were for its prompt.

use parking_lot::Mutex;
use protocol::hash::PrefixHash;
use protocol::id::NodeId;
use protocol::op::FetchOp;
use protocol::time::Span;
use protocol::trace::Fetch;
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

const KEPT: usize = 256;

struct Noted {
    from: NodeId,
    /// Of its first block.
    prefix: Option<PrefixHash>,
    began: Instant,
    ended: OnceLock<Instant>,
}

/// A fetch that runs until this is dropped.
pub(crate) struct Running(Arc<Noted>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.ended.get_or_init(Instant::now);
    }
}

#[derive(Default)]
pub(crate) struct Fetches(Mutex<VecDeque<Arc<Noted>>>);

impl Fetches {
    pub(crate) fn begin(&self, op: &FetchOp) -> Running {
        let prefix = op.blocks.first().map(|(key, _)| key.prefix);
        let (noted, mut all) = (
            Arc::new(Noted {
                from: op.from,
                prefix,
                began: Instant::now(),
                ended: OnceLock::new(),
            }),
            self.0.lock(),
        );
        all.truncate(KEPT - 1);
        all.push_front(noted.clone());
        Running(noted)
    }

    /// Those of a prompt that ran after its attempt had `arrived`, one for each source.
    pub(crate) fn of(&self, prefix: &[PrefixHash], arrived: Instant) -> Vec<Fetch> {
        let (all, now, mut found) = (self.0.lock().clone(), Instant::now(), Vec::<Fetch>::new());
        for noted in all {
            let [began, ended] = [noted.began, *noted.ended.get().unwrap_or(&now)]
                .map(|it| Span((it - arrived).as_nanos() as u64));
            if ended > Span::ZERO && noted.prefix.is_some_and(|it| prefix.contains(&it)) {
                match found.iter_mut().find(|it| it.from == noted.from) {
                    Some(known) => {
                        (known.began, known.ended) =
                            (known.began.min(began), known.ended.max(ended));
                    }
                    None => found.push(Fetch { from: noted.from, began, ended }),
                }
            }
        }
        found
    }
}
