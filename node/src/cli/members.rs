//! `dynamo-node nodes`, `token` and `rotate`

use crate::admin::types::{
    Changed, Named, NodeList, NodeRow, Token, TokenList, TokenRequest, TokenRow,
};
use crate::cli::blocks::caveats;
use crate::cli::client::{StatusArgs, call, cell, show, typed};
use common::CliError;
use common::files::{path_argument, write_secret};
use common::print::{print, table};
use serde_json::{Value, json};
use std::path::PathBuf;

/// The members of the cluster.
#[derive(clap::Subcommand, Debug)]
pub(crate) enum Nodes {
    /// List all members, also those that are long dead, have left or were removed.
    Ls(StatusArgs),
    /// Remove a member for good. If its machine was stolen, run `rotate` next.
    Remove {
        /// Its id, or the first 8 digits of it.
        id: String,
        #[command(flatten)]
        output: StatusArgs,
    },
}

/// Options of `token`.
#[derive(clap::Args, Debug)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct TokenArgs {
    #[command(subcommand)]
    command: Option<Tokens>,
    #[command(flatten)]
    output: StatusArgs,
    /// File to write; it must not exist.
    #[arg(long, required = true, value_name = "FILE", value_parser = path_argument())]
    out: Option<PathBuf>,
    /// Hours until it expires.
    #[arg(long, default_value_t = 24, value_parser = clap::value_parser!(u64).range(1..=24 * 365))]
    hours: u64,
    /// How many nodes it may admit.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..))]
    uses: u32,
    /// Make the nodes that it admits issuers, which admit and remove members and make keys.
    #[arg(long)]
    issuer: bool,
}

#[derive(clap::Subcommand, Debug)]
enum Tokens {
    /// List the tokens and the nodes that each has admitted.
    Ls(StatusArgs),
    /// Let a token admit no more nodes.
    Revoke {
        /// As `token ls` prints it.
        serial: String,
        #[command(flatten)]
        output: StatusArgs,
    },
}

/// Who has a change in force, and who has not.
pub(super) fn receipt(changed: &Changed) -> String {
    let confirmed: Vec<_> = changed.confirmed.iter().map(|node| format!("{node:.8}")).collect();
    let later = if changed.pending.is_empty() {
        ""
    } else {
        "\n(pending members apply it when they are back)"
    };
    format!("confirmed: {}{}{later}", confirmed.join(", "), caveats(&changed.pending, &[]))
}

pub(super) fn warn(changed: &Changed) {
    changed.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
}

/// Orders a change. `done` says what has happened to the id.
pub(super) async fn change(
    output: &StatusArgs,
    path: &str,
    body: Value,
    done: impl FnOnce(&str) -> String,
) -> Result<(), CliError> {
    let answer = call(&output.client, &format!("/admin/v1/{path}"), Some(body)).await?;
    let text =
        |it: &Changed| format!("{}\n{}", done(it.id.as_deref().unwrap_or_default()), receipt(it));
    show(answer, output.json, text).map(|it| warn(&it))
}

fn yes(is: bool) -> String {
    if is { "yes" } else { "no" }.into()
}

pub(crate) async fn nodes(command: Nodes) -> Result<(), CliError> {
    match command {
        Nodes::Ls(output) => {
            let row = |it: &NodeRow| {
                vec![
                    format!("{:.8}", it.id),
                    it.state.clone(),
                    yes(it.issuer),
                    cell(it.address.as_ref()),
                ]
            };
            let text = |it: &NodeList| {
                table(&["node", "state", "issuer", "address"], it.nodes.iter().map(row), 0..0)
            };
            show(call(&output.client, "/admin/v1/nodes", None).await?, output.json, text).map(drop)
        }
        Nodes::Remove { id, output } => {
            change(&output, "nodes/remove", json!(Named { id }), |id| {
                format!("node {id:.8} is removed")
            })
            .await
        }
    }
}

pub(crate) async fn rotate(output: &StatusArgs) -> Result<(), CliError> {
    let done = "the keys are replaced and all join tokens have ended; check `dynamo-node nodes ls` for strangers";
    change(output, "rotate", json!({}), |_| done.into()).await
}

fn token_row(it: &TokenRow) -> Vec<String> {
    let admitted: Vec<_> = it.admitted.iter().map(|node| format!("{node:.8}")).collect();
    let used = format!("{} of {}", admitted.len(), it.uses);
    let admitted = cell((!admitted.is_empty()).then(|| admitted.join(",")));
    vec![it.serial.clone(), it.state.clone(), it.expires.clone(), yes(it.issuer), used, admitted]
}

pub(crate) async fn token(args: TokenArgs) -> Result<(), CliError> {
    match (args.command, args.out.filter(|out| out.as_os_str() != "-")) {
        (Some(Tokens::Ls(output)), _) => {
            let heads = ["serial", "state", "expires", "issuer", "used", "admitted"];
            let text = |it: &TokenList| table(&heads, it.tokens.iter().map(token_row), 0..0);
            show(call(&output.client, "/admin/v1/tokens", None).await?, output.json, text).map(drop)
        }
        (Some(Tokens::Revoke { serial, output }), _) => {
            change(&output, "tokens/revoke", json!(Named { id: serial }), |id| {
                format!("token {id} is revoked")
            })
            .await
        }
        (None, None) => {
            Err(CliError::usage("a token is secret and is not printed", "give --out a file name"))
        }
        (None, Some(out)) => {
            // Tried first, so that no token is listed that nobody has.
            write_secret(&out, "", false)?;
            let _ = std::fs::remove_file(&out);
            let body =
                json!(TokenRequest { hours: args.hours, uses: args.uses, issuer: args.issuer });
            let Token { token, serial } =
                typed(call(&args.output.client, "/admin/v1/token", Some(body)).await?)?;
            write_secret(&out, &token, false)?;
            if args.output.json {
                print(json!({ "serial": serial }));
                return Ok(());
            }
            print(format_args!("token written to {}", out.display()));
            if !serial.is_empty() {
                eprintln!("its serial is {serial}");
            }
            Ok(())
        }
    }
}
