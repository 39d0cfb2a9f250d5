//! Clients that ask a few known prompts with a common prefix, and check every answer.

use crate::agents::plain_words;
use crate::client::{Call, CallError, Client, Dialect, Outcome};
use crate::error::LoadError;
use crate::talk::Conversation;
use rand_chacha::ChaCha8Rng;
use rand_core::{RngCore, SeedableRng};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Different prompts.
const PROMPTS: u64 = 8;

/// What requests are like.
#[derive(Clone, Copy)]
pub(super) struct Shape {
    pub(super) prompt_tokens: usize,
    /// On average.
    pub(super) output_tokens: u32,
    /// One in so many has a cache salt of its own, so only its serving node has its KV.
    pub(super) cold_one_in: usize,
}

/// A request that is over.
pub(super) struct Done {
    pub(super) sent: Instant,
    pub(super) outcome: Outcome,
    /// It ended well, but is not the reference.
    pub(super) is_wrong: bool,
}

struct Shared {
    client: Client,
    entries: Vec<String>,
    shape: Shape,
    /// Each with its reference.
    calls: Vec<(Call, Outcome)>,
    sent: AtomicUsize,
    /// When the open requests were sent, by their numbers.
    open: Mutex<BTreeMap<usize, Instant>>,
    go: AtomicBool,
}

pub(super) struct Traffic {
    shared: Arc<Shared>,
    tasks: JoinSet<Vec<Done>>,
    seed: u64,
}

impl Traffic {
    /// Asks for the reference answers.
    pub(super) async fn new(
        entries: Vec<String>,
        shape: Shape,
        seed: u64,
    ) -> Result<Self, LoadError> {
        let client = Client::new(Duration::from_secs(60))?;
        let reference = async |prompt: u64| {
            let mut text = plain_words(seed, 0, shape.prompt_tokens);
            text.truncate(shape.prompt_tokens);
            text += &prompt.to_string();
            let dialect = if prompt.is_multiple_of(2) { Dialect::Chat } else { Dialect::Messages };
            let mut call = Call::new(&entries[0], dialect, "builtin", Conversation::question(text));
            // Answers of equal length would leave their batch together, which is faster than real load.
            call.max_tokens = shape.output_tokens * (9 + 2 * prompt as u32) / 16;
            match client.call(&call).await {
                Outcome { error: Some(error), .. } => {
                    Err(LoadError::Answer { url: call.entry, reason: error.to_string() })
                }
                outcome => Ok((call, outcome)),
            }
        };
        let calls = futures::future::try_join_all((0..PROMPTS).map(reference)).await?;
        let (sent, go) = (AtomicUsize::new(0), AtomicBool::new(true));
        let shared =
            Arc::new(Shared { client, entries, shape, calls, sent, open: Mutex::default(), go });
        Ok(Self { shared, tasks: JoinSet::new(), seed })
    }

    /// Clients that each send their next request when the last is over.
    pub(super) fn add_clients(&mut self, clients: u32) {
        for _ in 0..clients {
            let shared = self.shared.clone();
            self.tasks.spawn(async move {
                let mut done = Vec::new();
                while shared.go.load(Ordering::Relaxed) {
                    done.push(shared.clone().ask().await);
                }
                done
            });
        }
    }

    /// Poisson arrivals, however long the answers take.
    pub(super) fn add_arrivals(&mut self, per_second: f64) {
        let (shared, mut dice) = (self.shared.clone(), ChaCha8Rng::seed_from_u64(self.seed));
        self.tasks.spawn(async move {
            let (mut open, mut at) = (JoinSet::new(), tokio::time::Instant::now());
            while shared.go.load(Ordering::Relaxed) {
                open.spawn(shared.clone().ask());
                let unit = (f64::from(dice.next_u32()) + 1.0) / 2f64.powi(32);
                at += Duration::from_secs_f64(-unit.ln() / per_second.max(1.0));
                tokio::time::sleep_until(at).await;
            }
            open.join_all().await
        });
    }

    /// When the oldest open request was sent.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.shared.open().values().next().copied()
    }

    /// Lets the open requests end; returns all since the last call.
    pub(super) async fn end(&mut self) -> Vec<Done> {
        self.shared.go.store(false, Ordering::Relaxed);
        let done = std::mem::take(&mut self.tasks).join_all().await;
        self.shared.go.store(true, Ordering::Relaxed);
        done.into_iter().flatten().collect()
    }
}

impl Shared {
    fn open(&self) -> MutexGuard<'_, BTreeMap<usize, Instant>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Like a load balancer, it tries the next entry only if the connection is refused.
    async fn ask(self: Arc<Self>) -> Done {
        let (number, sent) = (self.sent.fetch_add(1, Ordering::Relaxed), Instant::now());
        self.open().insert(number, sent);
        let (call, reference) = &self.calls[number / self.entries.len() % self.calls.len()];
        let mut call = call.clone();
        call.cache_salt = number.is_multiple_of(self.shape.cold_one_in).then(|| number.to_string());
        let mut outcome = Outcome::default();
        for entry in (number..).take(self.entries.len()) {
            call.entry.clone_from(&self.entries[entry % self.entries.len()]);
            outcome = self.client.call(&call).await;
            if !matches!(&outcome.error, Some(CallError::Connect(why)) if why.contains("refused")) {
                break;
            }
        }
        self.open().remove(&number);
        let answer = |o: &Outcome| {
            (
                o.text.clone(),
                o.token_ids.clone(),
                o.prompt_tokens,
                o.completion_tokens,
                o.finish.clone(),
            )
        };
        let is_wrong = outcome.ok() && answer(&outcome) != answer(reference);
        Done { sent, outcome, is_wrong }
    }
}
