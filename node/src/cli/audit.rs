//! `dynamo-node audit`

use crate::admin::types::{RetentionReport, TenantRetention};
use crate::cli::blocks::caveats;
use crate::cli::client::{self, ClientArgs, StatusArgs, call, cell, typed};
use audit::{Check, Head, Page};
use common::CliError;
use common::print::{print, table};
use serde_json::{Value, json};
use std::path::PathBuf;

/// Largest export that is read.
const EXPORT_MAX: u64 = 8 << 30;

/// A node's audit log.
#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Print the last entries.
    Show {
        /// How many.
        #[arg(long, default_value_t = 20, value_name = "N")]
        last: usize,
        #[command(flatten)]
        output: StatusArgs,
    },
    /// Check that no entry was changed, removed or moved.
    Verify {
        /// An export to check instead of the node's log.
        #[arg(value_parser = common::files::path_argument())]
        file: Option<PathBuf>,
        #[command(flatten)]
        output: StatusArgs,
    },
    /// Print the whole log as JSON lines.
    Export(ClientArgs),
    /// Check on all nodes that no block can outlive its tenant's max_age.
    Retention(StatusArgs),
}

async fn page(client: &ClientArgs, file: Option<&u64>) -> Result<Page, CliError> {
    let query = file.map_or(String::new(), |file| format!("?file={file}"));
    typed(call(client, &format!("/admin/v1/audit{query}"), None).await?)
}

/// Visits all lines up to the node's head, which it returns.
async fn each(
    client: &ClientArgs,
    mut visit: impl FnMut(&str) -> Result<(), CliError>,
) -> Result<Head, CliError> {
    let last = page(client, None).await?;
    for file in last.files.split_last().map_or(&[][..], |(_, earlier)| earlier) {
        page(client, Some(file)).await?.lines.iter().try_for_each(|line| visit(line))?;
    }
    last.lines.iter().try_for_each(|line| visit(line))?;
    Ok(last.head)
}

async fn show(count: usize, output: &StatusArgs) -> Result<(), CliError> {
    let Page { files, lines: mut all, .. } = page(&output.client, None).await?;
    for file in files.iter().rev().skip(1) {
        if all.len() < count {
            all.splice(..0, page(&output.client, Some(file)).await?.lines);
        }
    }
    for line in &all[all.len().saturating_sub(count)..] {
        match serde_json::from_str::<serde_json::Map<_, _>>(line) {
            Ok(mut entry) if !output.json => {
                let [seq, time, event, ..] = ["seq", "time", "event", "prev", "hash"]
                    .map(|key| cell(entry.shift_remove(key)).trim_matches('"').to_owned());
                print(format_args!("{seq:>6}  {time}  {event}  {}", Value::Object(entry)));
            }
            _ => print(line),
        }
    }
    Ok(())
}

async fn verify(file: Option<PathBuf>, output: &StatusArgs) -> Result<(), CliError> {
    let broken = |why| {
        CliError::new(
            format!("the audit log is not whole: {why}"),
            "compare it with an earlier export; a file must be checked as it was exported",
        )
    };
    let (mut check, mut head) = (Check::default(), None);
    if let Some(file) = file {
        let unreadable = |error| {
            CliError::usage(format!("cannot read {}: {error}", file.display()), "check the path")
        };
        let bytes = common::files::read(&file, EXPORT_MAX).map_err(unreadable)?;
        let text = String::from_utf8_lossy(&bytes);
        text.lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .try_for_each(|line| check.line(line))
            .map_err(broken)?;
    } else {
        head = Some(each(&output.client, |line| check.line(line).map_err(broken)).await?);
    }
    let (first, Head { seq, hash }) = check.end(head.as_ref()).map_err(broken)?;
    match output.json {
        true => print(json!({ "first": first, "last": seq, "hash": hash })),
        false => {
            print(format_args!("entries {first} to {seq} are whole; the last has the hash {hash}"));
        }
    }
    Ok(())
}

async fn retention(output: &StatusArgs) -> Result<(), CliError> {
    let answer = call(&output.client, "/admin/v1/retention", None).await?;
    let row = |it: &TenantRetention| {
        vec![
            it.tenant.clone(),
            it.max_age_s.to_string(),
            it.blocks.to_string(),
            cell(it.last_ends_s),
            it.violations.to_string(),
        ]
    };
    let report = client::show(answer, output.json, |report: &RetentionReport| {
        let heads = ["tenant", "max_age_s", "blocks", "last_ends_s", "violations"];
        table(&heads, report.tenants.iter().map(row), 0..0)
            + &caveats(&report.pending, &report.guest_engines)
    })?;
    if report.tenants.iter().any(|tenant| tenant.violations > 0) {
        let help =
            "set the same kv.tenants.NAME.max_age_s on all nodes, and restart those that lacked it";
        return Err(CliError::new("some blocks can outlive their tenant's max_age", help));
    }
    let open =
        |_| Err(CliError::new("some nodes did not answer", "run this again when they are back"));
    report.pending.iter().try_for_each(open)
}

pub(crate) async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::Show { last, output } => show(last, &output).await,
        Command::Verify { file, output } => verify(file, &output).await,
        Command::Export(client) => {
            let write = |line: &str| {
                use std::io::Write;
                writeln!(std::io::stdout(), "{line}")
                    .map_err(|error| CliError::new(error, "check where the output goes"))
            };
            each(&client, write).await.map(drop)
        }
        Command::Retention(output) => retention(&output).await,
    }
}
