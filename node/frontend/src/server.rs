//! The HTTP surface: paths to handlers, bodies to answers.

mod answering;
mod body;
mod choices;
mod kept;
pub(crate) mod layouts;
mod loading;
mod missed;
mod models;
mod openapi;
mod pooling;
mod prefetch;
mod quota;
pub(crate) mod speech;
mod task;
mod tokens;
mod unknown;

pub use unknown::refusal;

use crate::ahead;
use crate::ask::Ask;
use crate::bodies::Bodies;
use crate::cluster::{Cluster, Counted, ServedModel};
use crate::constraint;
use crate::error::{ApiError, Dialect, Kind};
use crate::journal::{self, Journal, Recording};
use crate::keeper::{self, Keeper, Remembered};
use crate::keys::{Caller, Keys};
use crate::misses::Misses;
use crate::nvext::headers::Headers;
use crate::prefill;
use crate::prompt::cache::PrefixCache;
use crate::prompt::client::Client;
use crate::prompt::session::Session;
use crate::prompt::{self, Prepared, Who};
use crate::responses::record::Wanted;
use crate::seal::Seal;
use crate::volatile::VolatileLines;
use axum::body::{Body, Bytes};
use axum::extract::{Extension, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::from_fn_with_state;
use axum::response::Response;
use axum::routing::{MethodRouter, get, post};
use protocol::hash::{ClientSalt, RoutingKey};
use protocol::id::{RequestId, TenantId};
use protocol::kv::{Blocks, Order};
use protocol::prompt::Refusal;
use protocol::site::Home;
use protocol::trust::UnixTime;
use serde_json::{Value, json};
use speech::{Endpoint, Style};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Bounds and settings of the HTTP surface.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Largest request body in bytes.
    pub body_bytes: usize,
    /// Longest silence within a body that a client sends.
    pub body_silence: Duration,
    /// Longest silence within a stream; at most 15 s, which clients and proxies bear.
    pub heartbeat: Duration,
    /// How long a stream waits for its first item, so that an early refusal is still a status
    /// code; then the headers go out.
    pub commit_after: Duration,
    /// Memory for tokens and names of earlier prompts, and for the bodies that they came in, in bytes.
    pub cache_bytes: usize,
    /// How long a response that shall be stored is kept.
    pub responses_ttl: Duration,
    /// Lines that are left out of prompts because they change in every call.
    pub volatile_lines: VolatileLines,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            body_bytes: 32 << 20,
            body_silence: Duration::from_secs(60),
            heartbeat: Duration::from_secs(10),
            commit_after: Duration::from_secs(1),
            cache_bytes: 256 << 20,
            responses_ttl: Duration::from_secs(30 * 24 * 3600),
            volatile_lines: VolatileLines::default(),
        }
    }
}

/// Memory for kept responses, in bytes.
const REMEMBERED: usize = 32 << 20;

/// Bodies up to this many bytes are prepared on the spot; larger ones leave the async threads.
const SMALL_BODY: usize = 16 << 10;

/// Longest wait for a place to compile a schema, and longest time to compile it.
const COMPILE_MAX: Duration = Duration::from_secs(3);

/// Longest wait until all nodes have released a compacted session, which then claims its new prompt.
const RELEASE_WITHIN: Duration = Duration::from_millis(250);

/// What all handlers share.
struct App {
    cluster: Arc<dyn Cluster>,
    keys: Arc<Keys>,
    limits: Limits,
    cache: Arc<PrefixCache>,
    bodies: Bodies,
    remembered: Remembered,
    misses: Misses,
    journal: Arc<Journal>,
    layouts: layouts::Layouts,
    /// Prefills ahead of the next turn.
    ahead: Arc<Semaphore>,
    /// Bodies under way.
    receiving: body::Room,
    /// How many large prompts are prepared at once.
    preparing: Arc<Semaphore>,
    /// How many constraints are compiled at once.
    compiling: Arc<Semaphore>,
}

/// The HTTP surface of a node: everything but `/metrics` and `/admin`. All of `/v1`, and what works
/// on tokens, is for holders of `keys`.
pub fn router(cluster: Arc<dyn Cluster>, keys: Arc<Keys>, limits: Limits) -> axum::Router {
    guarded_router(cluster, keys, limits, |routes| routes)
}

