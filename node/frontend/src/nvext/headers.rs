//! Hints that come as headers, other than the session. Dynamo's take precedence over the body.

use super::outcome::{Outcome, Verdict};
use crate::ask::Ask;
use axum::http::HeaderMap;
use protocol::time::Span;

/// Longest timeout that is believed, in seconds.
const TIMEOUT_MAX: f64 = 7.0 * 86_400.0;

const NAMES: [&str; 16] = [
    "x-dynamo-request-priority",
    "x-dynamo-request-strict-priority",
    "x-dynamo-worker-instance-id",
    "x-dynamo-meta-policy-class",
    "x-dynamo-prefill-instance-id",
    "x-dynamo-dp-rank",
    "x-dynamo-prefill-dp-rank",
    "x-tenant-id",
    "x-claude-code-request-class",
    "x-claude-code-context-compacted",
    "x-claude-code-prev-tool-durations",
    "x-stainless-timeout",
    "x-stainless-read-timeout",
    "x-request-timeout",
    "request-timeout",
    "x-envoy-expected-rq-timeout-ms",
];

/// Those that a request has.
pub(crate) struct Headers(Vec<(&'static str, String)>);

impl Headers {
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        let text = |name| {
            Some((name, String::from_utf8_lossy(headers.get(name)?.as_bytes()).trim().into()))
        };
        Self(NAMES.into_iter().filter_map(text).collect())
    }

    pub(crate) fn apply(self, ask: &mut Ask) {
        for (name, value) in self.0 {
            let verdict = apply(ask, name, value)
                .map_or_else(|why| Verdict::Rejected(why.into()), |()| Verdict::Accepted);
            ask.ignored.push(Outcome::new(name, verdict));
        }
    }
}

fn number<T: std::str::FromStr>(text: &str) -> Result<T, &'static str> {
    text.parse().map_err(|_| "it is not a number within the range of this hint")
}

fn apply(ask: &mut Ask, name: &str, value: String) -> Result<(), &'static str> {
    let nvext = &mut ask.nvext;
    match name {
        "x-dynamo-request-priority" => nvext.hints.priority = Some(number(&value)?),
        "x-dynamo-request-strict-priority" => nvext.hints.strict_priority = Some(number(&value)?),
        "x-dynamo-worker-instance-id" => nvext.worker = Some(number(&value)?),
        "x-dynamo-meta-policy-class" | "x-claude-code-request-class" => {
            nvext.usual_class.get_or_insert(value);
        }
        // It only narrows the cache of the key's tenant, and keeps a salt of the body apart.
        "x-tenant-id" => {
            let both = |salt| serde_json::json!([value, salt]).to_string();
            nvext.cache_salt = Some(nvext.cache_salt.take().map_or(value.clone(), both));
        }
        "x-claude-code-context-compacted" => nvext.is_compacted = !matches!(&*value, "0" | "false"),
        // As `Bash=742;Read=9`. The last tools are the best guess of the next.
        "x-claude-code-prev-tool-durations" => {
            let times =
                value.split(';').filter_map(|tool| tool.rsplit_once('=')?.1.trim().parse().ok());
            let longest: u64 = times.max().ok_or("expected TOOL=MILLISECONDS, separated by `;`")?;
            nvext.hints.iat.get_or_insert(longest as f64);
        }
        // The Python SDKs write this where the caller has set none.
        _ if name.contains("timeout") && matches!(&*value, "NOT_GIVEN" | "None") => {}
        _ if name.contains("timeout") => {
            let seconds = number::<f64>(&value)? / if name.ends_with("-ms") { 1e3 } else { 1.0 };
            if !(seconds > 0.0 && seconds <= TIMEOUT_MAX) {
                return Err("a timeout must be above 0 and at most a week");
            }
            // The SDKs' timeouts end with the first bytes of a stream.
            let patience = &mut nvext.patience;
            let limit = if ask.stream { &mut patience.first_token } else { &mut patience.answer };
            *limit = limit.iter().copied().chain([Span::from_ms(seconds * 1e3)]).min();
        }
        _ => return Err("it has no effect here"),
    }
    Ok(())
}
