//! `/v1/requests/{id}/why-miss`: why a prompt was not cached as far as one would expect, and where the time went.

use super::kept::{Id, named};
use super::{App, finish, json_response};
use crate::error::{ApiError, Dialect, Kind};
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use serde_json::Value;
use std::sync::Arc;

async fn explain(app: &App, id: String, headers: &HeaderMap) -> Result<Value, ApiError> {
    let is_admin = crate::keys::given(headers).any(|key| app.cluster.is_admin_key(key));
    let tenant = if is_admin { None } else { Some(app.admit(headers)?.id) };
    if let Some(here) = app.journal.explain(&id, tenant.as_ref(), true) {
        return Ok(here);
    }
    app.cluster.explain(id.clone(), tenant).await.map_err(|silent| {
        let advice = match silent.first() {
            Some(node) => format!("{} members did not answer, such as {}; try again when they do", silent.len(), node.short()),
            None => "use the id from the x-request-id header with a key of its tenant or an admin key, within an hour \
                     and 4,096 requests of the node that received it".into(),
        };
        ApiError { param: Some("id".into()), ..ApiError::new(Kind::NotFound, format!("request `{id}` was not found: {advice}")) }
    })
}

pub(super) async fn why(State(app): State<Arc<App>>, id: Id, headers: HeaderMap) -> Response {
    let request = app.request();
    let response = match explain(&app, named(id), &headers).await {
        Ok(value) => json_response(&value),
        Err(error) => error.response(Dialect::OpenAi, &request.to_string()),
    };
    finish(&request, response)
}
