//! `route explain`: where a chat or messages body would go, and why. Nothing is served.

use crate::admin::guard::Answer;
use crate::clock::Clock;
use crate::requests::attempt::Local;
use crate::requests::view::View;
use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use protocol::id::TenantId;
use serde::Serialize;
use serde_json::Value;
use std::sync::Arc;

#[derive(Serialize)]
pub(crate) struct Explained {
    #[serde(flatten)]
    explanation: router::Explanation,
    text: String,
}

/// It prices for the tenant of the header `x-api-key`, because each tenant has its own cache.
pub(crate) async fn serve(
    State(view): State<Arc<View>>,
    headers: HeaderMap,
    Json(body): Json<Value>,
) -> Answer<Explained> {
    let volatile_lines = view.requests.config.load().http.volatile_lines.clone();
    let tenant = match headers.get("x-api-key").and_then(|key| key.to_str().ok()) {
        Some(key) => {
            view.requests.tenants.keys.tenant(key, Clock::unix()).map_err(str::to_owned)?
        }
        None => TenantId::local(),
    };
    let (prompt, want) = frontend::prompt_of(view.clone(), body, volatile_lines, tenant).await?;
    let route = view.requests.route(&prompt, want).await.map_err(|why| why.to_string())?;
    let Local { context, clock, .. } = &*view.requests.local;
    let mut avoid: Vec<_> = context.loads.nodes().keys().copied().collect();
    avoid.retain(|node| route.only.is_some_and(|only| only != *node));
    let explanation = context.price(&prompt, &route, &avoid, clock.now()).explain(0, route.chosen);
    Ok(Json(Explained { text: explanation.to_string(), explanation }))
}
