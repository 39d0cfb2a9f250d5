//! Which hosts and origins are served, and CORS for the origins that are configured.
//!
//! Any web page can make a browser send requests to loopback. Such a request has the page's
//! `Origin` or, after DNS rebinding, its `Host`, so a loopback listener checks both.

use crate::config::{HttpConfig, OriginPattern, host_name};
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use common::address::Address;
use std::net::SocketAddr;
use std::sync::Arc;

/// A header's value; empty if it is not text.
fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

/// Whether `HOST[:PORT]` spells out loopback. Shorthands such as a bare port do not count here.
fn is_loopback(authority: &str) -> bool {
    Address::parse(authority).is_ok_and(|address| {
        let local =
            address.ip().map_or_else(|| host_name(&address) == "localhost", |ip| ip.is_loopback());
        local && authority.to_ascii_lowercase().starts_with(&address.host())
    })
}

fn is_local(peer: &SocketAddr, headers: &HeaderMap) -> bool {
    peer.ip().is_loopback() && text(headers, "host").is_none_or(is_loopback)
}

/// Whether the caller is a program on this machine, and neither a web page nor a proxy. Only these
/// may use the admin routes without the admin key; no setting widens that.
pub(crate) fn is_local_program(peer: &SocketAddr, headers: &HeaderMap) -> bool {
    const INDIRECT: [&str; 6] =
        ["origin", "forwarded", "via", "x-real-ip", "true-client-ip", "cf-connecting-ip"];
    let indirect = |name: &str| name.starts_with("x-forwarded-") || INDIRECT.contains(&name);
    is_local(peer, headers) && !headers.keys().any(|name| indirect(name.as_str()))
}

/// Why a request's `Host` is refused, if it is.
fn host_refusal(config: &HttpConfig, peer: &SocketAddr, headers: &HeaderMap) -> Option<String> {
    // With API keys the key decides. A listener beyond loopback has keys or is `insecure`.
    if config.has_keys() || config.insecure || is_local(peer, headers) {
        return None;
    }
    let host = Address::parse(text(headers, "host").unwrap_or("localhost"));
    let Ok(host) = host else { return Some("the Host header is not a host name".into()) };
    (!config.allowed_hosts.iter().any(|allowed| allowed.matches(&host))).then(|| {
        format!(
            "the Host {0} is not allowed; start the node with --allow-host {0} \
             (http.allowed_hosts), with API keys (http.keys) or with --insecure-http",
            host_name(&host)
        )
    })
}

/// Why an origin that is not configured is refused, if it is. Requests that need no CORS are
/// served from local pages, and from all pages on a listener beyond loopback.
fn origin_refusal(config: &HttpConfig, origin: &str, preflight: bool) -> Option<String> {
    let local = origin.split_once("://").is_some_and(|(_, host)| is_loopback(host));
    (preflight || (config.listen.ip().is_loopback() && !local)).then(|| {
        let entry = if OriginPattern::try_from(origin.to_owned()).is_ok() { origin } else { "'*'" };
        format!(
            "the Origin {origin} is not allowed; start the node with --allow-origin {entry} \
             (http.allowed_origins)"
        )
    })
}

/// Guards the API routes, answers preflights and adds the CORS headers.
pub(super) async fn guard(
    State(config): State<Arc<HttpConfig>>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    request: Request,
    next: Next,
) -> Response {
    let headers = request.headers();
    let origin = text(headers, "origin");
    let preflight = request.method() == Method::OPTIONS && origin.is_some();
    let listed =
        origin.is_some_and(|origin| config.allowed_origins.iter().any(|o| o.matches(origin)));
    let cors = headers.get(header::ORIGIN).filter(|_| listed).cloned();
    let refusal = host_refusal(&config, &peer, headers)
        .or_else(|| origin_refusal(&config, origin.filter(|_| !listed)?, preflight));
    let mut response = match refusal {
        // Also under a refused host, so that the page can read why its request fails.
        _ if preflight && listed => answer_preflight(headers),
        Some(why) => super::error(&request, StatusCode::FORBIDDEN, "permission_error", &why),
        None => next.run(request).await,
    };
    let headers = response.headers_mut();
    if !config.allowed_origins.is_empty() {
        headers.append(header::VARY, HeaderValue::from_static("origin"));
    }
    if let Some(origin) = cors {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
    }
    response
}

fn answer_preflight(request: &HeaderMap) -> Response {
    // Every SDK adds headers of its own, so all that are asked for are allowed.
    let asked = text(request, "access-control-request-headers");
    let headers = [
        ("access-control-allow-methods", "GET, POST, DELETE"),
        ("access-control-allow-headers", asked.unwrap_or("authorization, content-type, *")),
        ("access-control-allow-private-network", "true"),
        ("access-control-max-age", "600"),
    ];
    (StatusCode::NO_CONTENT, headers).into_response()
}

#[cfg(test)]
mod tests;
