//! Several answers to one request (`n`). Each is a request of its own to the cluster, and their responses
//! are joined here.

use super::json_response;
use crate::error::{ApiError, Kind};
use crate::sse::event;
use axum::body::{Body, Bytes};
use axum::response::Response;
use futures::StreamExt;
use serde_json::Value;
use std::convert::Infallible;

/// Adds the generated tokens of one answer to the usage of all; the prompt counts once.
fn add_usage(all: &mut Value, one: &Value) {
    if all.is_null() {
        return all.clone_from(one);
    }
    let count = |path| one.pointer(path).and_then(Value::as_u64).unwrap_or(0);
    let (output, reasoning) = ("/completion_tokens", "/completion_tokens_details/reasoning_tokens");
    for (path, more) in [(output, output), ("/total_tokens", output), (reasoning, reasoning)] {
        if let Some(sum) = all.pointer_mut(path) {
            *sum = (sum.as_u64().unwrap_or(0) + count(more)).into();
        }
    }
}

pub(super) async fn merge(responses: Vec<Response>, stream: bool) -> Result<Response, ApiError> {
    let (heads, bodies): (Vec<_>, Vec<_>) = responses.into_iter().map(Response::into_parts).unzip();
    let failed = || ApiError::new(Kind::Failed, "joining the answers failed unexpectedly");
    if stream {
        return Ok(Response::from_parts(
            heads.into_iter().next().ok_or_else(failed)?,
            streams(bodies),
        ));
    }
    let (mut all, mut choices, mut usage) = (Value::Null, Vec::new(), Value::Null);
    for (index, body) in bodies.into_iter().enumerate() {
        let bytes = axum::body::to_bytes(body, usize::MAX).await.map_err(|_| failed())?;
        all = serde_json::from_slice(&bytes).map_err(|_| failed())?;
        all["choices"][0]["index"] = index.into();
        choices.push(all["choices"][0].take());
        add_usage(&mut usage, &all["usage"]);
    }
    (all["choices"], all["usage"]) = (choices.into(), usage);
    Ok(json_response(&all))
}

/// The chunks of all as they come, then one with the usage if they have that, and one end.
fn streams(bodies: Vec<Body>) -> Body {
    let numbered = |(index, body): (usize, Body)| {
        body.into_data_stream().map(move |it| Some((index, it.ok()?)))
    };
    let events = futures::stream::select_all(bodies.into_iter().enumerate().map(numbered));
    let mut last = Value::Null;
    let write = move |events: Option<(usize, Bytes)>| {
        let mut out = String::new();
        let Some((index, bytes)) = events else {
            if !last.is_null() {
                event(None, &last, &mut out);
            }
            return out + "data: [DONE]\n\n";
        };
        let chunks =
            bytes.split(|byte| *byte == b'\n').filter_map(|line| line.strip_prefix(b"data: "));
        for mut chunk in chunks.filter_map(|data| serde_json::from_slice::<Value>(data).ok()) {
            if chunk["usage"].is_object() {
                add_usage(&mut last["usage"], &chunk["usage"]);
                chunk["usage"] = last["usage"].take();
                last = chunk;
                continue;
            }
            if let Some(place) = chunk.pointer_mut("/choices/0/index") {
                *place = index.into();
            }
            event(None, &chunk, &mut out);
        }
        out
    };
    let texts = events.chain(futures::stream::iter([None])).map(write);
    Body::from_stream(
        texts.filter(|text| std::future::ready(!text.is_empty())).map(Ok::<_, Infallible>),
    )
}
