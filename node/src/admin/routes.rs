//! `/admin/v1`: the verbs of operators, for loopback callers or with the admin key.

use crate::actors::messages::{FrontendMessage, Routes};
use crate::admin::blocks::BlockRoutes;
use crate::admin::guard::{self, Answer, Guard, Problem};
use crate::admin::sources::Sources;
use crate::admin::types::{Reloaded, Ticket};
use crate::admin::{
    blocks, console, doctor, explain, keys, members, metrics, snapshot, status, usage,
};
use crate::blocks::removals::Removals;
use crate::cluster::members::Members;
use crate::requests::view::View;
use audit::{Audit, Page};
use axum::extract::{DefaultBodyLimit, Query, State};
use axum::http::StatusCode;
use axum::middleware::{from_fn_with_state, map_response};
use axum::routing::{get, post};
use axum::{Json, Router};
use common::CliError;
use ractor::ActorRef;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::{mpsc, oneshot};

/// Written by the test in `reference.rs`.
const OPENAPI: &str = include_str!("../../../docs/reference/admin-openapi.json");

/// Who waits for a reload.
pub(crate) type ReloadCall = oneshot::Sender<Result<Reloaded, CliError>>;

/// The parts that the routes use; each route gets its own.
pub(crate) struct Parts {
    pub(crate) view: Arc<View>,
    pub(crate) sources: Arc<Sources>,
    pub(crate) removals: Arc<Removals>,
    pub(crate) frontend: ActorRef<FrontendMessage>,
    pub(crate) reloads: mpsc::Sender<ReloadCall>,
}

pub(crate) fn routes(parts: Parts) -> Routes {
    let Parts { view, sources, removals, frontend, reloads } = parts;
    let (requests, records) = (view.requests.clone(), view.records.clone());
    let guard = Guard {
        key: view.admin_key,
        keys: requests.tenants.keys.clone(),
        events: requests.events.clone(),
        audit: sources.audit.clone(),
    };
    let guard = from_fn_with_state(Arc::new(guard), guard::guard);
    let blocks = BlockRoutes {
        orders: requests.orders.clone(),
        tables: requests.tables.clone(),
        bucket: requests.local.bucket.clone(),
        events: requests.events.clone(),
        keys: requests.tenants.keys.clone(),
        records,
    };
    let members = &sources.requests.local.members;
    let admin = Router::new()
        .route("/admin/v1/status", get(status::serve).with_state(sources.clone()))
        .route(
            "/admin/v1/snapshot",
            get(snapshot::serve).with_state((sources.clone(), snapshot::Cache::default())),
        )
        .route("/admin/v1/openapi.json", get(([("content-type", "application/json")], OPENAPI)))
        .route("/admin/v1/doctor", post(doctor::serve).with_state(sources.clone()))
        .route("/admin/v1/ticket", get(ticket).with_state(members.clone()))
        .route("/admin/v1/route/explain", post(explain::serve).with_state(view.clone()))
        .route("/admin/v1/drain", post(drain).delete(cancel_drain).with_state(frontend.clone()))
        .route("/admin/v1/leave", post(leave).with_state((frontend, members.clone())))
        .route("/admin/v1/reload", post(reload).with_state(reloads))
        .route("/admin/v1/audit", get(audit).with_state((sources.audit.clone(), removals)))
        .route("/admin/v1/usage", get(usage::serve).with_state(sources.requests.usage.clone()))
        .merge(blocks::routes(blocks))
        .merge(members::routes(sources.requests.tables.clone()))
        .merge(keys::routes(sources.requests.clone()))
        .route_layer(DefaultBodyLimit::disable())
        .route_layer(from_fn_with_state(sources.requests.config.clone(), guard::read_body))
        .route_layer(guard.clone())
        .route(
            "/console",
            get(()).route_layer(guard.clone()).route_layer(map_response(console::page)),
        );
    let metrics = Router::new().route("/metrics", get(metrics::serve)).with_state(sources);
    Routes { cluster: view, admin, metrics: [metrics.clone(), metrics.route_layer(guard)] }
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct AuditFile {
    /// The number of its first entry.
    file: Option<u64>,
}

async fn audit(
    State((audit, removals)): State<(Arc<Audit>, Arc<Removals>)>,
    Query(wanted): Query<AuditFile>,
) -> Answer<Page> {
    removals.report().await;
    audit
        .page(wanted.file)
        .await
        .map(Json)
        .map_err(|why| Problem(StatusCode::INTERNAL_SERVER_ERROR, why))
}

/// A ticket holds nothing secret.
async fn ticket(State(members): State<Arc<Members>>) -> Json<Ticket> {
    let (access, addresses) = (members.access.borrow(), members.contact.cluster.join(","));
    Json(Ticket {
        ticket: format!("dnt1-{}-{}@{addresses}", access.trust.cluster, access.secrets.key),
    })
}

#[derive(Serialize)]
struct Draining {
    draining: bool,
}

async fn set_draining(frontend: &ActorRef<FrontendMessage>, draining: bool) -> Answer<Draining> {
    let (reply, done) = oneshot::channel();
    let _ = frontend.cast(FrontendMessage::SetDraining(draining, reply));
    match done.await {
        Ok(true) => Ok(Json(Draining { draining })),
        _ => Err(Problem(
            StatusCode::CONFLICT,
            "this node is stopping; start it again afterwards".into(),
        )),
    }
}

async fn drain(State(frontend): State<ActorRef<FrontendMessage>>) -> Answer<Draining> {
    set_draining(&frontend, true).await
}

async fn cancel_drain(State(frontend): State<ActorRef<FrontendMessage>>) -> Answer<Draining> {
    set_draining(&frontend, false).await
}

#[derive(Serialize)]
struct Leaving {
    leaving: bool,
}

async fn leave(
    State((frontend, members)): State<(ActorRef<FrontendMessage>, Arc<Members>)>,
) -> Answer<Leaving> {
    tables::check_leave(&members.id, members.issuers())?;
    members.leaves.store(true, Ordering::Relaxed);
    let _ = frontend.cast(FrontendMessage::Leave { for_good: true });
    Ok(Json(Leaving { leaving: true }))
}

async fn reload(State(reloads): State<mpsc::Sender<ReloadCall>>) -> Answer<Reloaded> {
    let (reply, outcome) = oneshot::channel();
    let _ = reloads.send(reply).await;
    match outcome.await {
        Ok(Ok(reloaded)) => Ok(Json(reloaded)),
        Ok(Err(error)) => Err(Problem(StatusCode::UNPROCESSABLE_ENTITY, error.line())),
        Err(_) => Err(Problem(StatusCode::CONFLICT, "this node is stopping".into())),
    }
}
