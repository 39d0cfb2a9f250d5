//! Answers for unknown paths and methods. The usual cause is a wrong base URL.

use super::{App, dialect_of, finish, json_response, routes};
use crate::error::{ApiError, Dialect, Kind};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::Response;
use protocol::id::RequestId;
use serde_json::json;
use std::sync::Arc;

const BASE_URLS: &str = "The base URL is this node's address plus /v1 for OpenAI clients, and the \
                         address alone for Anthropic clients";

/// The first segments of routes that other servers have, and what those are for.
const NOT_SERVED: [(&[&str], &str); 8] = [
    (
        &["admin", "console"],
        "that here. The console is at /console, and /admin/v1/openapi.json lists the admin routes; with --admin both are on that listener",
    ),
    (
        &["embedding", "reranking", "score", "classify", "pooling"],
        "this route; for embeddings and reranking use /v1/embeddings and /v1/rerank",
    ),
    (&["api"], "Ollama's API; set the client to an OpenAI-compatible provider"),
    (&["infill", "fim"], "fill-in-the-middle; send the model's own markers to /v1/completions"),
    (
        &["completion", "generate", "props", "slots"],
        "the native API of llama.cpp or SGLang; use /v1/completions",
    ),
    (
        &["audio", "images", "videos", "realtime", "moderations"],
        "audio, images, video or moderation",
    ),
    (
        &["files", "uploads", "batches", "vector_stores", "fine_tuning"],
        "files, batches or training",
    ),
    (&["assistants", "threads", "conversations"], "stored conversations; use previous_response_id"),
];

/// What a path is for, if it is known not to be served.
fn not_served(path: &str) -> Option<&'static str> {
    let mut segments = path.split('/').filter(|it| !["", "v1", "v2"].contains(it));
    let first = segments.next()?;
    NOT_SERVED.iter().find(|(names, _)| names.contains(&first)).map(|(_, what)| *what)
}

/// Refuses a request that reaches no handler, in the dialect of its caller. `kind` is the error's type.
pub fn refusal(
    id: RequestId,
    request: &Request,
    status: StatusCode,
    kind: &str,
    message: &str,
) -> Response {
    let mut response = json_response(&match dialect_of(request.uri().path(), request.headers()) {
        Dialect::Anthropic => {
            json!({"type": "error", "error": {"type": kind, "message": message}, "request_id": id.to_string()})
        }
        Dialect::OpenAi => {
            json!({"error": {"message": message, "type": kind, "param": null, "code": null}})
        }
    });
    *response.status_mut() = status;
    finish(&id, response)
}

pub(super) async fn path(State(app): State<Arc<App>>, uri: Uri, headers: HeaderMap) -> Response {
    let path = uri.path();
    let meant = meant(path);
    let advice = match &meant {
        Some(meant) => format!("did you mean {meant}?"),
        None => "/openapi.json lists the endpoints.".to_owned(),
    };
    let message = match not_served(path).filter(|_| meant.is_none()) {
        Some(what) => format!("there is no endpoint at {path}: this server does not serve {what}"),
        None => format!("there is no endpoint at {path}; {advice} {BASE_URLS}"),
    };
    let (id, dialect) = (app.request(), dialect_of(meant.as_deref().unwrap_or(path), &headers));
    finish(&id, ApiError::new(Kind::NoPath, message).response(dialect, &id.to_string()))
}

pub(super) async fn method(
    app: State<Arc<App>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    // `/v1/responses/responses` fits the route of a stored response.
    if meant(uri.path()).is_some_and(|meant| meant != uri.path()) {
        return path(app, uri, headers).await;
    }
    let error = match headers
        .get("upgrade")
        .is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"websocket"))
    {
        true => ApiError::new(
            Kind::NoUpgrade,
            "WebSockets are not served; use POST with `stream: true`",
        ),
        false => {
            ApiError::new(Kind::NoMethod, format!("{method} is not allowed at {}", uri.path()))
        }
    };
    let id = app.request();
    finish(&id, error.response(dialect_of(uri.path(), &headers), &id.to_string()))
}

/// The endpoint that `path` ends with, ignoring `/v1`, case and extra slashes.
fn meant(path: &str) -> Option<String> {
    /// Segments at the end of the path that are compared.
    const TAIL: usize = 6;
    let given: Vec<&str> = path.split('/').filter(|segment| !segment.is_empty()).collect();
    let mut routes: Vec<&str> = routes().into_iter().map(|(route, _)| route).collect();
    routes.sort_by_key(|route| (route.contains('{'), std::cmp::Reverse(route.len())));
    let tails = || (given.len().saturating_sub(TAIL)..given.len()).map(|at| &given[at..]);
    routes.into_iter().find_map(|route| tails().find_map(|tail| filled(route, tail)))
}

/// `route` with its parameter filled in, if `given` are its segments after `/v1`.
fn filled(route: &str, given: &[&str]) -> Option<String> {
    let (mut path, mut given) = (route.to_owned(), given.iter().copied());
    for segment in route.trim_start_matches("/v1").split('/').skip(1) {
        let next = given.next()?;
        if segment.starts_with("{*") {
            let rest: Vec<&str> = [next].into_iter().chain(&mut given).collect();
            path = route.replace(segment, &rest.join("/"));
        } else if segment.starts_with('{') {
            path = route.replace(segment, next);
        } else if !segment.eq_ignore_ascii_case(next) {
            return None;
        }
    }
    given.next().is_none().then_some(path)
}
