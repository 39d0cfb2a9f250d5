//! `dynamo-node blocks`

use crate::admin::blocks::Which;
use crate::cli::args::StatusArgs;
use crate::cli::client::{call, cell, items, with_query};
use common::CliError;
use common::print::{print, table};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    output: StatusArgs,
}

/// The cached blocks of the whole cluster.
#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// List the sessions and how many blocks each tier has of them.
    Ls(Args),
    /// Show blocks by node, tier and class, with their claims.
    Show(Args),
    /// Keep blocks, as far as the pin budgets reach.
    Pin {
        #[command(flatten)]
        args: Args,
        /// For how long, such as 90s, 5m or 2h.
        #[arg(long, default_value = "1h", value_name = "TIME")]
        ttl: jiff::SignedDuration,
    },
    /// End the pins of blocks.
    Unpin(Args),
    /// Remove blocks from all nodes and the bucket for good, and print a receipt.
    Purge(Args),
    /// Show which nodes have confirmed each purge.
    Purges(StatusArgs),
}

fn short(node: &Value) -> String {
    format!("{:.8}", cell(node))
}

/// The lines about members without an answer, and about caches that are out of reach.
pub(crate) fn caveats(answer: &Value) -> String {
    let pending = items(&answer["pending"])
        .map(|it| format!("\npending: {}: {}", short(&it["node"]), cell(&it["reason"])));
    let guests = items(&answer["guest_engines"]).map(|node| {
        format!("\nnot covered: the own cache of the guest engine on {}; restart that engine to empty it", short(node))
    });
    let left_out = answer["blocks_left_out"].as_u64().filter(|blocks| *blocks > 0);
    let left_out =
        left_out.map(|blocks| format!("\n{blocks} blocks are left out; name a tenant or session"));
    pending.chain(guests).chain(left_out).collect()
}

fn sessions(answer: &Value) -> String {
    let mut sessions = BTreeMap::<_, ([u64; 4], u64, BTreeSet<_>)>::new();
    for row in items(&answer["rows"]) {
        let (blocks, tokens, nodes) =
            sessions.entry([&row["tenant"], &row["session"]].map(cell)).or_default();
        let (number, tier) = (
            |key: &str| row[key].as_u64().unwrap_or(0),
            ["gpu", "dram"].iter().take_while(|it| row["tier"] != **it),
        );
        blocks[tier.count()] += number("blocks");
        blocks[3] += number("pinned");
        *tokens = number("tokens").max(*tokens);
        nodes.insert(short(&row["node"]));
    }
    let rows = sessions.into_iter().map(|(owner, (blocks, tokens, nodes))| {
        let numbers = [tokens].into_iter().chain(blocks).map(|number| number.to_string());
        owner.into_iter().chain(numbers).chain([Vec::from_iter(nodes).join(",")]).collect()
    });
    table(&["tenant", "session", "tokens", "gpu", "dram", "nvme", "pinned", "nodes"], rows, 0..0)
        + "\n(gpu, dram, nvme and pinned count blocks; shared ones are listed under the first sender; - is no session)"
}

fn details(answer: &Value) -> String {
    let keys = [
        "node", "tier", "tenant", "session", "class", "blocks", "tokens", "priority", "pinned",
        "pin_s", "ends_s", "prefix",
    ];
    let row = |row: &Value| {
        keys.map(|key| if key == "node" { short(&row[key]) } else { cell(&row[key]) }).into()
    };
    table(&keys, items(&answer["rows"]).map(row), 0..0)
}

fn pinned(answer: &Value) -> String {
    match (answer["blocks"].as_u64(), answer["over_budget"].as_u64()) {
        (Some(0), Some(0)) => {
            "no such blocks are cached; `dynamo-node blocks ls` lists them".into()
        }
        (_, Some(0)) => format!("{} blocks are pinned for {} s", answer["blocks"], answer["ttl_s"]),
        _ => format!(
            "{} blocks are pinned for {} s; {} are over the pin budgets of [kv]",
            answer["blocks"], answer["ttl_s"], answer["over_budget"]
        ),
    }
}

fn receipt(it: &Value) -> String {
    let confirmed: Vec<_> = items(&it["confirmed"]).map(short).collect();
    format!(
        "purge {} of {} at {}\nconfirmed: {}",
        cell(&it["id"]),
        it["of"],
        cell(&it["ordered"]),
        confirmed.join(", ")
    )
}

fn receipts(answer: &Value) -> String {
    let all: Vec<_> = items(&answer["purges"]).map(|it| receipt(it) + &caveats(it)).collect();
    if all.is_empty() { "no purges".into() } else { all.join("\n\n") }
}

pub(crate) async fn run(command: Command) -> Result<(), CliError> {
    let get = |args: Args| (with_query("/admin/v1/blocks", &json!(args.which)), None, args.output);
    let post = |verb, args: Args| {
        (format!("/admin/v1/blocks/{verb}"), Some(json!(args.which)), args.output)
    };
    let ((path, body, output), text): (_, fn(&Value) -> String) = match command {
        Command::Ls(args) => (get(args), sessions),
        Command::Show(args) => (get(args), details),
        Command::Pin { mut args, ttl } => {
            args.which.ttl_s = Some(ttl.as_secs().try_into().unwrap_or(0));
            (post("pin", args), pinned)
        }
        Command::Unpin(args) => {
            (post("unpin", args), |answer| format!("{} blocks are unpinned", answer["blocks"]))
        }
        Command::Purge(args) => (post("purge", args), |it| {
            format!(
                "{}\nremoved on the node that was asked: {} blocks",
                receipt(it),
                it["blocks_here"]
            )
        }),
        Command::Purges(output) => (("/admin/v1/purges".into(), None, output), receipts),
    };
    let answer = call(&output.client, &path, body).await?;
    print(if output.json { format!("{answer:#}") } else { text(&answer) + &caveats(&answer) });
    Ok(())
}
