//! `/admin/v1`: the verbs of operators, for loopback callers or with the admin key.

use crate::http::access::is_local_program;
use crate::node::Node;
use axum::extract::{ConnectInfo, DefaultBodyLimit, Query, Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use common::files;
use serde::Deserialize;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::Arc;

/// The admin verbs as an HTTP router.
pub(crate) fn router(node: Arc<Node>) -> Router {
    Router::new()
        .route("/admin/v1/status", get(status))
        .route("/admin/v1/ticket", get(ticket))
        .route("/admin/v1/token", post(token))
        .route("/admin/v1/route/explain", post(explain))
        .route("/admin/v1/drain", post(drain).delete(cancel_drain))
        .route("/admin/v1/leave", post(leave))
        .route("/admin/v1/audit", get(audit))
        .route("/admin/v1/usage", get(crate::admin::usage::serve))
        .merge(crate::admin::blocks::routes())
        .route_layer(DefaultBodyLimit::disable())
        .route_layer(axum::middleware::from_fn_with_state(node.clone(), read_body))
        .route_layer(axum::middleware::from_fn_with_state(node.clone(), guard))
        .with_state(node)
}

/// Reads a body as a file is read, within the API's limit.
async fn read_body(State(node): State<Arc<Node>>, request: Request, next: Next) -> Response {
    // Release 7366b15 took 2 MiB here, whatever the setting.
    let mib = node.config.http.max_body_mib.max(2);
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

/// Lets loopback callers pass, and those with the admin key.
pub(crate) async fn guard(
    State(node): State<Arc<Node>>,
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
    if local || key.is_some_and(|key| node.admin_key_is(key)) {
        let (method, path) = (request.method().clone(), request.uri().path().to_owned());
        let response = next.run(request).await;
        if method != axum::http::Method::GET && !path.ends_with("explain") {
            let (method, status) = (method.as_str(), response.status().as_u16());
            node.audit.note(
                "admin",
                json!({ "method": method, "path": path, "from": peer.ip(), "status": status }),
            );
        }
        return response;
    }
    problem(
        StatusCode::FORBIDDEN,
        "this endpoint needs a direct loopback connection (no proxy) or the node's admin key \
         (Authorization: Bearer …; the key is in DATA_DIR/admin-key)",
    )
}

pub(crate) fn problem(status: StatusCode, message: impl std::fmt::Display) -> Response {
    (status, Json(json!({ "error": { "message": message.to_string() } }))).into_response()
}

async fn status(State(node): State<Arc<Node>>) -> Json<Value> {
    Json(node.status().await)
}

#[derive(Deserialize)]
struct AuditFile {
    file: Option<u64>,
}

async fn audit(State(node): State<Arc<Node>>, Query(wanted): Query<AuditFile>) -> Response {
    node.audit_removals().await;
    match node.audit.page(wanted.file).await {
        Ok(page) => Json(page).into_response(),
        Err(why) => problem(StatusCode::INTERNAL_SERVER_ERROR, why),
    }
}

async fn ticket(State(node): State<Arc<Node>>) -> Json<Value> {
    Json(json!({ "ticket": node.ticket() }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenBody {
    hours: u64,
    uses: u32,
    issuer: bool,
}

async fn token(State(node): State<Arc<Node>>, Json(body): Json<TokenBody>) -> Response {
    match node.issue_token(body.hours, body.uses, body.issuer) {
        Ok(token) => Json(json!({ "token": token.as_str() })).into_response(),
        Err(fault) => problem(StatusCode::CONFLICT, fault),
    }
}

async fn explain(State(node): State<Arc<Node>>, Json(body): Json<Value>) -> Response {
    match node.explain(body).await {
        Ok(explanation) => Json(explanation).into_response(),
        Err(message) => problem(StatusCode::BAD_REQUEST, message),
    }
}

async fn drain(State(node): State<Arc<Node>>) -> Json<Value> {
    node.set_draining(true).await;
    Json(json!({ "draining": true }))
}

async fn cancel_drain(State(node): State<Arc<Node>>) -> Response {
    match node.set_draining(false).await {
        true => Json(json!({ "draining": false })).into_response(),
        false => problem(StatusCode::CONFLICT, "this node is stopping; start it again afterwards"),
    }
}

async fn leave(State(node): State<Arc<Node>>) -> Json<Value> {
    node.begin_leave(true);
    Json(json!({ "leaving": true }))
}
