//! `dynamo-node doctor`

use crate::admin::types::{Check, Diagnosis};
use crate::cli::client::{DEFAULT_NODE, StatusArgs, call, show};
use crate::config::{Config, NodeArgs};
use crate::doctor::machine;
use common::CliError;
use common::files::path_argument;
use serde_json::json;
use std::path::PathBuf;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    status: StatusArgs,
    /// Check this machine for a configuration file, and ask no node.
    #[arg(long, value_name = "FILE", value_parser = path_argument())]
    config: Option<PathBuf>,
}

fn text(diagnosis: &Diagnosis) -> String {
    let width = diagnosis.checks.iter().map(|check| check.name.len()).max().unwrap_or(0);
    let line = |Check { name, ok, found, remedy }: &Check| {
        let remedy = remedy
            .as_ref()
            .map_or(String::new(), |remedy| format!("\n      {:width$}  remedy: {remedy}", ""));
        format!("{}  {name:width$}  {found}{remedy}", if *ok { "ok  " } else { "MEND" })
    };
    diagnosis.checks.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Variables count as they do for `start`.
async fn without_node(file: Option<PathBuf>) -> Result<serde_json::Value, CliError> {
    let args = NodeArgs::from_variables()?;
    let config = Config::load(&NodeArgs { config: file.or(args.config.clone()), ..args })?;
    let note =
        Check::fine("peers", "not measured; start the node and run `dynamo-node doctor` for that");
    let checks = [
        machine::checks(&config).await,
        machine::engines(&config).await,
        vec![machine::ports(&config), note],
    ];
    Ok(json!(checks.concat().into_iter().collect::<Diagnosis>()))
}

pub(crate) async fn run(
    Args { status: StatusArgs { client, json }, config }: Args,
) -> Result<(), CliError> {
    let answer = match config {
        Some(file) => without_node(Some(file)).await?,
        // A node that hangs is noticed sooner by the short call.
        None => match call(&client, "/admin/v1/status", None).await {
            Err(error)
                if client.node == DEFAULT_NODE
                    && error.message().contains("Connection refused") =>
            {
                without_node(None).await?
            }
            Err(error) => return Err(error),
            Ok(_) => call(&client, "/admin/v1/doctor", Some(json!({}))).await?,
        },
    };
    let Diagnosis { checks, .. } = show(answer, json, text)?;
    match checks.iter().filter(|check| !check.ok).count() {
        0 => Ok(()),
        count => Err(CliError::new(
            format!("{count} of {} checks found something to mend", checks.len()),
            "each names its remedy",
        )),
    }
}
