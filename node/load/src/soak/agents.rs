//! The soak's clients: short sessions of three tenants, begun at a fixed rate. What a session does
//! follows from its number, so that even a short run does everything.

use super::ledger::{Counts, Ledger};
use crate::agents::plain_words;
use crate::client::{Call, Client, Dialect};
use crate::error::LoadError;
use crate::talk::{Conversation, Message, Preamble};
use futures::StreamExt;
use reqwest::Method;
use serde_json::{Map, Value, json};
use std::error::Error;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

const TENANTS: [&str; 3] = ["red", "green", "blue"];
const TURNS: u64 = 3;
/// Between two turns.
const PAUSE: Duration = Duration::from_millis(200);
/// A request that is refused as unavailable is sent again so often, as the SDKs do.
const REPEATS: u32 = 2;
/// Sessions at once. A cluster that falls behind gets a lower rate, not an ever longer queue.
const SESSIONS_MAX: usize = 512;
/// Characters of the system prompt, which fills a block because the mock engine's tokens are bytes.
const SYSTEM: usize = 260;
/// Characters of a user message.
const TEXT: usize = 140;
const ANSWER_TOKENS: u32 = 2;
/// The answer to a call that will be cancelled is long, so that it is still running then.
const LONG_ANSWER_TOKENS: u32 = 512;

type Failure = Box<dyn Error + Send + Sync>;

/// When a client closes its connection.
#[derive(Clone, Copy)]
enum Cancel {
    /// After a millisecond, when the request may or may not have started.
    Early,
    AtFirstToken,
}

/// An API key, and its id in the usage report.
struct Key {
    id: String,
    client: Client,
}

/// Each way to end a call has its own key, so that the uncertain counts of cancelled calls cannot
/// hide an error in the others.
struct Tenant {
    name: &'static str,
    preamble: Arc<Preamble>,
    finishes: Key,
    cancels: Key,
    cancels_early: Key,
}

/// All clients.
pub(super) struct Agents {
    admin: Client,
    entries: Vec<String>,
    model: String,
    seed: u64,
    tenants: Vec<Tenant>,
    ledger: Mutex<Ledger>,
}

impl Agents {
    /// Makes the tenants and their keys.
    pub(super) async fn new(
        admin: Client,
        entries: Vec<String>,
        seed: u64,
    ) -> Result<Self, LoadError> {
        let model = admin.models(&entries[0]).await?.into_iter().next().unwrap_or_default();
        let mut tenants = Vec::new();
        for name in TENANTS {
            let system = plain_words(seed, u64::MAX, SYSTEM);
            tenants.push(Tenant {
                name,
                preamble: Arc::new(Preamble { system, tools: Vec::new() }),
                finishes: add_key(&admin, &entries[0], name).await?,
                cancels: add_key(&admin, &entries[0], name).await?,
                cancels_early: add_key(&admin, &entries[0], name).await?,
            });
        }
        Ok(Self { admin, entries, model, seed, tenants, ledger: Mutex::default() })
    }

