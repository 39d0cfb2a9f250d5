//! `/admin/v1/doctor`. The node checks the machine itself, because a service's limits are not a shell's.

use crate::admin::guard::{Answer, Problem};
use crate::admin::sources::Sources;
use crate::admin::status;
use crate::admin::types::{Check, Diagnosis, Engine};
use crate::doctor::{machine, peers};
use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use std::sync::Arc;
use tokio::sync::Semaphore;

fn engine(engine: &Engine) -> Vec<Check> {
    let name = format!("engine {}", engine.name);
    let version = engine.details.get("version").and_then(|it| it.as_str());
    let mut found = version
        .map_or(engine.state.clone(), |version| format!("version {version}, {}", engine.state));
    found.extend(engine.copier().map(|copier| format!(", {copier}")));
    let failure = engine.last_failure.as_deref().filter(|_| engine.state != "up");
    let remedy = "see the node's log, and run this again when it is up";
    let (cause, remedy) =
        failure.map_or(("", remedy), |it| it.rsplit_once("; ").unwrap_or((it, remedy)));
    found.extend(failure.map(|_| format!(": {cause}")));
    let own = Check::fine(&name, found).unless(engine.state != "up", remedy);
    [own]
        .into_iter()
        .chain(engine.warnings.iter().map(|warning| Check::warning(&name, warning)))
        .collect()
}

pub(crate) async fn serve(State(sources): State<Arc<Sources>>) -> Answer<Diagnosis> {
    // Two measurements at once would each show half.
    static RUNNING: Semaphore = Semaphore::const_new(1);
    let busy = |_| {
        Problem(
            StatusCode::CONFLICT,
            "doctor is running on this node; wait until it is done".into(),
        )
    };
    let _running = RUNNING.try_acquire().map_err(busy)?;
    let requests = &sources.requests;
    let machine = machine::checks(&requests.config.load_full()).await;
    let Json(status) = status::serve(State(sources.clone())).await;
    let engines = status.engines.iter().chain(&status.failed_engines).flat_map(engine);
    let warnings = status.warnings.iter().map(|warning| Check::warning("node", warning));
    let is_new = |check: &Check| !machine.iter().any(|it| it.remedy == check.remedy);
    let warnings: Vec<_> = warnings.filter(is_new).collect();
    let peers = peers::checks(&requests.local.members, &requests.transfer).await;
    Ok(Json(machine.into_iter().chain(engines).chain(warnings).chain(peers).collect()))
}
