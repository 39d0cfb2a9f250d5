//! `dynamo-node reload`

use crate::admin::types::{Engine, Reloaded, Status};
use crate::cli::client::{StatusArgs, call, show, typed};
use common::CliError;
use serde_json::json;
use std::time::Duration;

fn text(reloaded: &Reloaded) -> String {
    let Reloaded { applied, need_restart, starting, stopping } = reloaded;
    let lists = [
        ("applied", applied),
        ("needs a restart", need_restart),
        ("stopping", stopping),
        ("starting", starting),
    ];
    let lines = lists.iter().filter(|(_, list)| !list.is_empty());
    let lines: Vec<_> = lines.map(|(what, list)| format!("{what}: {}", list.join(", "))).collect();
    if lines.is_empty() { "nothing has changed".into() } else { lines.join("\n") }
}

/// By number, because a server may turn out to be of another kind than configured.
fn is_among(engine: &Engine, names: &[String]) -> bool {
    names.iter().any(|name| name.rsplit('/').next() == engine.name.rsplit('/').next())
}

/// Returns when the engines have started and stopped.
pub(crate) async fn run(args: &StatusArgs) -> Result<(), CliError> {
    let answer = call(&args.client, "/admin/v1/reload", Some(json!({}))).await?;
    let Reloaded { starting, stopping, .. } = show(answer, args.json, text)?;
    while !(starting.is_empty() && stopping.is_empty()) {
        let status: Status = typed(call(&args.client, "/admin/v1/status", None).await?)?;
        let mut engines = status.engines.iter();
        if engines
            .any(|it| is_among(it, &stopping) || is_among(it, &starting) && it.state == "loading")
        {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        }
        let failed = status.failed_engines.into_iter().filter(|it| is_among(it, &starting));
        let failed: Vec<_> = failed
            .map(|it| {
                format!("engine {} did not start: {}", it.name, it.last_failure.unwrap_or_default())
            })
            .collect();
        let help = "the rest is applied; mend that and run `dynamo-node reload` again";
        return if failed.is_empty() {
            Ok(())
        } else {
            Err(CliError::new(failed.join(". "), help))
        };
    }
    Ok(())
}
