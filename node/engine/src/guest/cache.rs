//! What a guest's cache holds: exactly, by its KV events, or else judging by the prompts sent to it.
//!
//! An event names a block's parent only by the engine's own hash. After a lost event, nothing built
//! on that block could ever be named. So the salts change then, and the engine stores all anew. For an engine
//! without salts, such blocks are looked for in the last prompts instead.

use super::events::{Batch, Feed, Mirror, Origin, Owner, Stored};
use super::{GuestKind, Outbox, Server, random};
use protocol::event::INDEX_GRANULE;
use protocol::hash::{GRANULE, PrefixHash, RoutingKey, Token};
use protocol::op::{EngineEvent, GuestEvent, OwnKv};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Prompts that are remembered, to tell whose a first block is.
const SENT_MAX: usize = 4096;
/// The same for an engine without salts, for which they are kept whole.
const SENT_WHOLE_MAX: usize = 256;
/// Events count as silent or behind after so long.
const LATE: Duration = Duration::from_secs(10);
/// Events are given up at so many losses, each within this time of the last: each costs the cache.
const LOSSES_MAX: u32 = 4;
const LOSSES_WITHIN: Duration = Duration::from_secs(600);
/// In the choice of a rank, a running request weighs as so many tokens to compute.
const REQUEST_TOKENS: u64 = 256;

/// A prompt that was sent.
struct Sent {
    salt: String,
    key: Arc<RoutingKey>,
    /// Its first tokens, or all of them.
    start: Arc<Vec<Token>>,
}

/// A data-parallel rank.
struct Rank {
    mirror: Mirror,
    connected: bool,
    /// Its work, in tokens.
    load: u64,
    /// The least age that a batch had on arrival, in seconds; the clocks may differ.
    least_age: f64,
}

/// Where and how a job is sent.
pub(super) struct Placement {
    pub(super) salt: String,
    /// Position of its rank.
    pub(super) at: usize,
    /// Tokens of the prompt that the rank has for certain.
    pub(super) cached: u32,
    load: u64,
}

pub(super) struct Cache {
    ranks: Vec<Rank>,
    outbox: Outbox,
    epoch: u128,
    sent: VecDeque<Sent>,
    takes_salts: bool,
    is_polled: bool,
    block_tokens: u32,
    heard: Instant,
    /// Since when an event is due.
    due: Option<Instant>,
    silent: bool,
    behind: bool,
    losses: (u32, Instant),
    /// Why the events are no longer used.
    broken: Option<String>,
    /// The warning that was logged last.
    logged: Option<String>,
}

fn granules(prefix: &[PrefixHash]) -> impl Iterator<Item = &PrefixHash> {
    prefix.chunks_exact(INDEX_GRANULE as usize / GRANULE).filter_map(<[_]>::last)
}

impl Cache {
    pub(super) fn new(server: &Server, loads: bool, outbox: Outbox) -> Self {
        let mirror = || Mirror::new(server.kind != GuestKind::Sglang, server.quirks.hides_groups);
        let rank = |_| Rank { mirror: mirror(), connected: false, load: 0, least_age: f64::MAX };
        Self {
            ranks: server.feeds.iter().map(rank).collect(),
            outbox,
            // Without events the salts stay, so the engine's cache outlives the node's restart. Not
            // with a connector: what it loaded while it was given up may be wrong.
            epoch: if loads { random() } else { 0 },
            sent: VecDeque::new(),
            takes_salts: server.quirks.takes_salts,
            is_polled: server.feeds.iter().any(Feed::is_polled),
            block_tokens: server.block_tokens.max(INDEX_GRANULE),
            heard: Instant::now(),
            due: None,
            silent: false,
            behind: false,
            losses: (0, Instant::now()),
            broken: None,
            logged: None,
        }
    }

    /// Whether the events tell what the cache holds.
    pub(super) fn is_exact(&self) -> bool {
        let connected = !self.ranks.is_empty() && self.ranks.iter().all(|rank| rank.connected);
        connected && !self.silent && self.broken.is_none()
    }

