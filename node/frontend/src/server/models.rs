//! `/v1/models` in the shape of the dialect that asks.

use super::{App, dialect_of, finish, json_response};
use crate::cluster::{Cluster, ServedModel};
use crate::error::{ApiError, Dialect};
use crate::keys::Caller;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use model::Date;
use serde_json::{Value, json};
use std::sync::Arc;

/// A model by its name, or else by the alias that matches with the most characters of its own.
pub(super) fn find<'a>(models: &'a [ServedModel], name: &str) -> Option<&'a ServedModel> {
    let named = models.iter().find(|m| m.name == name);
    let aliases = models.iter().rev().flat_map(|m| m.aliases.iter().map(move |alias| (alias, m)));
    let matching = aliases.filter(|(alias, _)| crate::volatile::matches(alias, name));
    let own = |alias: &str| (alias == name, alias.len() - alias.matches('*').count());
    named.or_else(|| matching.max_by_key(|(alias, _)| own(alias)).map(|(_, model)| model))
}

/// The model that a request names, or else the only one of its sort. `pools` says that it is to embed or rerank.
pub(super) fn choose(
    cluster: &dyn Cluster,
    caller: &Caller,
    name: Option<&str>,
    pools: bool,
) -> Result<ServedModel, ApiError> {
    let models = caller.visible(cluster.models());
    let fitting = || models.iter().filter(|it| it.is_pooling() == pools);
    let names = || fitting().map(|it| it.name.clone()).collect::<Vec<_>>();
    let served = name.map_or_else(
        || {
            fitting()
                .next()
                .filter(|_| fitting().count() == 1)
                .or(models.first().filter(|_| fitting().count() == 0 && !cluster.awaits(None)))
        },
        |it| find(&models, it),
    );
    match served {
        Some(served) if served.is_pooling() == pools => Ok(served.clone()),
        Some(other) => {
            let what = match pools {
                true => "generates text; models that embed or rerank",
                false => "only embeds or reranks; models that generate text",
            };
            let names =
                Some(names().join(", ")).filter(|it| !it.is_empty()).unwrap_or("none".into());
            Err(ApiError::field("model", format!("`{}` {what}: {names}", other.name)))
        }
        None if cluster.awaits(name) => Err(ApiError::awaited(name.unwrap_or_default(), &names())),
        None => Err(ApiError::no_model(name.unwrap_or_default(), &names())),
    }
}

pub(super) async fn list(State(app): State<Arc<App>>, uri: Uri, headers: HeaderMap) -> Response {
    let dialect = dialect_of(uri.path(), &headers);
    let request = app.request();
    let models = match app.admit(&headers) {
        Ok(caller) => caller.visible(app.cluster.models()),
        Err(error) => return finish(&request, error.response(dialect, &request.to_string())),
    };
    let data: Vec<Value> = models.iter().map(|model| entry(model, dialect)).collect();
    let list = match dialect {
        Dialect::OpenAi => json!({ "object": "list", "data": data }),
        Dialect::Anthropic => json!({
            "data": data,
            "has_more": false,
            "first_id": models.first().map(|m| m.name.as_str()),
            "last_id": models.last().map(|m| m.name.as_str()),
        }),
    };
    finish(&request, json_response(&list))
}

pub(super) async fn one(
    State(app): State<Arc<App>>,
    id: Result<Path<String>, PathRejection>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let dialect = dialect_of(uri.path(), &headers);
    let request = app.request();
    let models = match app.admit(&headers) {
        Ok(caller) => caller.visible(app.cluster.models()),
        Err(error) => return finish(&request, error.response(dialect, &request.to_string())),
    };
    // What is not UTF-8 names no model.
    let id = id.map_or_else(|_| uri.path().to_owned(), |Path(id)| id);
    let response = match find(&models, &id) {
        Some(model) => json_response(&entry(model, dialect)),
        None => {
            let names: Vec<String> = models.iter().map(|m| m.name.clone()).collect();
            ApiError::no_model(&id, &names).response(dialect, &request.to_string())
        }
    };
    finish(&request, response)
}

fn entry(model: &ServedModel, dialect: Dialect) -> Value {
    match dialect {
        Dialect::OpenAi => json!({
            "id": model.name,
            "object": "model",
            "created": model.created,
            "owned_by": "dynamo-node",
            "max_model_len": model.listed_context(),
        }),
        Dialect::Anthropic => json!({
            "type": "model",
            "id": model.name,
            "display_name": model.name,
            "created_at": utc(model.created),
            "max_input_tokens": model.listed_context(),
        }),
    }
}

/// Seconds since the Unix epoch as `2026-11-29T12:00:00Z`.
pub(super) fn utc(seconds: u64) -> String {
    let Date { year, month, day } = Date::of_unix(seconds);
    let rest = seconds % 86_400;
    let (hour, minute, second) = (rest / 3600, rest / 60 % 60, rest % 60);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
}

#[cfg(test)]
mod tests;