    pub(super) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn into_ledger(self) -> Ledger {
        self.ledger.into_inner().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives one tenant new quotas, which the nodes must count but which the load never reaches.
    pub(super) async fn set_quotas(&self, round: u32) -> Result<(), LoadError> {
        let (name, most) = (TENANTS[round as usize % TENANTS.len()], 1_000_000_000 + round);
        let body = json!({
            "name": name, "requests_per_minute": most, "generated_tokens_per_minute": most,
            "concurrency": 100_000, "kv_max_percent": 60,
        });
        self.admin.post(&format!("{}/admin/v1/tenants", self.entries[0]), &body).await?;
        self.ledger().did("tenant changes");
        Ok(())
    }

    /// Purges one of the first sessions.
    pub(super) async fn purge_old_session(&self, number: u32) -> Result<(), LoadError> {
        let tenant = TENANTS[number as usize % TENANTS.len()];
        let body = json!({ "tenant": tenant, "session": format!("s{number}") });
        self.admin.post(&format!("{}/admin/v1/blocks/purge", self.entries[0]), &body).await?;
        self.ledger().did("purges");
        Ok(())
    }

    /// Makes `rate` requests a second for so long, and waits for the last session.
    pub(super) async fn run(&self, rate: u32, length: Duration) {
        let (started, gap) = (Instant::now(), Duration::from_secs(TURNS) / rate.max(1));
        let session = |number: u64| async move {
            if let Err(error) = self.session(number).await {
                self.ledger().failed(format!("session {number}: {error}"));
            }
        };
        let due = |number: u64| async move {
            tokio::time::sleep_until(started + gap.mul_f64(number as f64)).await;
            number
        };
        let numbers = futures::stream::iter(0..length.div_duration_f64(gap).ceil() as u64);
        numbers.then(due).for_each_concurrent(SESSIONS_MAX, session).await;
    }

    /// The divisors here have no common factor, so that each action meets each API and tenant.
    async fn session(&self, number: u64) -> Result<(), Failure> {
        let tenant = &self.tenants[number as usize % TENANTS.len()];
        let (id, mut previous) = (format!("s{number}"), Value::Null);
        let mut conversation =
            Conversation { preamble: tenant.preamble.clone(), messages: Vec::new() };
        for turn in 0..TURNS {
            let text = plain_words(self.seed, number * TURNS + turn, TEXT);
            let (entry, hints) = (self.entry(number / 4 + turn), hints(number, turn));
            if number % 4 < 2 {
                let body = json!({
                    "model": self.model, "instructions": tenant.preamble.system, "input": text,
                    "previous_response_id": previous, "max_output_tokens": ANSWER_TOKENS, "nvext": hints,
                });
                previous = self.respond(&tenant.finishes, entry, &id, &body).await?;
            } else {
                conversation.messages.push(Message::User(text));
                let dialect = if number % 4 == 2 { Dialect::Chat } else { Dialect::Messages };
                let parent = (number % 7 == 3).then(|| format!("s{}", number - 3));
                let call = Call {
                    max_tokens: ANSWER_TOKENS,
                    session: Some((id.clone(), parent)),
                    hints,
                    ..Call::new(entry, dialect, &self.model, conversation.clone())
                };
                let cancel = match (number % 5, turn) {
                    (0, 0) => Some(Cancel::Early),
                    (1, 1) => Some(Cancel::AtFirstToken),
                    _ => None,
                };
                let text = self.stream(tenant, &call, cancel).await?;
                conversation.messages.push(Message::Assistant { text, calls: Vec::new() });
            }
            if turn == 0 {
                self.manage_blocks(number, tenant, &id).await?;
            }
            tokio::time::sleep(PAUSE).await;
        }
        if let Some(response) = previous.as_str().filter(|_| number.is_multiple_of(29)) {
            let url = format!("{}/v1/responses/{response}", self.entry(number));
            for method in [Method::GET, Method::DELETE] {
                let send = || {
                    tenant
                        .finishes
                        .client
                        .request(method.clone(), &url)
                        .timeout(super::WITHIN)
                        .send()
                };
                self.repeat(send, |it| Some(it.as_ref().ok()?.status().as_u16()))
                    .await?
                    .error_for_status()?;
            }
            self.ledger().did("responses deleted");
        }
        Ok(())
    }

    fn entry(&self, number: u64) -> &str {
        &self.entries[number as usize % self.entries.len()]
    }

    /// What an operator does to the blocks of a running session.
    async fn manage_blocks(&self, number: u64, tenant: &Tenant, id: &str) -> Result<(), Failure> {
        let orders = [
            (number.is_multiple_of(23), "pin", "pins"),
            (number.is_multiple_of(23 * 2), "unpin", "unpins"),
            (number.is_multiple_of(199), "purge", "purges"),
        ];
        for (_, verb, action) in orders.into_iter().filter(|(is_due, ..)| *is_due) {
            let mut body = json!({ "tenant": tenant.name, "session": id });
            if verb == "pin" {
                body["ttl_s"] = json!(10);
            }
            let url = format!("{}/admin/v1/blocks/{verb}", self.entry(number));
            self.admin.post(&url, &body).await?;
            self.ledger().did(action);
        }
        Ok(())
    }

    /// Sends a request, and again while it is refused as unavailable. Usage counts no refusal.
    async fn repeat<F: Future>(
        &self,
        send: impl Fn() -> F,
        status: impl Fn(&F::Output) -> Option<u16>,
    ) -> F::Output {
        for _ in 0..REPEATS {
            let answer = send().await;
            if !matches!(status(&answer), Some(503 | 529)) {
                return answer;
            }
            self.ledger().repeated += 1;
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        send().await
    }

    /// One turn as a stored response; returns its id.
    async fn respond(
        &self,
        key: &Key,
        entry: &str,
        session: &str,
        body: &Value,
    ) -> Result<Value, Failure> {
        let url = format!("{entry}/v1/responses");
        let send = || {
            let request = key.client.request(Method::POST, &url).timeout(super::WITHIN);
            request.header("x-dynamo-session-id", session).json(body).send()
        };
        let response = self.repeat(send, |it| Some(it.as_ref().ok()?.status().as_u16())).await?;
        let (status, answer) = (response.status(), response.json::<Value>().await?);
        if !status.is_success() {
            return Err(format!("status {status}: {}", answer["error"]["message"]).into());
        }
        let tokens = |path| {
            let found = answer["usage"].pointer(path).and_then(Value::as_u64);
            found.ok_or_else(|| format!("a response has no usage{path}"))
        };
        let cached = tokens("/input_tokens_details/cached_tokens")?;
        let counts = [1, tokens("/input_tokens")?, cached, tokens("/output_tokens")?];
        self.ledger().request("stored responses", &key.id, counts, counts);
        Ok(answer["id"].clone())
    }

    /// One streamed turn; returns its text. With `cancel`, the same prompt is first sent and cancelled.
    async fn stream(
        &self,
        tenant: &Tenant,
        call: &Call,
        cancel: Option<Cancel>,
    ) -> Result<String, Failure> {
        if let Some(cancel) = cancel {
            let long = Call { max_tokens: LONG_ANSWER_TOKENS, cancel: true, ..call.clone() };
            if let Cancel::Early = cancel {
                let call = tenant.cancels_early.client.call(&long);
                let _ = tokio::time::timeout(Duration::from_millis(1), call).await;
            } else {
                let outcome =
                    self.repeat(|| tenant.cancels.client.call(&long), |it| it.status).await;
                outcome.error.map_or(Ok(()), Err)?;
            }
        }
        let outcome = self.repeat(|| tenant.finishes.client.call(call), |it| it.status).await;
        outcome.error.map_or(Ok(()), Err)?;
        // A cancelled call does not learn the length of its prompt; its repetition does.
        let (prompt, mut ledger) = (outcome.prompt_tokens, self.ledger());
        let most: Counts = [1, prompt, prompt, LONG_ANSWER_TOKENS.into()];
        match cancel {
            Some(Cancel::Early) => {
                ledger.request("early cancels", &tenant.cancels_early.id, [0; 4], most);
            }
            Some(Cancel::AtFirstToken) => {
                ledger.request("cancels", &tenant.cancels.id, [1, prompt, 0, 1], most);
            }
            None => {}
        }
        let counts = [1, prompt, outcome.cached.sum(), outcome.completion_tokens];
        ledger.request(call.dialect.name(), &tenant.finishes.id, counts, counts);
        Ok(outcome.text)
    }
}

async fn add_key(admin: &Client, node: &str, tenant: &str) -> Result<Key, LoadError> {
    let url = format!("{node}/admin/v1/keys");
    let made = admin.post(&url, &json!({ "tenant": tenant })).await?;
    let client = made["key"].as_str().and_then(|key| admin.with_key(key));
    let key = made["id"].as_str().zip(client).map(|(id, client)| Key { id: id.into(), client });
    key.ok_or(LoadError::Answer { url, reason: "no key or no id".into() })
}

/// The `nvext` of a turn. Most sessions never say that they have ended, as with real agents.
fn hints(number: u64, turn: u64) -> Map<String, Value> {
    let agent = json!({ "priority": number % 7, "speculative_prefill": number.is_multiple_of(17) });
    let hints = [
        (true, "agent_hints", agent),
        (number.is_multiple_of(5), "tool_latency_ms", json!(PAUSE.as_millis() as u64)),
        (number.is_multiple_of(7) && turn + 1 == TURNS, "session_final", json!(true)),
        (number.is_multiple_of(11), "cache_control", json!({ "type": "ephemeral", "ttl": 5 })),
        (number.is_multiple_of(13), "max_age_ms", json!(10_000)),
        // Without a salt, the age would end the shared system prompt and all blocks after it.
        (number.is_multiple_of(13), "cache_salt", json!(format!("s{number}"))),
    ];
    hints.into_iter().filter(|it| it.0).map(|(_, name, value)| (name.into(), value)).collect()
}
