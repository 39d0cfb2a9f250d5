//! The request that a node suggests when it is ready.

use crate::config::HttpConfig;
use serde_json::json;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

/// A shell command that asks `model` at the listener bound to `address`.
pub(super) fn curl(http: &HttpConfig, mut address: SocketAddr, model: &str) -> String {
    match &mut address {
        SocketAddr::V4(v4) if v4.ip().is_unspecified() => v4.set_ip(Ipv4Addr::LOCALHOST),
        SocketAddr::V6(v6) if v6.ip().is_unspecified() => v6.set_ip(Ipv6Addr::LOCALHOST),
        _ => {}
    }
    let messages = [json!({"role": "user", "content": "Why is the sky blue?"})];
    let body = json!({"model": model, "messages": messages, "max_tokens": 48, "temperature": 0});
    let body = body.to_string().replace('\'', r"'\''");
    let key = if http.keys.is_some() { " -H \"authorization: Bearer $API_KEY\"" } else { "" };
    let url = http.url(address);
    format!("curl '{url}/v1/chat/completions'{key} -H 'content-type: application/json' -d '{body}'")
}
