//! `/admin/v1/usage` and `dynamo-node usage`

use crate::admin::routes::problem;
use crate::cli::args::StatusArgs;
use crate::cli::client::{call, cell, items, with_query};
use crate::node::Node;
use crate::usage::{UsageLedger, before};
use axum::Json;
use axum::extract::{Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use common::CliError;
use common::print::{print, table};
use jiff::civil::Date;
use protocol::id::NodeId;
use protocol::kv::{Call, Reply};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;

const EPOCH: Date = Date::constant(1970, 1, 1);
const COLUMNS: [&str; 8] = [
    "day",
    "tenant",
    "key",
    "requests",
    "prompt_tokens",
    "cached_tokens",
    "computed_tokens",
    "generated_tokens",
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Wanted {
    from: Option<String>,
    to: Option<String>,
    format: Option<String>,
}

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

fn day(text: Option<&str>, default: u32) -> Result<u32, String> {
    let Some(text) = text else { return Ok(default) };
    let date: Date = text.parse().map_err(|_| format!("{text:?} is not a date like 2026-12-01"))?;
    Ok((date - EPOCH).get_days().try_into().unwrap_or(0))
}

async fn gather(
    node: &Node,
    member: NodeId,
    (from, to): (u32, u32),
    into: &UsageLedger,
) -> Result<(), String> {
    let mut after = before(from);
    loop {
        let rows = if member == node.id {
            node.usage.page(&after, to)
        } else if let Reply::Usage(rows) =
            node.call(member, &Call::Usage(Vec::new(), Some((after.clone(), to)))).await?
        {
            rows
        } else {
            Vec::new()
        };
        let Some((last, _)) = rows.last().filter(|(last, _)| *last > after) else { return Ok(()) };
        after = last.clone();
        into.merge(rows);
    }
}

fn cells(row: &Value) -> Vec<String> {
    COLUMNS.map(|key| cell(&row[key])).into()
}

/// Names of tenants and keys need no quotes. A spreadsheet would take a leading `-` for a formula.
fn csv(report: &Value) -> String {
    let plain = |cell: String| {
        if cell.starts_with(['-', '=', '+', '@']) { format!("'{cell}") } else { cell }
    };
    let rows = items(&report["usage"])
        .map(|row| cells(row).into_iter().map(plain).collect::<Vec<_>>().join(","));
    [COLUMNS.join(",")].into_iter().chain(rows).collect::<Vec<_>>().join("\n")
}

pub(crate) async fn serve(State(node): State<Arc<Node>>, Query(wanted): Query<Wanted>) -> Response {
    let days = match (day(wanted.from.as_deref(), 0), day(wanted.to.as_deref(), u32::MAX)) {
        (Ok(from), Ok(to)) if from <= to => (from, to),
        (Ok(_), Ok(_)) => return problem(StatusCode::BAD_REQUEST, "`from` is after `to`"),
        (Err(why), _) | (_, Err(why)) => return problem(StatusCode::BAD_REQUEST, why),
    };
    let book = UsageLedger::default();
    let one = async |member| (member, gather(&node, member, days, &book).await);
    let answers =
        futures::future::join_all([node.id].into_iter().chain(node.others()).map(one)).await;
    let mut sums = BTreeMap::<_, [u64; 4]>::new();
    for (key, counts) in std::mem::take(&mut book.counts().all) {
        let sum = sums.entry((key.day, key.tenant, key.key)).or_default();
        *sum = std::array::from_fn(|at| sum[at].saturating_add(counts[at]));
    }
    let rows = sums.into_iter().map(|((day, tenant, key), [requests, cached, computed, generated])| json!({
        "day": crate::audit::time(u64::from(day) * 86_400_000)[..10], "tenant": tenant, "key": key, "requests": requests,
        "prompt_tokens": cached.saturating_add(computed), "cached_tokens": cached,
        "computed_tokens": computed, "generated_tokens": generated,
    }));
    let report = json!({ "usage": rows.collect::<Value>(), "pending": crate::admin::blocks::pending(&answers) });
    match wanted.format.as_deref() {
        None | Some("json") => Json(report).into_response(),
        Some("csv") => ([(header::CONTENT_TYPE, "text/csv")], csv(&report) + "\n").into_response(),
        Some(_) => problem(StatusCode::BAD_REQUEST, "format must be json or csv"),
    }
}

pub(crate) async fn run(args: Args) -> Result<(), CliError> {
    let path = with_query("/admin/v1/usage", &json!({ "from": args.from, "to": args.to }));
    let report = call(&args.output.client, &path, None).await?;
    print(match (args.output.json, args.csv) {
        (true, _) => format!("{report:#}"),
        (_, true) => csv(&report),
        _ => table(&COLUMNS, items(&report["usage"]).map(cells), 0..0),
    });
    for member in items(&report["pending"]) {
        eprintln!(
            "warning: the counts of node {:.8} are copies and may lack its last seconds",
            cell(&member["node"])
        );
    }
    Ok(())
}
