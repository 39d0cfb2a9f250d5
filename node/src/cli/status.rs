//! `dynamo-node status`

use crate::admin::types::{BlockPath, Member, MemberEngine, Status, Wire};
use crate::cli::client::{StatusArgs, call, cell, show};
use common::CliError;
use common::print::table;
use std::collections::BTreeMap;

/// One line for the members whose blocks come in the same way.
fn block_paths(status: &Status) -> Vec<String> {
    let mut ways = BTreeMap::<String, Vec<String>>::new();
    for node in &status.nodes {
        let Some(BlockPath { via, why, .. }) = node.path.as_ref().and_then(|it| it.blocks.as_ref())
        else {
            continue;
        };
        let way = why.as_ref().map_or(via.clone(), |why| format!("{via}, because {why}"));
        ways.entry(way).or_default().push(format!("{:.8}", node.id));
    }
    ways.into_iter()
        .map(|(way, nodes)| format!("blocks from {}: {way}", nodes.join(", ")))
        .collect()
}

/// One line for each site that has gateways.
fn sites(status: &Status) -> impl Iterator<Item = String> {
    let mut sites = BTreeMap::<_, Vec<_>>::new();
    for node in status.nodes.iter().filter(|node| node.gateway) {
        sites.entry((&node.site, &node.hubs)).or_default().push(node.id.clone());
    }
    let list =
        |ids: &[String]| ids.iter().map(|id| format!("{id:.8}")).collect::<Vec<_>>().join(", ");
    sites.into_iter().map(move |((site, hubs), gateways)| {
        let hubs = if hubs.is_empty() { "none".into() } else { list(hubs) };
        format!("site {}: gateways {}; hubs {hubs}", site.escape_debug(), list(&gateways))
    })
}

/// One line for each living member that cannot be dialled, or is in another site and has been used.
fn far_paths(status: &Status) -> impl Iterator<Item = String> {
    status.nodes.iter().filter(|node| node.state == "alive").filter_map(|node| {
        let path = node.path.as_ref()?;
        let way = match (&path.relay, path.no_path) {
            (_, true) => "none, so it gets no requests from here".to_owned(),
            _ if path.via.as_deref() == Some("punched") => "direct, through a hole in NAT".into(),
            (Some(relay), _) if *relay == status.id => "its uplink".into(),
            (Some(relay), _) => format!("through {relay:.8}"),
            _ if matches!(&*node.peering, "link" | "none") => {
                format!("direct, {}", path.via.as_ref()?)
            }
            _ => return None,
        };
        let rtt =
            path.rtt_ms.filter(|_| !path.no_path).map(|ms| format!(", round trip {ms:.0} ms"));
        let rate = path.bandwidth_mb_s.map(|rate| format!(", {rate:.1} MB/s"));
        let measured: String = rtt.into_iter().chain(rate).collect();
        Some(format!("path to {:.8}: {way}{measured}", node.id))
    })
}

/// The cluster's nodes, wire versions and warnings.
fn overview(status: &Status) -> Vec<String> {
    let row = |node: &Member| {
        let engine = |MemberEngine { model, load, .. }: &MemberEngine| {
            format!("{model} ({} running, {} waiting)", load.running, load.waiting)
        };
        let standby = node.standby.iter().map(|it| format!("{} ({})", it.model, it.state));
        let engines: Vec<_> = node.engines.iter().map(engine).chain(standby).collect();
        vec![
            format!("{:.8}{}", node.id, if node.id == status.id { "*" } else { "" }),
            node.state.clone(),
            node.http.clone(),
            node.incarnation.to_string(),
            node.blocks.gpu.to_string(),
            node.blocks.dram.to_string(),
            node.blocks.nvme.to_string(),
            cell(node.wire),
            cell(node.address.as_ref()),
            cell(Some(&node.site).filter(|it| !it.is_empty()).map(|it| it.escape_debug())),
            if engines.is_empty() { "none".to_owned() } else { engines.join(", ") },
        ]
    };
    let heads = [
        "node", "state", "http", "boot", "engine", "dram", "nvme", "wire", "address", "site",
        "engines",
    ];
    let mut lines = vec![
        format!("cluster {}", status.cluster),
        table(&heads, status.nodes.iter().map(row), 3..8),
        "(* is this node; boot counts starts; engine, dram and nvme count KV blocks, a server's engine by 64 tokens)".into(),
    ];
    if let Some(Wire { version, min, level }) = status.wire {
        lines.push(format!("wire: version {version} (oldest spoken: {min}), site level {level}"));
    }
    lines.extend(sites(status));
    lines.extend(far_paths(status));
    lines.extend(block_paths(status));
    for engine in &status.engines {
        let (name, deaths) = (&engine.name, engine.deaths);
        let state = if engine.state == "down" { "down, and being retried" } else { &engine.state };
        let failure =
            |why| format!("engine {name} here: {state}; deaths: {deaths}; last failure: {why}");
        lines.extend(engine.last_failure.iter().map(failure));
        if matches!(state, "loading" | "stopping") {
            lines.push(format!("engine {name} here: {state}"));
        }
        lines.extend(engine.copier().map(|copier| format!("engine {name} here: {copier}")));
        let copier = engine.details.get("connector").map(|it| &it["copier"]);
        let refused = copier.and_then(|it| it["refused"].as_array()).into_iter().flatten();
        lines.extend(
            refused.filter_map(|why| Some(format!("engine {name} here: {}", why.as_str()?))),
        );
        lines.extend(
            engine.warnings.iter().map(|warning| format!("warning: engine {name}: {warning}")),
        );
    }
    lines.extend(status.warnings.iter().map(|warning| format!("warning: {warning}")));
    lines
}

