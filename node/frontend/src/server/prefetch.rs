//! `/v1/kv/prefetch`: a client says which blocks it will need, and when.

use super::kept::{Id, named};
use super::speech::Endpoint;
use super::tokens::told;
use super::{App, Resolved};
use crate::error::{ApiError, Dialect, Kind};
use crate::json;
use crate::keys::Caller;
use crate::prompt::{self, client::Client};
use crate::responses::record::Recalled;
use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use protocol::hash::PrefixHash;
use protocol::id::{NodeId, SessionId};
use protocol::kv::{Blocks, Order};
use protocol::time::Span;
use serde::Deserialize;
use serde_json::{Value, json};
use std::sync::Arc;

/// How long after `after_ms` the blocks are of use, unless the client says.
const DEADLINE_MS: u64 = 30_000;
const DEADLINE_MAX_MS: u64 = 3_600_000;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Wish {
    session: Option<String>,
    /// The body of a request.
    prompt: Option<serde_json::Map<String, Value>>,
    blocks: Option<Vec<String>>,
    after_ms: Option<u64>,
    deadline_ms: Option<u64>,
}

impl App {
    /// The blocks that are meant, and the node to tell if only one has them.
    async fn meant(
        self: &Arc<Self>,
        wish: Wish,
        caller: Caller,
    ) -> Result<Vec<(Option<NodeId>, Blocks)>, ApiError> {
        let tenant = caller.id.clone();
        match (wish.session, wish.prompt, wish.blocks) {
            (Some(session), None, None) => {
                let wrong = || ApiError::field("session", "must be 1 to 256 bytes long");
                Ok(vec![(
                    None,
                    Blocks::Session(tenant, SessionId::new(&session).ok_or_else(wrong)?),
                )])
            }
            (None, None, Some(blocks)) => {
                let wrong = || {
                    ApiError::field(
                        "blocks",
                        "must end with a prefix hash of 32 hexadecimal digits",
                    )
                };
                let last =
                    blocks.last().and_then(|last| PrefixHash::parse(last)).ok_or_else(wrong)?;
                Ok(vec![(None, Blocks::Prefix(tenant, last))])
            }
            (None, Some(body), None) => {
                let (app, body) = (self.clone(), Value::Object(body));
                let bytes = body.to_string().into_bytes();
                let (length, id) = (bytes.len(), tenant.clone());
                let read = move || {
                    let (seal, volatile) = (|| app.seal(&id), &app.limits.volatile_lines);
                    Endpoint::guess(&body).read(&bytes, seal, Recalled::default(), volatile)
                };
                let holders = move |app: &App,
                                    Resolved { ask, served, key, .. },
                                    client: &Client| {
                    let tokens = prompt::tokens(&ask, &served, &key, &app.cache, client)?;
                    let holders = app.cluster.holders(&key.chain(&[], &tokens)).into_iter();
                    Ok(holders
                        .map(|(node, prefix)| (Some(node), Blocks::Prefix(tenant.clone(), prefix)))
                        .collect())
                };
                self.resolved(length, &Arc::new(caller), read, holders).await
            }
            _ => Err(ApiError::field(
                "session",
                "give exactly one of `session`, `prompt` and `blocks`",
            )),
        }
    }
}

pub(super) async fn start(app: State<Arc<App>>, headers: HeaderMap, body: Body) -> Response {
    let answer = async {
        let caller = app.admit(&headers)?;
        let (body, _held) = app.counted(&headers, body).await?;
        let wish: Wish = app.prepared(body.len(), move |_| json::parse(&body)).await?;
        let after = wish.after_ms.unwrap_or(0);
        if after >= DEADLINE_MAX_MS {
            return Err(ApiError::field("after_ms", format!("must be below {DEADLINE_MAX_MS}")));
        }
        let deadline = wish.deadline_ms.unwrap_or((after + DEADLINE_MS).min(DEADLINE_MAX_MS));
        if deadline <= after || deadline > DEADLINE_MAX_MS {
            let why = format!("must be later than `after_ms` and at most {DEADLINE_MAX_MS}");
            return Err(ApiError::field("deadline_ms", why));
        }
        let (id, [after, deadline]) =
            (app.cluster.fresh_id() as u64, [after, deadline].map(Span::millis));
        let order =
            |(to, blocks)| app.cluster.order(to, Order::Prefetch { id, blocks, after, deadline });
        let all =
            futures::future::join_all(app.meant(wish, caller).await?.into_iter().map(order)).await;
        match all
            .iter()
            .fold((0, 0), |(blocks, refused), it| (blocks + it.blocks, refused + it.refused))
        {
            (0, _) => Err(ApiError::new(
                Kind::NotFound,
                "no node holds any of these blocks; the next request will compute them",
            )),
            (blocks, refused) if blocks == refused => {
                let why = "too many prefetches are waiting; cancel some, or retry later";
                Err(ApiError { retry_after: Some(1), ..ApiError::new(Kind::Busy, why) })
            }
            (blocks, refused) => {
                Ok(json!({ "id": format!("{id:016x}"), "blocks": blocks - refused }).to_string())
            }
        }
    };
    told(&app, Dialect::OpenAi, answer.await)
}

/// Whoever knows the id may cancel.
pub(super) async fn cancel(app: State<Arc<App>>, id: Id, headers: HeaderMap) -> Response {
    let answer = async {
        app.admit(&headers)?;
        let unknown = |_| ApiError::new(Kind::NotFound, "this is not the id of a prefetch");
        let id = u64::from_str_radix(&named(id), 16).map_err(unknown)?;
        let done = app.cluster.order(None, Order::Cancel(id)).await;
        Ok(json!({ "cancelled": done.blocks > 0 }).to_string())
    };
    told(&app, Dialect::OpenAi, answer.await)
}
