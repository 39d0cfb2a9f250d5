//! `/v1/embeddings` and `/v1/rerank`. The model's server does the work, and its numbers pass unchanged.

use super::{App, Limits, body, finish, json_text, models, quota};
use crate::cluster::{Counted, Want};
use crate::error::{ApiError, Dialect, Kind};
use crate::journal::Recording;
use crate::json;
use crate::limits::{INPUTS_BYTES_MAX, INPUTS_MAX, at_most};
use crate::nvext::outcome::Outcome;
use axum::body::Body;
use axum::extract::{Extension, State};
use axum::http::HeaderMap;
use axum::response::Response;
use model::Conversation;
use protocol::controls::{Options, Task};
use protocol::hash::Token;
use protocol::id::RequestId;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The settings that go to the server. Other fields could make it fetch a URL.
const SETTINGS: [&str; 11] = [
    "add_special_tokens",
    "dimensions",
    "encoding_format",
    "instruct",
    "instruction",
    "normalize",
    "return_documents",
    "top_n",
    "truncate_prompt_tokens",
    "truncation_side",
    "use_activation",
];
/// Most fields without effect that are listed.
const UNUSED_MAX: usize = 64;

type Fields = Map<String, Value>;
/// Checks the inputs of a request, and moves them to the server's body.
type Inputs = fn(&mut Fields, Fields) -> Result<Task, ApiError>;

pub(super) async fn embed(
    app: State<Arc<App>>,
    Extension(recording): Extension<Recording>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    serve(&app, &recording, &headers, body, to_embed).await
}

pub(super) async fn rerank(
    app: State<Arc<App>>,
    Extension(recording): Extension<Recording>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    serve(&app, &recording, &headers, body, to_rerank).await
}

/// Checks a list of inputs.
fn each(
    field: &str,
    list: &[Value],
    is_good: impl Fn(&Value) -> bool,
    form: &str,
) -> Result<(), ApiError> {
    at_most(field, "inputs", list.len(), INPUTS_MAX)?;
    match list.iter().position(|it| !is_good(it)) {
        Some(at) => Err(ApiError::field(&format!("{field}[{at}]"), format!("must be {form}"))),
        None if list.is_empty() => Err(ApiError::field(field, "must not be empty")),
        None => Ok(()),
    }
}

fn to_embed(request: &mut Fields, mut body: Fields) -> Result<Task, ApiError> {
    let input =
        request.shift_remove("input").ok_or_else(|| ApiError::field("input", "missing field"))?;
    let is_text = |it: &Value| it.as_str().is_some_and(|text| !text.is_empty());
    let is_tokens = |it: &Value| {
        it.as_array().is_some_and(|ids| !ids.is_empty() && ids.iter().all(Value::is_u64))
    };
    match &input {
        one if is_text(one) || is_tokens(one) => {}
        Value::Array(list) => each(
            "input",
            list,
            |it| is_text(it) || is_tokens(it),
            "a text or token ids, and not empty",
        )?,
        _ => {
            return Err(ApiError::field(
                "input",
                "must be a text that is not empty, token ids, or a list of those",
            ));
        }
    }
    body.insert("input".into(), input);
    Ok(Task::Embed(Value::from(body).to_string()))
}

fn to_rerank(request: &mut Fields, mut body: Fields) -> Result<Task, ApiError> {
    let query = request.shift_remove("query").filter(Value::is_string);
    let query = query.ok_or_else(|| ApiError::field("query", "a text is required"))?;
    let Some(Value::Array(mut documents)) = request.shift_remove("documents") else {
        return Err(ApiError::field("documents", "a list of texts is required"));
    };
    for document in documents.iter_mut().filter(|it| it.is_object()) {
        *document = document["text"].take();
    }
    each("documents", &documents, Value::is_string, "a text, or an object with `text`")?;
    body.extend([("query".into(), query), ("documents".into(), documents.into())]);
    Ok(Task::Rerank(Value::from(body).to_string()))
}

/// The model's name, the task, and the fields that have no effect.
fn read(body: &[u8], inputs: Inputs) -> Result<(Option<String>, Task, Vec<Value>), ApiError> {
    let mut request: Fields = json::parse(body)?;
    request.retain(|name, value| !value.is_null() && name != "user");
    let model = match request.shift_remove("model") {
        Some(Value::String(name)) => Some(name).filter(|it| !it.is_empty()),
        Some(_) => return Err(ApiError::field("model", "must be a string")),
        None => None,
    };
    let settings = SETTINGS.iter().filter_map(|name| request.shift_remove_entry(*name)).collect();
    let task = inputs(&mut request, settings)?;
    let unused = request
        .keys()
        .take(UNUSED_MAX)
        .map(|name| Outcome::unused(format!("{name:.64}")).to_json());
    Ok((model, task, unused.collect()))
}

/// The server's answer under the name that the client knows.
fn write(answer: &[u8], model: &str, unused: Vec<Value>) -> serde_json::Result<String> {
    let (model, nvext) = (to_raw_value(model)?, to_raw_value(&json!({ "hints": unused }))?);
    let mut fields: BTreeMap<String, &RawValue> = serde_json::from_slice(answer)?;
    fields.insert("model".into(), &model);
    fields.extend((!unused.is_empty()).then(|| ("nvext".into(), &*nvext)));
    serde_json::to_string(&fields)
}

async fn answer(
    app: &App,
    (id, recording): (RequestId, &Recording),
    (headers, body): (&HeaderMap, Body),
    inputs: Inputs,
    counted: &mut Counted,
) -> Result<String, ApiError> {
    let caller = app.admit(headers)?;
    recording.admitted(id, &caller.id);
    let limits =
        Limits { body_bytes: INPUTS_BYTES_MAX.min(app.limits.body_bytes), ..app.limits.clone() };
    let (body, _held) = body::read(headers, body, &limits, &app.receiving).await?;
    // About as many as the server will count, and different for different requests.
    let tokens =
        body.iter().step_by(Conversation::BYTES_PER_TOKEN as usize).map(|it| Token((*it).into()));
    let tokens: Vec<Token> = tokens.collect();
    let (model, task, unused) = app.prepared(body.len(), move |_| read(&body, inputs)).await?;
    let served = models::choose(app.cluster.as_ref(), &caller, model.as_deref(), true)?;
    recording.with(|it| it.model.clone_from(&served.name));
    app.charge(&caller, tokens.len() as u32, counted)?;
    let want = Want {
        key: Some(caller.key.clone()),
        has_quota: counted.running.is_some(),
        record: crate::SharedRecord::clone(recording),
        ..Want::default()
    };
    let options = Options { task: Some(task), ..Options::default() };
    let answer =
        super::task::perform(app.cluster.as_ref(), (id, &caller), &served, tokens, options, want)
            .await?;
    let failed =
        |error| ApiError::new(Kind::Failed, format!("the engine's answer is not JSON: {error}"));
    app.prepared(answer.len(), move |_| {
        write(&answer, &model.unwrap_or(served.name), unused).map_err(failed)
    })
    .await
}

async fn serve(
    app: &App,
    recording: &Recording,
    headers: &HeaderMap,
    body: Body,
    inputs: Inputs,
) -> Response {
    let (id, mut counted) = (app.request(), Counted::default());
    let answer = answer(app, (id, recording), (headers, body), inputs, &mut counted).await;
    let mut response =
        answer.map_or_else(|error| error.response(Dialect::OpenAi, &id.to_string()), json_text);
    quota::add_headers(&counted.standings, app.cluster.now_unix(), response.headers_mut());
    finish(&id, response)
}
