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
    /// Print CSV.
    #[arg(long, conflicts_with = "json")]
    csv: bool,
    #[command(flatten)]
    output: StatusArgs,
}

pub(crate) async fn run(args: Args) -> Result<(), CliError> {
    let path = with_query("/admin/v1/usage", &json!({ "from": args.from, "to": args.to }));
    let answer = call(&args.output.client, &path, None).await?;
    let report = show(answer, args.output.json, |report: &UsageReport| match args.csv {
        true => report.csv(),
        false => table(&UsageReport::COLUMNS, report.rows(), 0..0),
    })?;
    for member in report.pending {
        eprintln!(
            "warning: the counts of node {:.8} are copies and may lack its last seconds",
            member.node
        );
    }
    Ok(())
}
