//! The `nvext` envelope: what agents say about themselves, and what they ask to be told.

mod dynamo;
pub(crate) mod headers;
pub(crate) mod outcome;

use crate::cluster::Want;
use crate::content::CacheControl;
use crate::error::ApiError;
use crate::json;
use outcome::Outcome;
use protocol::id::{NodeId, SessionId};
use protocol::plan::Needs;
use protocol::prompt::{Patience, PromptSources, Resumed};
use protocol::time::Span;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

/// `nvext` of a request, checked.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct NvExt {
    pub(crate) hints: AgentHints,
    pub(crate) cache_control: Option<CacheControl>,
    pub(crate) retention: Vec<Retention>,
    pub(crate) cache_salt: Option<String>,
    /// The session ends with this request.
    pub(crate) session_final: Option<bool>,
    /// Expected time of the tools that the answer calls, in milliseconds.
    pub(crate) tool_latency_ms: Option<u64>,
    /// Its blocks are kept no longer, in milliseconds.
    pub(crate) max_age_ms: Option<u64>,
    /// Serve it there and nowhere else: a debugging aid.
    pub(crate) target: Option<NodeId>,
    /// The same by [`NodeId::number`].
    pub(crate) worker: Option<u64>,
    pub(crate) class: Option<String>,
    /// A class that applies only if the operator has defined it.
    pub(crate) usual_class: Option<String>,
    pub(crate) needs: Needs,
    /// For a Python policy, as JSON text.
    pub(crate) custom: Option<String>,
    /// The session, unless a header names one.
    pub(crate) session: Option<SessionId>,
    /// The session's earlier prompts will not come again.
    pub(crate) is_compacted: bool,
    pub(crate) patience: Patience,
    pub(crate) extra: Extra,
    /// Dynamo's fields that belong to other parts of the request.
    others: Map<String, Value>,
}

/// `nvext.router`.
#[derive(Deserialize)]
struct Targets {
    class: Option<String>,
    ttft_target: Option<f64>,
    itl_target: Option<f64>,
    hints: Option<Map<String, Value>>,
}

/// `nvext.routing_constraints`.
#[derive(Deserialize)]
struct Labels {
    required_taints: Option<Vec<String>>,
    preferred_taints: Option<BTreeMap<String, f64>>,
}

/// `nvext.agent_hints`.
#[derive(Debug, Clone, Copy, PartialEq, Default, Deserialize)]
#[serde(default)]
pub(crate) struct AgentHints {
    /// Higher goes sooner.
    pub(crate) priority: Option<i32>,
    pub(crate) osl: Option<u32>,
    pub(crate) strict_priority: Option<u32>,
    pub(crate) speculative_prefill: Option<bool>,
    /// Old name of `priority`, used when that is absent.
    pub(crate) latency_sensitivity: Option<f64>,
    /// Milliseconds until the next call.
    pub(crate) iat: Option<f64>,
    /// A guess of the session's calls.
    pub(crate) total_requests: Option<u32>,
}

impl AgentHints {
    /// The priority: as given, else what the deprecated hint rounds to, else `usual`.
    pub(crate) fn priority(&self, usual: i32) -> i32 {
        // Numbers of this kind round to the nearest that fits.
        let rounded = || self.latency_sensitivity.map(|wish| wish.round() as i32);
        self.priority.or_else(rounded).unwrap_or(usual)
    }
}

/// `nvext.retention[]`: a claim on a range of prompt tokens.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
pub(crate) struct Retention {
    pub(crate) start: u32,
    /// One past the last token; absent: to the prompt's end.
    #[serde(default)]
    pub(crate) end: Option<u32>,
    #[serde(default)]
    pub(crate) priority: i32,
    #[serde(default)]
    pub(crate) duration_ms: Option<u64>,
}

/// `nvext.extra_fields`: what the answer's `nvext` shall hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Extra {
    pub(crate) timing: bool,
    pub(crate) route: bool,
    pub(crate) prompt_token_ids: bool,
    pub(crate) completion_token_ids: bool,
    pub(crate) worker_id: bool,
    pub(crate) stop_reason: bool,
    /// What became of every hint; of those in `nvext` that were not simply accepted it is told anyway.
    pub(crate) hints: bool,
}

/// Most `nvext.retention` ranges of one request.
const RETENTION_MAX: usize = 32;

const KEYS: [&str; 11] = [
    "agent_hints",
    "cache_control",
    "cache_salt",
    "extra_fields",
    "max_age_ms",
    "retention",
    "router",
    "routing_constraints",
    "session_final",
    "target",
    "tool_latency_ms",
];
const HINT_KEYS: [&str; 8] = [
    "priority",
    "osl",
    "strict_priority",
    "speculative_prefill",
    "latency_sensitivity",
    "prefix_id",
    "iat",
    "total_requests",
];
/// Most bytes of `nvext.router.hints`.
const CUSTOM_MAX: usize = 4096;
const RETENTION_KEYS: [&str; 4] = ["start", "end", "priority", "duration_ms"];
const EXTRA_KEYS: [&str; 8] = [
    "timing",
    "route",
    "hints",
    "token_ids",
    "completion_token_ids",
    "prompt_token_ids",
    "worker_id",
    "stop_reason",
];

