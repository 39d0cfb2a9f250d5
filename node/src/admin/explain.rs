//! `route explain`: where a chat or messages body would go, and why. Nothing is served.

use crate::admin::guard::Answer;
use crate::requests::attempt::Local;
use crate::requests::view::View;
use axum::Json;
use axum::extract::State;
use serde::Serialize;
use serde_json::Value;
use std::sync::Arc;

#[derive(Serialize)]
pub(crate) struct Explained {
    #[serde(flatten)]
    explanation: router::Explanation,
    text: String,
}

pub(crate) async fn serve(
    State(view): State<Arc<View>>,
    Json(body): Json<Value>,
) -> Answer<Explained> {
    let volatile_lines = view.requests.config.load().http.volatile_lines.clone();
    let (prompt, want) = frontend::prompt_of(view.clone(), body, volatile_lines).await?;
    let route = view.requests.route(&prompt, want).await.map_err(|why| why.to_string())?;
    let Local { context, clock, .. } = &*view.requests.local;
    let mut avoid: Vec<_> = context.loads.nodes().keys().copied().collect();
    avoid.retain(|node| route.only.is_some_and(|only| only != *node));
    let explanation = context.price(&prompt, &route, &avoid, clock.now()).explain(0, route.chosen);
    Ok(Json(Explained { text: explanation.to_string(), explanation }))
}
