//! `dynamo-node usage`

use crate::admin::types::UsageReport;
use crate::cli::client::{StatusArgs, call, show, with_query};
use common::CliError;
use common::print::table;
use serde_json::json;

/// Options of `usage`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// The first day, in UTC, such as 2026-12-01.
    #[arg(long, value_name = "DATE")]
    from: Option<String>,
    /// The last day.
    #[arg(long, value_name = "DATE")]
    to: Option<String>,
    /// A row for each model.
    #[arg(long)]
    by_model: bool,
    /// Print CSV.
    #[arg(long, conflicts_with = "json")]
    csv: bool,
    #[command(flatten)]
    output: StatusArgs,
}

pub(crate) async fn run(args: Args) -> Result<(), CliError> {
    let path = with_query(
        "/admin/v1/usage",
        &json!({ "from": args.from, "to": args.to, "by": args.by_model.then_some("model") }),
    );
    let answer = call(&args.output.client, &path, None).await?;
    let report = show(answer, args.output.json, |report: &UsageReport| match args.csv {
        true => report.csv(),
        false => table(&report.columns(), report.rows(), 0..0),
    })?;
    for member in report.pending {
        eprintln!(
            "warning: the counts of node {:.8} are copies and may lack its last seconds",
            member.node
        );
    }
    if report.incomplete {
        eprintln!(
            "warning: the report may be incomplete, because all copies of some counts may be on those nodes"
        );
    }
    Ok(())
}