/// Refuses `key` unless it is known, with a known key that is much like it.
fn check_key(at: &str, key: &str, known: &[&str]) -> Result<(), ApiError> {
    if known.contains(&key) {
        return Ok(());
    }
    let alike = known.iter().map(|it| (strsim::jaro_winkler(it, key), it));
    let advice = match alike.max_by(|a, b| a.0.total_cmp(&b.0)) {
        Some((0.85.., nearest)) => format!("did you mean `{nearest}`?"),
        _ if at == "nvext" => "fields for sampling and lengths belong at the top level".into(),
        _ => format!("the known ones are {}", known.join(", ")),
    };
    Err(ApiError::field(at, format_args!("unknown field `{key}`; {advice}")))
}

/// Refuses all but objects: a list would be taken for the fields in order.
fn object<'a>(at: &str, value: &'a Value) -> Result<&'a Map<String, Value>, ApiError> {
    value.as_object().ok_or_else(|| ApiError::field(at, "expected an object"))
}

fn check_keys(at: &str, value: &Value, known: &[&str]) -> Result<(), ApiError> {
    let keys = object(at, value)?.keys();
    keys.into_iter().try_for_each(|key| check_key(at, key, known))
}

impl NvExt {
    /// Reads the envelope. Unknown keys are errors: a misspelt hint would be lost in silence.
    pub(crate) fn read(envelope: Option<Map<String, Value>>) -> Result<Self, ApiError> {
        let mut read = Self::default();
        for (key, value) in envelope.unwrap_or_default() {
            if dynamo::KEYS.contains(&key.as_str()) {
                read.others.extend((!value.is_null()).then_some((key, value)));
                continue;
            }
            check_key("nvext", &key, &KEYS)?;
            if value.is_null() {
                continue;
            }
            let at = format!("nvext.{key}");
            match key.as_str() {
                "agent_hints" => {
                    check_keys(&at, &value, &HINT_KEYS)?;
                    let id: Option<String> =
                        json::typed(&format!("{at}.prefix_id"), value["prefix_id"].clone())?;
                    read.session = id.as_deref().and_then(SessionId::new);
                    read.hints = json::typed(&at, value)?;
                }
                "cache_control" => {
                    object(&at, &value)?;
                    read.cache_control = Some(json::typed(&at, value)?);
                }
                "cache_salt" => read.cache_salt = Some(json::typed(&at, value)?),
                "session_final" => read.session_final = Some(json::typed(&at, value)?),
                "tool_latency_ms" => read.tool_latency_ms = Some(json::typed(&at, value)?),
                "max_age_ms" => read.max_age_ms = Some(json::typed(&at, value)?),
                "target" => {
                    let node: String = json::typed(&at, value)?;
                    read.target = Some(NodeId::parse(&node).ok_or_else(|| {
                        ApiError::field(
                            &at,
                            "a node id must be 64 hexadecimal digits (see `dynamo-node status --json`)",
                        )
                    })?);
                }
                "router" => {
                    check_keys(&at, &value, &["class", "ttft_target", "itl_target", "hints"])?;
                    let Targets { class, ttft_target, itl_target, hints } =
                        json::typed(&at, value)?;
                    read.custom = hints.map(|hints| Value::Object(hints).to_string());
                    let bytes = read.custom.as_ref().map_or(0, String::len);
                    crate::limits::at_most("nvext.router.hints", "bytes", bytes, CUSTOM_MAX)?;
                    (read.class, read.needs.ttft_ms, read.needs.itl_ms) =
                        (class, ttft_target, itl_target);
                }
                "routing_constraints" => {
                    check_keys(&at, &value, &["required_taints", "preferred_taints"])?;
                    let labels: Labels = json::typed(&at, value)?;
                    read.needs.require = labels.required_taints.unwrap_or_default();
                    read.needs.prefer = labels.preferred_taints.unwrap_or_default();
                }
                "retention" => {
                    value.as_array().into_iter().flatten().enumerate().try_for_each(
                        |(i, range)| check_keys(&format!("{at}[{i}]"), range, &RETENTION_KEYS),
                    )?;
                    read.retention = json::typed(&at, value)?;
                    if read.retention.len() > RETENTION_MAX {
                        return Err(ApiError::field(
                            &at,
                            format_args!("at most {RETENTION_MAX} ranges are allowed"),
                        ));
                    }
                }
                _ => {
                    let mut names: Vec<String> = json::typed(&at, value)?;
                    let lacking =
                        names.extract_if(.., |it| dynamo::LACKING_FIELDS.contains(&it.as_str()));
                    read.others.extend(lacking.map(|name| (format!("{key}.{name}"), true.into())));
                    read.extra = Extra::read(&at, &names)?;
                }
            }
            read.needs.check().map_err(|why| ApiError::field(&at, why))?;
        }
        Ok(read)
    }

