//! The request that a node suggests when it is ready.

use crate::config::HttpConfig;
use serde_json::json;
use std::net::SocketAddr;

/// A shell command that asks `model` at the listener bound to `address`.
pub(super) fn curl(http: &HttpConfig, mut address: SocketAddr, model: &str) -> String {
    address.set_ip(common::address::connectable(address.ip()));
    let messages = [json!({"role": "user", "content": "Why is the sky blue?"})];
    let body = json!({"model": model, "messages": messages, "max_tokens": 48, "temperature": 0});
    let body = body.to_string().replace('\'', r"'\''");
    let key = if http.has_keys() { " -H \"authorization: Bearer $API_KEY\"" } else { "" };
    let url = http.url(address);
    format!("curl '{url}/v1/chat/completions'{key} -H 'content-type: application/json' -d '{body}'")
}
