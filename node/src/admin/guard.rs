//! What all admin routes share: who may call them, how a body is read, and the form of errors.

use crate::clock::Clock;
use crate::config::LiveConfig;
use crate::events::{Event, Events};
use crate::http::access::is_local_program;
use axum::Json;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use common::files;
use protocol::access::{Role, key_digest, key_id};
use serde_json::json;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// A change is answered when it is in the audit log, or after this time.
const AUDIT_WITHIN: Duration = Duration::from_secs(1);

pub(crate) struct Guard {
    /// The hash of the admin key. Hashes compare in constant time.
    pub(crate) key: blake3::Hash,
    pub(crate) keys: Arc<frontend::Keys>,
    pub(crate) events: Events,
    pub(crate) audit: Arc<audit::Audit>,
}

/// A request that cannot be carried out.
pub(crate) struct Problem(pub(crate) StatusCode, pub(crate) String);

pub(crate) type Answer<T> = Result<Json<T>, Problem>;

impl From<String> for Problem {
    fn from(why: String) -> Self {
        Self(StatusCode::BAD_REQUEST, why)
    }
}

impl From<&str> for Problem {
    fn from(why: &str) -> Self {
        why.to_owned().into()
    }
}

impl From<tables::Refusal> for Problem {
    fn from(refusal: tables::Refusal) -> Self {
        Self(StatusCode::CONFLICT, refusal.to_string())
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        problem(self.0, self.1)
    }
}

/// Reads a body as a file is read, within the API's limit.
pub(crate) async fn read_body(
    State(config): State<LiveConfig>,
    request: Request,
    next: Next,
) -> Response {
    // Release 7366b15 took 2 MiB here, whatever the setting.
    let mib = config.load().http.max_body_mib.max(2);
    let (head, body) = request.into_parts();
    let Ok(bytes) = axum::body::to_bytes(body, (mib as usize) << 20).await else {
        let why = format!("the request body is over the limit of {mib} MiB (http.max_body_mib)");
        return problem(StatusCode::PAYLOAD_TOO_LARGE, why);
    };
    match files::to_utf8(bytes.into()) {
        Ok(bytes) => as_json(next.run(Request::from_parts(head, bytes.into())).await).await,
        Err(error) => problem(StatusCode::BAD_REQUEST, format!("cannot read the body: {error}")),
    }
}

/// The framework refuses a wrong body or query in plain text; all other errors here are JSON.
async fn as_json(response: Response) -> Response {
    let (status, kind) = (response.status(), response.headers().get("content-type"));
    if !status.is_client_error() || kind.is_none_or(|kind| kind == "application/json") {
        return response;
    }
    let text = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap_or_default();
    problem(status, String::from_utf8_lossy(&text))
}

/// Lets loopback callers pass, and those with the admin key or a key of the right role.
pub(crate) async fn guard(
    State(guard): State<Arc<Guard>>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    request: Request,
    next: Next,
) -> Response {
    let key = request
        .headers()
        .get("authorization")
        .and_then(|value| value.to_str().ok())
        .and_then(|value| value.split_once(' '))
        .and_then(|(scheme, key)| {
            scheme.eq_ignore_ascii_case("bearer").then(|| files::unquote(key))
        })
        .filter(|key| !key.is_empty());
    let local = is_local_program(&peer, request.headers());
    let of_cluster = key.filter(|key| match guard.keys.role(key, Clock::unix()) {
        Some(Role::Metrics) => request.uri().path() == "/metrics",
        role => role == Some(Role::Admin),
    });
    if local
        || of_cluster.is_some()
        || key.is_some_and(|key| blake3::hash(key.as_bytes()) == guard.key)
    {
        let key = of_cluster.map(|key| key_id(&key_digest(key)));
        let (method, path) = (request.method().clone(), request.uri().path().to_owned());
        let response = next.run(request).await;
        if method != Method::GET && !path.ends_with("explain") {
            let (method, status) = (method.to_string(), response.status().as_u16());
            guard.events.publish(Event::Admin { method, path, from: peer.ip(), key, status });
            let _ = tokio::time::timeout(AUDIT_WITHIN, guard.audit.flush()).await;
        }
        return response;
    }
    problem(
        StatusCode::FORBIDDEN,
        "this endpoint needs a direct loopback connection (no proxy) or the node's admin key \
         (Authorization: Bearer …; the key is in DATA_DIR/admin-key), or a key of `dynamo-node keys add --role admin` (or `metrics`, for /metrics)",
    )
}

fn problem(status: StatusCode, message: impl std::fmt::Display) -> Response {
    (status, Json(json!({ "error": { "message": message.to_string() } }))).into_response()
}
