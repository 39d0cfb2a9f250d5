//! `dynamo-node blocks`

use crate::admin::types::{BlockList, BlockRow, Pending, Pinned, Receipt, Receipts, Which};
use crate::cli::client::{StatusArgs, call, cell, show, with_query};
use common::CliError;
use common::print::table;
use serde::de::DeserializeOwned;
use serde_json::json;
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

fn short(node: &str) -> String {
    format!("{node:.8}")
}

/// The lines about members without an answer, and about caches that are out of reach.
pub(crate) fn caveats(pending: &[Pending], guest_engines: &[String]) -> String {
    let pending = pending.iter().map(|it| format!("\npending: {:.8}: {}", it.node, it.reason));
    let guests = guest_engines.iter().map(|node| {
        format!("\nnot covered: the own cache of the guest engine on {node:.8}; restart that engine to empty it")
    });
    pending.chain(guests).collect()
}

fn sessions(rows: &[BlockRow]) -> String {
    let mut sessions = BTreeMap::<_, ([u64; 4], u32, BTreeSet<_>)>::new();
    for row in rows {
        let owner = [row.tenant.as_ref(), row.session.as_ref()].map(cell);
        let (blocks, tokens, nodes) = sessions.entry(owner).or_default();
        blocks[["gpu", "dram"].iter().take_while(|it| row.tier != **it).count()] +=
            u64::from(row.blocks);
        blocks[3] += u64::from(row.pinned);
        *tokens = row.tokens.max(*tokens);
        nodes.insert(short(&row.node));
    }
    let rows = sessions.into_iter().map(|(owner, (blocks, tokens, nodes))| {
        let numbers =
            [u64::from(tokens)].into_iter().chain(blocks).map(|number| number.to_string());
        owner.into_iter().chain(numbers).chain([Vec::from_iter(nodes).join(",")]).collect()
    });
    table(&["tenant", "session", "tokens", "gpu", "dram", "nvme", "pinned", "nodes"], rows, 0..0)
        + "\n(gpu, dram, nvme and pinned count blocks; shared ones are listed under the first sender; - is no session)"
}

fn details(rows: &[BlockRow]) -> String {
    let heads = [
        "node", "tier", "tenant", "session", "class", "blocks", "tokens", "priority", "pinned",
        "pin_s", "ends_s", "prefix",
    ];
    let row = |row: &BlockRow| {
        vec![
            short(&row.node),
            row.tier.clone(),
            cell(row.tenant.as_ref()),
            cell(row.session.as_ref()),
            row.class.clone(),
            row.blocks.to_string(),
            row.tokens.to_string(),
            cell(row.priority),
            row.pinned.to_string(),
            cell(row.pin_s),
            cell(row.ends_s),
            row.prefix.clone(),
        ]
    };
    table(&heads, rows.iter().map(row), 0..0)
}

fn pinned(it: &Pinned) -> String {
    let pinned = format!("{} blocks are pinned for {} s", it.blocks, cell(it.ttl_s));
    let text = match (it.blocks, it.over_budget) {
        (0, 0) => "no such blocks are cached; `dynamo-node blocks ls` lists them".into(),
        (_, 0) => pinned,
        (_, over) => format!("{pinned}; {over} are over the pin budgets of [kv]"),
    };
    text + &caveats(&it.pending, &[])
}

fn receipt(it: &Receipt) -> String {
    let confirmed: Vec<_> = it.confirmed.iter().map(|node| short(node)).collect();
    let here = it.blocks_here.map(|blocks| {
        format!("\nremoved on the node that was asked: {blocks} blocks, counted in each tier")
    });
    let bucket = it.bucket.iter().map(|state| format!("\nbucket: {state}"));
    let notes = bucket.chain(it.not_covered.iter().map(|what| format!("\nnot covered: {what}")));
    let notes = notes.chain(it.warnings.iter().map(|what| format!("\nwarning: {what}")));
    format!(
        "purge {} of {} at {}\nconfirmed: {}{}{}",
        it.purge.id,
        json!(it.purge.of),
        it.purge.ordered,
        confirmed.join(", "),
        here.unwrap_or_default(),
        caveats(&it.pending, it.guest_engines.as_deref().unwrap_or_default())
    ) + &notes.collect::<String>()
}

fn receipts(answer: &Receipts) -> String {
    let all: Vec<_> = answer.purges.iter().map(receipt).collect();
    if all.is_empty() { "no purges".into() } else { all.join("\n\n") }
}

impl Args {
    async fn list(self, text: fn(&[BlockRow]) -> String) -> Result<(), CliError> {
        let answer =
            call(&self.output.client, &with_query("/admin/v1/blocks", &json!(self.which)), None)
                .await?;
        let text = |list: &BlockList| {
            let left_out = match list.blocks_left_out {
                0 => String::new(),
                blocks => format!("\n{blocks} blocks are left out; name a tenant or session"),
            };
            text(&list.rows) + &caveats(&list.pending, &[]) + &left_out
        };
        show(answer, self.output.json, text).map(drop)
    }

    async fn order<T: DeserializeOwned>(
        self,
        verb: &str,
        text: fn(&T) -> String,
    ) -> Result<(), CliError> {
        let answer =
            call(&self.output.client, &format!("/admin/v1/blocks/{verb}"), Some(json!(self.which)))
                .await?;
        show(answer, self.output.json, text).map(drop)
    }
}

pub(crate) async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::Ls(args) => args.list(sessions).await,
        Command::Show(args) => args.list(details).await,
        Command::Pin { mut args, ttl } => {
            args.which.ttl_s = Some(ttl.as_secs().try_into().unwrap_or(0));
            args.order("pin", pinned).await
        }
        Command::Unpin(args) => {
            let text = |it: &Pinned| {
                format!("{} blocks are unpinned{}", it.blocks, caveats(&it.pending, &[]))
            };
            args.order("unpin", text).await
        }
        Command::Purge(args) => args.order("purge", receipt).await,
        Command::Purges(output) => {
            show(call(&output.client, "/admin/v1/purges", None).await?, output.json, receipts)
                .map(drop)
        }
    }
}