    pub(super) fn warning(&self) -> Option<String> {
        let why = match &self.broken {
            Some(why) => why.as_str(),
            None if self.is_polled && !self.is_exact() => {
                "the engine tells no KV events; set its kv_cache_config.event_buffer_max_size, and let \
                 no other program poll them"
            }
            None if self.ranks.iter().any(|rank| !rank.connected) => {
                "the engine's KV events cannot be reached; check the endpoint in its \
                 --kv-events-config, the firewall, and that no other program takes them"
            }
            None if self.silent => {
                "the engine computes prompts but its KV events are silent; check its \
                 --kv-events-config and that prefix caching is on"
            }
            None => {
                let behind = "the engine's KV events are more than 10 s behind; give it and the node more CPU";
                return self.behind.then(|| behind.into());
            }
        };
        Some(format!("{why}. Meanwhile its cache is estimated from the prompts sent to it"))
    }

    /// Makes a change, and starts afresh if that turns the events on or off.
    fn change(&mut self, change: impl FnOnce(&mut Self)) {
        let was = self.is_exact();
        change(self);
        if was != self.is_exact() {
            self.clear();
        }
    }

    fn clear(&mut self) {
        self.ranks.iter_mut().for_each(|rank| rank.mirror.clear());
        self.due = None;
        if self.is_exact() {
            self.epoch = random();
            self.sent.retain(|_| !self.takes_salts);
        }
        self.tell(GuestEvent::Emptied);
    }

    fn tell(&self, event: GuestEvent) {
        self.outbox.tell(EngineEvent::Guest(event));
    }

    /// Notices silence, and logs a new warning.
    pub(super) fn look(&mut self, now: Instant) {
        if self.due.is_some_and(|since| now - since > LATE) {
            self.change(|cache| cache.silent = true);
        }
        // A connection may take a moment.
        let warning = self.warning().filter(|_| self.behind || now - self.heard > LATE);
        if warning != self.logged {
            warning.iter().for_each(|warning| tracing::warn!("{warning}"));
            self.logged = warning;
        }
    }

    /// Chooses the rank with the least work once it has the job, and the salt.
    pub(super) fn place(&mut self, kv: &OwnKv, prompt: &Arc<Vec<Token>>) -> Placement {
        let salt = kv.key.guest_salt(self.epoch).to_string();
        if self.is_exact() {
            let (most, start) = match self.takes_salts {
                true => (SENT_MAX, Arc::new(prompt.iter().take(GRANULE).copied().collect())),
                false => (SENT_WHOLE_MAX, prompt.clone()),
            };
            if self.sent.len() == most {
                self.sent.pop_front();
            }
            self.sent.push_back(Sent { salt: salt.clone(), key: Arc::new(kv.key.clone()), start });
        }
        let (tokens, block) = (prompt.len() as u32, self.block_tokens);
        let options = self.ranks.iter().enumerate().map(|(at, rank)| {
            let run = granules(&kv.prefix).take_while(|name| rank.mirror.holds(name)).count();
            let cached = (run as u32 * INDEX_GRANULE).min(tokens.saturating_sub(1)) / block * block;
            (rank.load + u64::from(tokens - cached), at, cached)
        });
        let (_, at, cached) = options.min().unwrap_or_default();
        let load = u64::from(tokens - cached) + REQUEST_TOKENS;
        self.ranks.get_mut(at).into_iter().for_each(|rank| rank.load += load);
        Placement { salt, at, cached, load }
    }

    /// A job has its first token. `is_untold` says that no event will name its blocks.
    pub(super) fn started(&mut self, placement: &mut Placement, kv: &OwnKv, is_untold: bool) {
        let prefill = std::mem::replace(&mut placement.load, REQUEST_TOKENS) - REQUEST_TOKENS;
        self.ranks.get_mut(placement.at).into_iter().for_each(|rank| rank.load -= prefill);
        if is_untold || !self.is_exact() {
            let names = granules(&kv.prefix).copied().collect();
            self.tell(GuestEvent::Cached { parent: None, names });
        }
    }

