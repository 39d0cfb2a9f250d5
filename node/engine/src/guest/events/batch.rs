//! A batch of KV events in MessagePack. vLLM 0.32 and SGLang write each event as a map; older
//! versions wrote an array.

use protocol::hash::Token;
use rmpv::Value;

/// Deeper than any event.
const DEPTH_MAX: usize = 32;

/// The medium of HiCache's host pool.
const HOST: &str = "CPU_PINNED";

/// The fields of the array forms, in order.
const STORED: [&str; 12] = [
    "type",
    "block_hashes",
    "parent_block_hash",
    "token_ids",
    "block_size",
    "lora_id",
    "medium",
    "lora_name",
    "extra_keys",
    "group_idx",
    "kv_cache_spec_kind",
    "kv_cache_spec_sliding_window",
];
const REMOVED: [&str; 4] = ["type", "block_hashes", "medium", "group_idx"];

/// The engine's own name for a block. It is never computed here.
pub(in crate::guest) type Hash = u64;

#[derive(PartialEq, Debug)]
pub(in crate::guest) struct Batch {
    /// Unix time by the engine's clock.
    pub(super) time: f64,
    /// Those about the engine's own pool, and about SGLang's copies of it in host memory.
    pub(super) events: Vec<Event>,
}

#[derive(PartialEq, Debug)]
pub(super) enum Event {
    Stored(Stored),
    Removed { group: u32, hashes: Vec<Hash>, on_host: bool },
    Cleared,
}

#[derive(PartialEq, Debug)]
pub(in crate::guest) struct Stored {
    /// Fewer than the tokens make if the group leaves blocks out.
    pub(super) hashes: Vec<Hash>,
    pub(in crate::guest) parent: Option<Hash>,
    pub(in crate::guest) tokens: Vec<Token>,
    pub(in crate::guest) block_tokens: u32,
    pub(super) group: u32,
    /// Tokens back from the end of a prefix whose blocks the group needs; `u32::MAX` for all.
    pub(super) reach: u32,
    pub(in crate::guest) origin: Origin,
    pub(super) on_host: bool,
}

/// Whose a first block is.
#[derive(PartialEq, Debug)]
pub(in crate::guest) enum Origin {
    /// The texts that its hash covers, among them its salt.
    Salts(Vec<String>),
    /// This form of event has no place for them.
    Untold,
}

fn hash(value: &Value) -> Option<Hash> {
    match value {
        Value::Binary(digest) => Some(u64::from_be_bytes(*digest.last_chunk()?)),
        _ => value.as_u64().or(value.as_i64().map(i64::cast_unsigned)),
    }
}

fn number(value: &Value) -> Option<u32> {
    value.as_u64()?.try_into().ok()
}

/// With speculative decoding SGLang pairs each token with the next. Its ids for images have 62 bits.
fn token(value: &Value) -> Option<Token> {
    let id = if value.is_array() { &value[0] } else { value }.as_u64()?;
    Some(Token(id.try_into().unwrap_or(u32::MAX)))
}

fn list<T>(value: &Value, read: fn(&Value) -> Option<T>) -> Option<Vec<T>> {
    value.as_array()?.iter().map(read).collect()
}

fn field<'a>(event: &'a Value, order: &[&str], name: &str) -> &'a Value {
    match event {
        Value::Array(_) => &event[order.iter().position(|it| *it == name).unwrap_or(usize::MAX)],
        _ => &event[name],
    }
}

fn stored(event: &Value) -> Option<Stored> {
    let get = |name| field(event, &STORED, name);
    let keys = get("extra_keys")[0].as_array().into_iter().flatten().chain([get("cache_salt")]);
    let origin = match event.as_array() {
        Some(fields) if fields.len() <= 8 => Origin::Untold,
        _ => Origin::Salts(keys.filter_map(Value::as_str).map(str::to_owned).collect()),
    };
    let reach =
        match (get("kv_cache_spec_kind").as_str(), number(get("kv_cache_spec_sliding_window"))) {
            (Some("mamba"), _) => 1,
            (Some("sliding_window" | "sliding_window_mla"), Some(window)) => window.max(2) - 1,
            _ => u32::MAX,
        };
    let parent = get("parent_block_hash");
    let block_tokens = number(get("block_size")).filter(|tokens| *tokens > 0)?;
    let mut tokens = list(get("token_ids"), token)?;
    let extras = get("extra_keys").as_array().into_iter().flatten();
    for (block, keys) in tokens.chunks_mut(block_tokens as usize).zip(extras) {
        let keys = keys.as_array().into_iter().flatten();
        for (uuid, offset) in keys.filter_map(|key| key[0].as_str().zip(key[1].as_i64())) {
            crate::guest::images::mark(block, uuid, offset);
        }
    }
    Some(Stored {
        hashes: list(get("block_hashes"), hash)?,
        parent: if parent.is_nil() { None } else { Some(hash(parent)?) },
        tokens,
        block_tokens,
        group: number(get("group_idx")).unwrap_or(0),
        reach,
        origin,
        on_host: get("medium").as_str() == Some(HOST),
    })
}

fn removed(event: &Value) -> Option<Event> {
    let group = number(field(event, &REMOVED, "group_idx")).unwrap_or(0);
    let hashes = list(field(event, &REMOVED, "block_hashes"), hash)?;
    let on_host = field(event, &REMOVED, "medium").as_str() == Some(HOST);
    Some(Event::Removed { group, hashes, on_host })
}

impl Batch {
    /// `Err` says what is wrong with it. Events of unknown types are left out.
    pub(super) fn parse(mut payload: &[u8]) -> Result<Self, String> {
        let value = rmpv::decode::read_value_with_max_depth(&mut payload, DEPTH_MAX);
        let value = value.map_err(|error| format!("it is not MessagePack: {error}"))?;
        let (Some(time), Some(all)) = (value[0].as_f64(), value[1].as_array()) else {
            return Err("it is no list of a time and events".into());
        };
        let mut events = Vec::new();
        for event in all {
            let in_pool = |order: &[&str]| {
                let medium = field(event, order, "medium").as_str();
                medium.is_none_or(|it| it == "GPU" || it == HOST)
                    && event["ownership"].is_nil()
                    && event["locality"].as_str() != Some("REMOTE")
            };
            let kind = field(event, &STORED, "type").as_str().ok_or("an event has no type")?;
            let read = match kind {
                "BlockStored" if in_pool(&STORED) => stored(event).map(Event::Stored),
                "BlockRemoved" if in_pool(&REMOVED) => removed(event),
                "AllBlocksCleared" => Some(Event::Cleared),
                _ => continue,
            };
            events.push(read.ok_or_else(|| format!("{kind} has unexpected fields"))?);
        }
        Ok(Self { time, events })
    }
}