    /// What it asks of the cluster.
    pub(crate) fn want(&self, stream: bool) -> Want {
        let (Extra { timing, route, .. }, target) = (self.extra, self.target);
        Want {
            stream,
            timing,
            route,
            target,
            worker: self.worker,
            usual_class: self.usual_class.clone(),
            class: self.class.clone(),
            needs: self.needs.clone(),
            ..Want::default()
        }
    }
}

impl Extra {
    fn read(at: &str, names: &[String]) -> Result<Self, ApiError> {
        let mut extra = Self::default();
        for name in names {
            check_key(at, name, &EXTRA_KEYS)?;
            match name.as_str() {
                "worker_id" => extra.worker_id = true,
                "stop_reason" => extra.stop_reason = true,
                "timing" => extra.timing = true,
                "route" => extra.route = true,
                "hints" => extra.hints = true,
                "prompt_token_ids" => extra.prompt_token_ids = true,
                "completion_token_ids" => extra.completion_token_ids = true,
                // Both, in one word.
                _ => (extra.prompt_token_ids, extra.completion_token_ids) = (true, true),
            }
        }
        Ok(extra)
    }
}

/// Everything an answer's `nvext` may tell.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Told {
    pub(crate) queue: Span,
    /// `None` when no token came.
    pub(crate) ttft: Option<Span>,
    pub(crate) total: Span,
    pub(crate) entry_node: String,
    pub(crate) serving_node: String,
    pub(crate) outcome: String,
    pub(crate) sources: PromptSources,
    pub(crate) prompt_tokens: Vec<u32>,
    pub(crate) completion_tokens: Vec<u32>,
    pub(crate) hints: Vec<Outcome>,
    /// Each time that the answer went on in another attempt.
    pub(crate) resumed: Vec<Value>,
    /// The stop string that ended it.
    pub(crate) stop_reason: Option<String>,
}

fn cached_tokens(PromptSources { gpu, dram, nvme, peer, .. }: PromptSources) -> Value {
    json!({ "gpu": gpu, "dram": dram, "nvme": nvme, "peer": peer })
}

impl Told {
    /// The answer goes on in another attempt after so many tokens.
    pub(crate) fn resumed(&mut self, resumed: &Resumed, tokens: u32) {
        let Resumed { cause, started, outcome, .. } = resumed;
        let from = std::mem::replace(&mut self.serving_node, started.serving_node.to_string());
        self.outcome.clone_from(outcome);
        self.resumed.push(json!({
            "after_tokens": tokens,
            "cause": cause.name(),
            "from_node": from,
            "to_node": self.serving_node,
            "cached_tokens": cached_tokens(started.prompt),
            "computed_tokens": started.prompt.computed,
        }));
    }

    /// The answer's `nvext`, with what was asked for and hints that were not followed; `None` when
    /// there is nothing to tell.
    pub(crate) fn envelope(&self, extra: Extra) -> Option<Value> {
        let mut map = Map::new();
        if extra.timing {
            let timing = json!({
                "queue_ms": self.queue.as_ms(),
                "ttft_ms": self.ttft.map(Span::as_ms),
                "total_ms": self.total.as_ms(),
                // Dynamo's names.
                "prefill_wait_time_ms": self.queue.as_ms(),
                "prefill_time_ms": self.ttft.map(|it| (it.as_ms() - self.queue.as_ms()).max(0.0)),
                "total_time_ms": self.total.as_ms(),
                "kv_hit_rate": f64::from(self.sources.cached()) / f64::from(self.sources.total().max(1)),
            });
            map.insert("timing".into(), timing);
        }
        if extra.worker_id {
            let id = NodeId::parse(&self.serving_node).map(|node| node.number());
            map.insert(
                "worker_id".into(),
                json!({ "prefill_worker_id": id, "decode_worker_id": id }),
            );
        }
        if extra.stop_reason {
            map.insert("stop_reason".into(), self.stop_reason.clone().into());
        }
        if extra.route {
            let mut route = json!({
                "entry_node": self.entry_node,
                "serving_node": self.serving_node,
                "cached_tokens": cached_tokens(self.sources),
                "computed_tokens": self.sources.computed,
                "outcome": self.outcome,
            });
            if let (Some(route), false) = (route.as_object_mut(), self.resumed.is_empty()) {
                route.insert("resumed".into(), self.resumed.clone().into());
            }
            map.insert("route".into(), route);
        }
        let told = |hint: &&Outcome| extra.hints || hint.is_news();
        let hints: Vec<Value> = self.hints.iter().filter(told).map(Outcome::to_json).collect();
        if extra.hints || !hints.is_empty() {
            map.insert("hints".into(), hints.into());
        }
        if extra.prompt_token_ids {
            map.insert("prompt_token_ids".into(), json!(self.prompt_tokens));
        }
        if extra.completion_token_ids {
            map.insert("completion_token_ids".into(), json!(self.completion_tokens));
        }
        (!map.is_empty()).then_some(Value::Object(map))
    }
}

#[cfg(test)]
mod tests;