/// The same with the routes and layers that `guard` adds. Requests that those refuse are recorded too.
pub fn guarded_router(
    cluster: Arc<dyn Cluster>,
    keys: Arc<Keys>,
    limits: Limits,
    guard: impl FnOnce(axum::Router) -> axum::Router,
) -> axum::Router {
    let limits = Limits { heartbeat: limits.heartbeat.min(Duration::from_secs(15)), ..limits };
    let cores = std::thread::available_parallelism().map_or(2, usize::from);
    let app = Arc::new(App {
        journal: cluster.journal(),
        cluster,
        keys,
        cache: Arc::new(PrefixCache::new(limits.cache_bytes / 4 * 3)),
        bodies: Bodies::new(limits.cache_bytes / 4),
        remembered: keeper::remembered(REMEMBERED),
        misses: Misses::new(),
        layouts: layouts::cache(),
        ahead: Arc::new(Semaphore::new(ahead::AT_ONCE)),
        receiving: body::Room::new(&limits),
        preparing: Arc::new(Semaphore::new(cores)),
        compiling: Arc::new(Semaphore::new((cores / 2).max(1))),
        limits,
    });
    let weak = Arc::downgrade(&app);
    app.cluster
        .on_purge(Box::new(move |blocks| weak.upgrade().map(|app| app.forget(blocks)).is_some()));
    let add = |router: axum::Router<Arc<App>>, (path, methods)| router.route(path, methods);
    let api = routes()
        .into_iter()
        .fold(axum::Router::new(), add)
        .method_not_allowed_fallback(unknown::method)
        .fallback(unknown::path)
        .layer(tower_http::catch_panic::CatchPanicLayer::custom(panicked))
        .layer(from_fn_with_state(app.cluster.clone(), loading::wait))
        .with_state(app.clone());
    guard(api).layer(from_fn_with_state(app.journal.clone(), journal::record))
}

/// The answer where a handler panicked.
fn panicked(_: Box<dyn std::any::Any + Send>) -> Response {
    let error =
        ApiError::new(Kind::Failed, "internal error in this node; please report it as a bug");
    error.response(Dialect::OpenAi, "")
}

/// Every path and what answers there; `/openapi.json` describes exactly these.
fn routes() -> Vec<(&'static str, MethodRouter<Arc<App>>)> {
    vec![
        ("/", get(async || "dynamo-node\n")),
        ("/live", get(async || "live\n")),
        ("/health", get(health)),
        ("/openapi.json", get(openapi::serve)),
        ("/tokenize", post(tokens::tokenize)),
        ("/detokenize", post(tokens::detokenize)),
        ("/v1/models", get(models::list)),
        ("/v1/models/{*id}", get(models::one)),
        ("/v1/chat/completions", generating(Endpoint::Chat)),
        ("/v1/completions", generating(Endpoint::Completions)),
        ("/v1/embeddings", post(pooling::embed)),
        ("/v1/rerank", post(pooling::rerank)),
        ("/v1/responses", generating(Endpoint::Responses)),
        ("/v1/responses/compact", generating(Endpoint::Compact)),
        ("/v1/responses/input_tokens", post(tokens::count_responses)),
        ("/v1/responses/{id}", get(kept::one).delete(kept::delete)),
        ("/v1/responses/{id}/input_items", get(kept::input_items)),
        ("/v1/requests/{id}/why-miss", get(missed::why)),
        ("/v1/kv/prefetch", post(prefetch::start)),
        ("/v1/kv/prefetch/{id}", axum::routing::delete(prefetch::cancel)),
        ("/v1/messages", generating(Endpoint::Messages)),
        ("/v1/messages/count_tokens", post(tokens::count_messages)),
    ]
}

/// Which dialect to speak where the path alone does not say it.
fn dialect_of(path: &str, headers: &HeaderMap) -> Dialect {
    if headers.contains_key("anthropic-version") || path.starts_with("/v1/messages") {
        Dialect::Anthropic
    } else {
        Dialect::OpenAi
    }
}

