//! TensorRT-LLM's KV events, which are JSON. Each poll empties its buffer, so lost ones cannot be asked for again.

use super::batch::{Batch, Event, Hash, Origin, Stored};
use crate::guest::{Shared, lock};
use protocol::hash::Token;
use protocol::op::EngineEvent;
use reqwest::Method;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::mpsc::Sender;
use tokio::time::sleep;

const POLL_EVERY: Duration = Duration::from_millis(100);
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// Most bytes of one answer; a token takes about 60.
const ANSWER_MAX: usize = 256 << 20;
/// More attention ranks than any server has.
const RANKS_MAX: usize = 1024;

#[derive(Deserialize)]
struct Entry {
    event_id: u64,
    data: Data,
    /// Tells cache groups apart.
    window_size: Option<u32>,
    attention_dp_rank: Option<u32>,
}

/// A struct for all types of event, because a tagged enum would buffer every token first.
#[derive(Deserialize)]
struct Data {
    r#type: String,
    parent_hash: Option<Name>,
    #[serde(default)]
    blocks: Vec<Block>,
    #[serde(default)]
    block_hashes: Vec<Name>,
}

#[derive(Deserialize)]
struct Block {
    block_hash: Name,
    tokens: Vec<UniqueToken>,
}

#[derive(Deserialize)]
struct UniqueToken {
    token_id: u32,
}

/// A hash as the configured algorithm writes it.
#[derive(Deserialize)]
#[serde(untagged)]
enum Name {
    Number(u64),
    Digest(String),
}

impl Name {
    fn hash(&self) -> Hash {
        match self {
            Self::Number(number) => *number,
            Self::Digest(text) => {
                let digest = blake3::hash(text.as_bytes());
                u64::from_le_bytes(digest.as_bytes().first_chunk().copied().unwrap_or_default())
            }
        }
    }
}

/// The next event id of each rank.
#[derive(Default)]
pub(super) struct Reader(BTreeMap<u32, u64>);

impl Reader {
    /// The events after the last gap, and whether there was one. Moves between its tiers change nothing here.
    pub(super) fn read(&mut self, json: &[u8], block_tokens: u32) -> Result<(Batch, bool), String> {
        let entries: Vec<Entry> = serde_json::from_slice(json).map_err(|it| it.to_string())?;
        let (mut events, mut has_gap) = (Vec::new(), false);
        for Entry { event_id, data, window_size, attention_dp_rank } in entries {
            let expected = self.0.insert(attention_dp_rank.unwrap_or(0), event_id.wrapping_add(1));
            if self.0.len() > RANKS_MAX {
                self.0.clear();
                return Err("it names too many ranks".into());
            }
            if expected.is_some_and(|expected| expected != event_id) {
                has_gap = true;
                events.clear();
            }
            let group = window_size.unwrap_or(0);
            let full = data.blocks.iter().take_while(|it| it.tokens.len() == block_tokens as usize);
            match data.r#type.as_str() {
                "stored" if full.clone().next().is_some() => events.push(Event::Stored(Stored {
                    hashes: full.clone().map(|it| it.block_hash.hash()).collect(),
                    parent: data.parent_hash.as_ref().map(Name::hash),
                    tokens: full.flat_map(|it| &it.tokens).map(|it| Token(it.token_id)).collect(),
                    block_tokens,
                    group,
                    // It does not say which window is the whole context.
                    reach: u32::MAX,
                    origin: Origin::Untold,
                    on_host: false,
                })),
                "removed" => {
                    let hashes = data.block_hashes.iter().map(Name::hash).collect();
                    events.push(Event::Removed { group, hashes, on_host: false });
                }
                _ => {}
            }
        }
        Ok((Batch { time: 0.0, events }, has_gap))
    }
}

async fn poll(guest: &Shared) -> Option<Vec<u8>> {
    let request = guest.server.endpoint.request(Method::POST, "/kv_cache_events");
    let response = request.timeout(ANSWER_WITHIN).send().await.ok()?;
    let (mut response, mut json) = (response.error_for_status().ok()?, Vec::new());
    while let Some(chunk) = response.chunk().await.ok()? {
        json.extend_from_slice(&chunk);
        if json.len() > ANSWER_MAX {
            return None;
        }
    }
    Some(json)
}

/// Polls for as long as the guest lives.
pub(super) async fn follow(guest: &Shared, events: &Sender<EngineEvent>) {
    let (mut reader, mut connected) = (Reader::default(), false);
    loop {
        let json = poll(guest).await;
        if std::mem::replace(&mut connected, json.is_some()) != connected {
            lock(&guest.cache).connect(0, connected);
        }
        match json.map(|json| reader.read(&json, guest.server.block_tokens)) {
            Some(Ok((batch, has_gap))) => {
                let mut cache = lock(&guest.cache);
                if has_gap {
                    cache.lose("KV events were lost");
                }
                if !batch.events.is_empty() {
                    cache.apply(0, &batch, 0.0);
                }
            }
            Some(Err(why)) => lock(&guest.cache).unreadable(&why),
            None => {}
        }
        // Waits for a block manager that is behind.
        let _ = events.reserve().await;
        sleep(POLL_EVERY).await;
    }
}