/// What the node that was asked stores.
fn storage(status: &Status) -> Vec<String> {
    let mut lines =
        vec![format!("index: {} entries, {} bytes", status.index.entries, status.index.bytes)];
    if let Some(records) = &status.records {
        let kinds = records.kinds.iter().filter(|(_, it)| it.records > 0 || it.deletions > 0);
        let kinds: String = kinds
            .map(|(kind, it)| format!("; {kind}: {}, {} bytes", it.records, it.bytes))
            .collect();
        let all = &records.all;
        lines.push(format!(
            "records here: {} ({} bytes, {} deletions){kinds}",
            all.records, all.bytes, all.deletions
        ));
    }
    if let Some(bucket) = &status.bucket {
        let counts =
            bucket.blocks.iter().map(|(what, count)| format!("{count} {}", what.replace('_', " ")));
        lines.push(format!("bucket here: {}", counts.collect::<Vec<_>>().join(", ")));
    }
    if let Some(nvme) = &status.nvme {
        let why = nvme.reason.as_ref().map_or(String::new(), |why| format!(": {why}"));
        lines.push(format!(
            "nvme here: {}{why}, {} I/O, {} of {} slots, {} bytes",
            nvme.state, nvme.io, nvme.blocks, nvme.slots, nvme.bytes
        ));
    }
    lines
}

pub(crate) async fn run(args: &StatusArgs) -> Result<(), CliError> {
    let answer = call(&args.client, "/admin/v1/status", None).await?;
    show(answer, args.json, |status| [overview(status), storage(status)].concat().join("\n"))
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn lines(status: &Value) -> Vec<String> {
        let text = overview(&serde_json::from_value(status.clone()).unwrap()).join("\n");
        text.lines().map(String::from).collect()
    }

    #[test]
    fn status_shows_addresses_versions_and_warnings_where_a_node_reports_them() {
        let mut status = json!({"cluster": "c", "self": "0123456789", "nodes": [{
            "id": "0123456789", "state": "alive", "http": "http://a:1", "incarnation": 1,
            "blocks": {"gpu": 20, "dram": 300, "nvme": 40000}, "engines": [],
        }]});
        let old = lines(&status);
        assert_eq!(
            old[1..3],
            [
                "node       state  http        boot  engine  dram   nvme  wire  address  site  engines",
                "01234567*  alive  http://a:1     1      20   300  40000     -  -        -     none",
            ]
        );
        status["nodes"][0]["address"] = json!("10.0.0.1:7600");
        status["nodes"][0]["wire"] = json!(6);
        status["nodes"][0]["site"] = json!("eu");
        status["wire"] = json!({"version": 6, "min": 5, "level": 5});
        status["warnings"] = json!(["this node is alone"]);
        let new = lines(&status);
        assert!(new[2].ends_with("40000     6  10.0.0.1:7600  eu    none"), "{new:?}");
        assert_eq!(
            new[old.len()..],
            ["wire: version 6 (oldest spoken: 5), site level 5", "warning: this node is alone"]
        );
        status["engines"] =
            json!([{"name": "0", "connector": {"copier": {"path": "cuda-kernel", "gb_s": 41.5}}}]);
        assert!(
            lines(&status).contains(&"engine 0 here: copies by cuda-kernel at 41.5 GB/s".into())
        );
    }
}