/// A node that is alone but can serve stays ready: it may be the last one alive.
async fn health(State(app): State<Arc<App>>) -> Response {
    let (status, mut body) = match app.cluster.readiness() {
        Ok(()) => (StatusCode::OK, json!({ "status": "ready" })),
        Err(why) => {
            (StatusCode::SERVICE_UNAVAILABLE, json!({ "status": "not ready", "reason": why }))
        }
    };
    if let (Some(why), Some(body)) = (app.cluster.isolation(), body.as_object_mut()) {
        body.insert("alone".into(), why.into());
    }
    let mut response = json_response(&body);
    *response.status_mut() = status;
    response
}

fn generating(endpoint: Endpoint) -> MethodRouter<Arc<App>> {
    post(move |app, recording, headers, body| serve(app, endpoint, recording, headers, body))
}

async fn serve(
    State(app): State<Arc<App>>,
    endpoint: Endpoint,
    Extension(recording): Extension<Recording>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let caller = app.admit(&headers);
    let id = Home::request(caller.as_ref().ok().and_then(|it| it.home), app.cluster.fresh_id());
    let mut counted = Counted::default();
    let answer = async {
        app.generate(endpoint, (&id, caller?), (&headers, body), &recording, &mut counted).await
    }
    .await;
    let refuse = |error: ApiError| {
        error.about(endpoint.prompt_field()).response(endpoint.dialect(), &id.to_string())
    };
    let mut response = answer.unwrap_or_else(refuse);
    if counted.standings != [None; 4] {
        quota::add_headers(&counted.standings, app.cluster.now_unix(), response.headers_mut());
    }
    finish(&id, response)
}

/// A request that is read, and whose model is known.
struct Resolved {
    ask: Ask,
    style: Style,
    served: ServedModel,
    key: RoutingKey,
}

/// A request that is read, rendered, tokenised and hashed.
#[derive(Clone)]
struct Ready {
    ask: Ask,
    style: Style,
    served: ServedModel,
    key: RoutingKey,
    prepared: Prepared,
}

/// The model that is asked for, and the key of its prefix hashes for this tenant. Also binds the
/// request's template variables to that model.
pub(crate) fn resolve(
    cluster: &dyn Cluster,
    ask: &mut Ask,
    caller: &Caller,
) -> Result<(ServedModel, RoutingKey), ApiError> {
    ask.apply_dynamo_fields()?;
    let served = models::choose(cluster, caller, ask.model.as_deref(), false)?;
    crate::images::read(ask, &served)?;
    let salt = ask.nvext.cache_salt.as_deref().map(ClientSalt::of);
    let Some(key) = cluster.routing_key(&served, &caller.id, salt.as_ref()) else {
        return Err(Refusal::NoTarget { model: served.name }.into());
    };
    ask.variables = std::mem::take(&mut ask.template)
        .bind(&served, !crate::prompt::shown_tools(ask).is_empty());
    Ok((served, key))
}

impl App {
    fn request(&self) -> RequestId {
        RequestId(self.cluster.fresh_id())
    }

    fn admit(&self, headers: &HeaderMap) -> Result<Caller, ApiError> {
        let mut caller = self.keys.admit(headers, UnixTime(self.cluster.now_unix()))?;
        caller.home =
            self.cluster.home(&caller.id).map_err(|why| ApiError::new(Kind::WrongSite, why))?;
        Ok(caller)
    }

    /// Drops the text that a purge is about. The caches of bodies and tokens do not know whose it is.
    fn forget(&self, blocks: &Blocks) {
        self.misses.forget(blocks);
        self.journal.forget(blocks);
        self.cache.clear();
        self.bodies.clear();
        self.remembered.invalidate_all();
    }

    fn seal(&self, tenant: &TenantId) -> Seal {
        Seal::of_reasoning(&self.cluster.sealing_secret(tenant))
    }

    /// Keeps the responses of a tenant.
    fn keeper(&self, tenant: &TenantId) -> Keeper {
        let secret = self.cluster.sealing_secret(tenant);
        let (cluster, remembered) = (self.cluster.clone(), self.remembered.clone());
        Keeper::new(cluster, remembered, &secret, self.limits.responses_ttl)
    }

    fn resolve(
        &self,
        ask: &mut Ask,
        caller: &Caller,
    ) -> Result<(ServedModel, RoutingKey), ApiError> {
        resolve(self.cluster.as_ref(), ask, caller)
    }