    /// A job that was `sent` then has put so many new prompt tokens into the cache.
    pub(super) fn finished(&mut self, new: u32, sent: Instant) {
        if self.is_exact() && new / 2 > self.block_tokens && self.heard < sent {
            self.due.get_or_insert_with(Instant::now);
        }
    }

    pub(super) fn leave(&mut self, placement: &Placement) {
        self.ranks.get_mut(placement.at).into_iter().for_each(|rank| rank.load -= placement.load);
    }

    pub(super) fn connect(&mut self, at: usize, connected: bool) {
        if !connected {
            self.count_loss();
        }
        self.heard = Instant::now();
        self.change(|cache| cache.ranks[at].connected = connected);
    }

    /// Events were lost, or the engine has restarted.
    pub(super) fn lose(&mut self, why: &str) {
        self.count_loss();
        if self.is_exact() {
            tracing::warn!("{why}; the engine's cache starts empty");
            self.clear();
        }
    }

    fn count_loss(&mut self) {
        let (count, last) = self.losses;
        self.losses = (if last.elapsed() < LOSSES_WITHIN { count + 1 } else { 1 }, Instant::now());
        if self.losses.0 >= LOSSES_MAX {
            let remedy = match self.is_polled {
                true => {
                    "raise kv_cache_config.event_buffer_max_size, let no other program poll them"
                }
                false => "give --kv-events-config a replay_endpoint",
            };
            self.give_up(format!("KV events keep getting lost; {remedy}, and restart the engine"));
        }
    }

    pub(super) fn unreadable(&mut self, why: &str) {
        self.give_up(format!(
            "a KV event cannot be read ({why}); use a supported version of the engine"
        ));
    }

    fn give_up(&mut self, why: String) {
        self.change(|cache| cache.broken = Some(why));
    }

    /// Takes the next batch of a rank, which is `age` seconds old by the engine's clock.
    pub(super) fn apply(&mut self, at: usize, batch: &Batch, age: f64) {
        (self.heard, self.due) = (Instant::now(), None);
        self.change(|cache| cache.silent = false);
        if !self.is_exact() {
            return;
        }
        let (rank, sent) = (&mut self.ranks[at], &self.sent);
        rank.least_age = rank.least_age.min(age);
        self.behind = age - rank.least_age > LATE.as_secs_f64();
        let owner = if self.takes_salts { salted_owner } else { unsalted_owner };
        let Some(changes) = rank.mirror.apply(batch, |stored| owner(sent, stored)) else {
            return self.lose("the engine's cache groups have changed or overflowed");
        };
        for change in changes {
            let elsewhere = |name| {
                (0..self.ranks.len())
                    .any(|other| other != at && self.ranks[other].mirror.holds(name))
            };
            if !matches!(&change, GuestEvent::Evicted(name) if elsewhere(name)) {
                self.tell(change);
            }
        }
    }
}

/// The prompt that a first block belongs to, if that is certain.
fn salted_owner(sent: &VecDeque<Sent>, stored: &Stored) -> Option<Owner> {
    let mut recent = sent.iter().rev();
    let owner = match &stored.origin {
        _ if stored.parent.is_some() => return None,
        Origin::Salts(salts) => recent.find(|sent| salts.contains(&sent.salt))?,
        Origin::Untold => {
            let mut fitting = recent.filter(|sent| stored.tokens.starts_with(&sent.start));
            let first = fitting.next()?;
            fitting.all(|other| other.salt == first.salt).then_some(first)?
        }
    };
    Some((owner.key.clone(), Vec::new()))
}

/// The last prompt that goes on as the blocks do, from one of its block boundaries to its end or theirs.
fn unsalted_owner(sent: &VecDeque<Sent>, stored: &Stored) -> Option<Owner> {
    let (size, is_first) = (stored.block_tokens as usize, stored.parent.is_none());
    sent.iter().rev().find_map(|Sent { key, start: prompt, .. }| {
        let places = if is_first { 0..1 } else { 1..prompt.len() / size };
        let fits = |at: &usize| prompt[*at..].iter().zip(&stored.tokens).all(|(a, b)| a == b);
        let at = places.rev().map(|block| block * size).find(fits)?;
        Some((key.clone(), prompt[..at].to_vec()))
    })
}