    /// Runs `work` here when the body is small, else on a blocking thread, a few at a time.
    /// That thread goes on when this future is dropped: `work` asks now and then whether the
    /// client is still there, and its place is free only when it has ended.
    async fn prepared<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce(&Client) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        if bytes <= SMALL_BODY {
            return work(&Client::stays());
        }
        let closed = |_| ApiError::new(Kind::Failed, "the node is shutting down");
        let permit = self.preparing.clone().acquire_owned().await.map_err(closed)?;
        let (client, _waits) = Client::new();
        let work = move || {
            let _permit = permit;
            client.check()?;
            work(&client)
        };
        tokio::task::spawn_blocking(work).await.unwrap_or_else(|_| {
            Err(ApiError::new(Kind::Failed, "preparing the prompt failed unexpectedly"))
        })
    }

    /// Reads a request of so many bytes, finds its model and the layouts of its images, shortens its history if it
    /// asks for that, and gives it to `then`.
    async fn resolved<T: Send + 'static>(
        self: &Arc<Self>,
        bytes: usize,
        caller: &Arc<Caller>,
        read: impl FnOnce() -> Result<(Ask, Style), ApiError> + Send + 'static,
        then: impl FnOnce(&App, Resolved, &Client) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let (app, later, sender) = (self.clone(), self.clone(), caller.clone());
        let then = move |mut it: Resolved, client: &Client| {
            if it.ask.truncates {
                prompt::truncate::history(&mut it.ask, &it.served, &it.key, &later.cache, client);
            }
            then(&later, it, client)
        };
        let first = move |client: &Client| {
            let (mut ask, style) = read()?;
            let (served, key) = app.resolve(&mut ask, &sender)?;
            let resolved = Resolved { ask, style, served, key };
            Ok(match resolved.ask.images.is_empty() {
                true => ControlFlow::Break(then(resolved, client)?),
                false => ControlFlow::Continue((resolved, then)),
            })
        };
        match self.prepared(bytes, first).await? {
            ControlFlow::Break(done) => Ok(done),
            ControlFlow::Continue((mut resolved, then)) => {
                layouts::find(
                    self.cluster.as_ref(),
                    &self.layouts,
                    &mut resolved.ask,
                    &resolved.served,
                    caller,
                )
                .await?;
                self.prepared(bytes, move |client| then(resolved, client)).await
            }
        }
    }

    /// What a body names of kept responses; the body comes back.
    async fn wanted(&self, endpoint: Endpoint, body: Bytes) -> Result<(Wanted, Bytes), ApiError> {
        if !endpoint.names_kept(&body) {
            return Ok((Wanted::default(), body));
        }
        self.prepared(body.len(), move |_| Ok((Wanted::of(&body), body))).await
    }

    async fn generate(
        self: &Arc<Self>,
        endpoint: Endpoint,
        (id, caller): (&RequestId, Caller),
        (headers, body): (&HeaderMap, Body),
        recording: &Recording,
        counted: &mut Counted,
    ) -> Result<Response, ApiError> {
        recording.admitted(*id, &caller.id);
        let (arrived, tenant) = (Instant::now(), Arc::new(caller));
        let (body, held) = body::read(headers, body, &self.limits, &self.receiving).await?;
        let keeper = self.keeper(&tenant.id);
        let (wanted, body) = self.wanted(endpoint, body).await?;
        let recalled = keeper.find(wanted, self.limits.body_bytes).await?;
        let who = Who {
            id: *id,
            tenant: tenant.id.clone(),
            session: Session::of(headers),
            seed: self.cluster.fresh_id() as u64,
            priority: tenant.priority,
            ceiling: tenant.ceiling,
        };
        let (app, caller, hints) = (self.clone(), tenant.clone(), Headers::of(headers));
        let bytes = body.len().saturating_add(recalled.bytes());
        let read = move || {
            let (seal, volatile) = (|| app.seal(&caller.id), &app.limits.volatile_lines);
            let (mut ask, style) =
                endpoint.read_on(&body, &app.bodies, &caller.id, seal, recalled, volatile)?;
            hints.apply(&mut ask);
            prefill::checked(&ask, endpoint.dialect())?;
            Ok((ask, style))
        };
        let prepare = move |app: &App, Resolved { ask, style, served, key }, client: &Client| {
            let prepared = prompt::prepare(&ask, who, &served, &key, &app.cache, client)?;
            Ok(Ready { ask, style, served, key, prepared })
        };
        let mut ready = self.resolved(bytes, &tenant, read, prepare).await?;
        drop(held);
        recording.with(|it| {
            (it.model, it.session) =
                (ready.served.name.clone(), ready.prepared.prompt.session.clone());
        });
        self.settle(&mut ready).await?;
        self.charge(&tenant, ready.prepared.shape.prompt_tokens, counted)?;
        if let Some(session) =
            ready.prepared.prompt.session.clone().filter(|_| ready.ask.nvext.is_compacted)
        {
            let release = self.cluster.order(None, Order::Final(tenant.id.clone(), session));
            let _ = tokio::time::timeout(RELEASE_WITHIN, release).await;
        }
        let payer = (tenant.key.clone(), counted.running.take().map(Arc::from));
        if ready.ask.extensions.more_choices == 0 {
            return self.answer(id, ready, keeper, payer, recording, arrived).await;
        }
        let answers = (0..=ready.ask.extensions.more_choices).map(|nth| {
            let mut ready = ready.clone();
            let prompt = &mut ready.prepared.prompt;
            if nth > 0 {
                (prompt.id, prompt.sampling.seed) =
                    (self.request(), prompt.sampling.seed ^ u64::from(nth));
            }
            self.answer(id, ready, keeper.clone(), payer.clone(), recording, arrived)
        });
        choices::merge(futures::future::try_join_all(answers).await?, ready.ask.stream).await
    }

    /// Counts a request of so many prompt tokens against its tenant's limits.
    fn charge(&self, caller: &Caller, tokens: u32, counted: &mut Counted) -> Result<(), ApiError> {
        caller.charge(tokens)?;
        if caller.quotas != [None; 4] {
            *counted = self.cluster.count(&caller.id, caller.quotas);
        }
        quota::check(&counted.standings)
    }

    /// Makes sure that the answer's constraint can be enforced, before anything is placed. A hostile
    /// schema cannot be interrupted, but it holds a place among few until it is done with, and is
    /// known from then on.
    async fn settle(&self, ready: &mut Ready) -> Result<(), ApiError> {
        let Some(constraint) = ready.prepared.prompt.constraint.take() else { return Ok(()) };
        let grammars = ready.served.model.grammars();
        if matches!(grammars.known(&constraint), Some(Ok(_))) {
            ready.prepared.prompt.constraint = Some(constraint);
            return Ok(());
        }
        let at = constraint::field(&ready.ask).to_owned();
        let slow = ApiError::field(&at, "schema compilation timed out; simplify the schema");
        let busy = || ApiError {
            retry_after: Some(COMPILE_MAX.as_secs()),
            ..ApiError::new(Kind::Busy, "too many schemas are being compiled; retry later")
        };
        let place = self.compiling.clone().acquire_owned();
        let place = tokio::time::timeout(COMPILE_MAX, place).await;
        let Ok(Ok(place)) = place else { return Err(busy()) };
        let strict = ready.ask.strict.clone();
        let work = tokio::task::spawn_blocking(move || {
            let _place = place;
            constraint::settle(constraint, &at, &strict, &grammars)
        });
        let settled = tokio::time::timeout(COMPILE_MAX, work).await.map_err(|_| slow)?;
        let failed = |_| ApiError::new(Kind::Failed, "compiling the schema failed unexpectedly");
        ready.prepared.prompt.constraint = Some(settled.map_err(failed)??);
        Ok(())
    }
}

fn json_response(value: &Value) -> Response {
    json_text(value.to_string())
}

fn json_text(text: String) -> Response {
    let mut response = Response::new(Body::from(text));
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, json);
    response
}

/// Names the request in the headers of all dialects.
fn finish(id: &RequestId, mut response: Response) -> Response {
    if let Ok(value) = HeaderValue::from_str(&id.to_string()) {
        response.headers_mut().insert("request-id", value.clone());
        response.headers_mut().insert("x-request-id", value);
    }
    response
}
