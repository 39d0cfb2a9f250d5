//! The verbs that ask a running node over HTTP.

use crate::cli::args::{ClientArgs, DrainArgs, StatusArgs, TokenArgs, WhyMissArgs};
use common::CliError;
use common::address;
use common::files::{self, write_secret};
use common::print::print;
use reqwest::Method;
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;

/// Largest request body that is read from a file. The node has its own limit.
const REQUEST_MAX: u64 = 256 << 20;
const CHECK_NODE: &str =
    "check that --node names the node's HTTP listener, or its admin listener if it has one";

/// A path with those of the fields that are set as its query.
pub(crate) fn with_query(path: &str, fields: &Value) -> String {
    let fields = fields
        .as_object()
        .into_iter()
        .flatten()
        .filter_map(|(key, value)| Some((key, value.as_str()?)));
    let url = reqwest::Url::parse_with_params("http://node", fields);
    format!("{path}?{}", url.as_ref().ok().and_then(reqwest::Url::query).unwrap_or_default())
}

pub(crate) async fn call(
    args: &ClientArgs,
    path: &str,
    body: Option<Value>,
) -> Result<Value, CliError> {
    send(args, if body.is_some() { Method::POST } else { Method::GET }, path, body).await
}

async fn send(
    args: &ClientArgs,
    method: Method,
    path: &str,
    body: Option<Value>,
) -> Result<Value, CliError> {
    let (path, query) =
        path.split_once('?').map_or((path, None), |(path, query)| (path, Some(query)));
    let mut url = address::http_url(&args.node, path)
        .map_err(|why| CliError::new(format!("--node is not an address: {why}"), CHECK_NODE))?;
    url.set_query(query);
    let node = url.origin().ascii_serialization();
    let client = common::http::with_key(args.admin_key_file.as_deref())?;
    let mut request = client.request(method, url).timeout(Duration::from_secs(10));
    if let Some(body) = &body {
        request = request.json(body);
    }
    let silent = |error: reqwest::Error| {
        let mut cause: &dyn std::error::Error = &error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        CliError::new(
            format!("no node answers at {node}: {cause}"),
            format!("start one with `dynamo-node start`, or {CHECK_NODE}"),
        )
    };
    let answer = request.send().await.map_err(silent)?;
    let status = answer.status();
    let text = answer.text().await.map_err(silent)?;
    let value: Value = serde_json::from_str(&text).unwrap_or_default();
    if status.is_success() && value.is_object() {
        return Ok(value);
    }
    let message = value["error"]["message"].as_str();
    let admin = path.starts_with("/admin");
    let help = match status.as_u16() {
        400 => "correct the request",
        413 => "shorten the request, or raise the limit of the node or of the proxy before it",
        401 if !admin => "give a valid API key with --api-key-file",
        403 if admin => "use --admin-key-file, or --node 127.0.0.1:PORT on the node's machine",
        404 if path.ends_with("drain") => {
            "give --node the node's admin listener (--admin) if it has one; release 7366b15 cannot drain"
        }
        404 if admin => CHECK_NODE,
        _ if message.is_none() => CHECK_NODE,
        503 if admin => "try again when the node has printed `ready`",
        _ => "run `dynamo-node status` to check the state of the cluster",
    };
    // Proxies, other servers and older nodes answer in plain text or HTML.
    let start: String = text.chars().filter(|c| !c.is_control()).take(200).collect();
    Err(CliError::new(message.unwrap_or(&format!("{node} answered {status}: {start}")), help))
}

/// A value as text; `-` for one that is unknown or that an older node does not report.
pub(crate) fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

pub(crate) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The lines of `status` about the cluster: its nodes, wire versions and warnings.
fn overview(status: &Value) -> Vec<String> {
    let row = |node: &Value| {
        let engine = |engine: &Value| {
            let (model, load) = (cell(&engine["model"]), &engine["load"]);
            format!("{model} ({} running, {} waiting)", load["running"], load["waiting"])
        };
        let engines: Vec<_> = items(&node["engines"]).map(engine).collect();
        let mark = if node["id"] == status["self"] { "*" } else { "" };
        [
            format!("{:.8}{mark}", cell(&node["id"])),
            cell(&node["state"]),
            cell(&node["http"]),
            cell(&node["incarnation"]),
            cell(&node["blocks"]["gpu"]),
            cell(&node["blocks"]["dram"]),
            cell(&node["blocks"]["nvme"]),
            cell(&node["wire"]),
            cell(&node["address"]),
            if engines.is_empty() { "none".to_owned() } else { engines.join(", ") },
        ]
    };
    let head =
        ["node", "state", "http", "boot", "engine", "dram", "nvme", "wire", "address", "engines"];
    let numbers = 3..=7;
    let mut rows = vec![head.map(String::from)];
    rows.extend(items(&status["nodes"]).map(row));
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let widths: Vec<_> = (0..head.len()).map(width).collect();
    let pad = |(column, text): (usize, &String)| match numbers.contains(&column) {
        true => format!("{text:>0$}  ", widths[column]),
        false => format!("{text:<0$}  ", widths[column]),
    };
    let mut lines = vec![format!("cluster {}", cell(&status["cluster"]))];
    for row in &rows {
        lines.push(row.iter().enumerate().map(pad).collect::<String>().trim_end().to_owned());
    }
    lines
        .push("(* is this node; boot counts starts; engine, dram and nvme count KV blocks, a server's engine by 64 tokens)".into());
    if status["wire"].is_object() {
        let [version, min, level] =
            ["version", "min", "level"].map(|key| cell(&status["wire"][key]));
        lines.push(format!("wire: version {version} (oldest spoken: {min}), site level {level}"));
    }
    for engine in items(&status["engines"]).filter(|engine| !engine["last_failure"].is_null()) {
        let [name, state, deaths, why] =
            ["name", "state", "deaths", "last_failure"].map(|key| cell(&engine[key]));
        let state = if state == "down" { "down, and being restarted".into() } else { state };
        lines.push(format!("engine {name} here: {state}; deaths: {deaths}; last failure: {why}"));
    }
    for engine in items(&status["engines"]) {
        let warn =
            |warning| format!("warning: engine {}: {}", cell(&engine["name"]), cell(warning));
        lines.extend(items(&engine["warnings"]).map(warn));
    }
    lines.extend(items(&status["warnings"]).map(|warning| format!("warning: {}", cell(warning))));
    lines
}

/// `dynamo-node status`
pub(crate) async fn status(args: &StatusArgs) -> Result<(), CliError> {
    let status = call(&args.client, "/admin/v1/status", None).await?;
    if args.json {
        print(format_args!("{status:#}"));
        return Ok(());
    }
    print(overview(&status).join("\n"));
    print(format_args!(
        "index: {} entries, {} bytes",
        status["index"]["entries"], status["index"]["bytes"]
    ));
    if let Some(kinds) = status["records"]["kinds"].as_object() {
        let some = kinds.iter().filter(|(_, held)| held["records"] != 0 || held["deletions"] != 0);
        let kinds = some
            .map(|(kind, held)| format!("; {kind}: {}, {} bytes", held["records"], held["bytes"]));
        let held = &status["records"];
        print(format_args!(
            "records here: {} ({} bytes, {} deletions){}",
            held["records"],
            held["bytes"],
            held["deletions"],
            kinds.collect::<String>()
        ));
    }
    if let Some(blocks) = status["bucket"]["blocks"].as_object() {
        let counts: Vec<_> = blocks
            .iter()
            .map(|(what, count)| format!("{count} {}", what.replace('_', " ")))
            .collect();
        print(format_args!("bucket here: {}", counts.join(", ")));
    }
    let nvme = &status["nvme"];
    if let Some(state) = nvme["state"].as_str() {
        let why = nvme["reason"].as_str().map_or(String::new(), |why| format!(": {why}"));
        print(format_args!(
            "nvme here: {state}{why}, {} I/O, {} of {} slots, {} bytes",
            nvme["io"].as_str().unwrap_or("?"),
            nvme["blocks"],
            nvme["slots"],
            nvme["bytes"],
        ));
    }
    Ok(())
}

/// `dynamo-node ticket`
pub(crate) async fn ticket(args: &ClientArgs) -> Result<(), CliError> {
    let answer = call(args, "/admin/v1/ticket", None).await?;
    print(format_args!("{}", answer["ticket"].as_str().unwrap_or_default()));
    Ok(())
}

/// `dynamo-node token`
pub(crate) async fn token(args: &TokenArgs) -> Result<(), CliError> {
    if args.out.as_os_str() == "-" {
        return Err(CliError::usage(
            "a token is secret and is not printed",
            "give --out a file name",
        ));
    }
    let body = json!({ "hours": args.hours, "uses": args.uses, "issuer": args.issuer });
    let answer = call(&args.client, "/admin/v1/token", Some(body)).await?;
    write_secret(&args.out, answer["token"].as_str().unwrap_or_default(), false)?;
    print(format_args!("token written to {}", args.out.display()));
    Ok(())
}

/// `dynamo-node drain`
pub(crate) async fn drain(args: &DrainArgs) -> Result<(), CliError> {
    let method = if args.cancel { Method::DELETE } else { Method::POST };
    send(&args.client, method, "/admin/v1/drain", None).await?;
    if args.cancel {
        print("serving");
        return Ok(());
    }
    let mut told = Value::Null;
    loop {
        let left = call(&args.client, "/admin/v1/status", None).await?["drain"].take();
        if left.is_null() {
            return Err(CliError::new("the drain was cancelled", "run `dynamo-node drain` again"));
        }
        if left["running"] == 0 && left["relaying"] == 0 {
            print("drained");
            return Ok(());
        }
        if left != told {
            eprintln!(
                "waiting for requests: {} run here, {} entered here",
                left["running"], left["relaying"]
            );
            told = left;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// `dynamo-node leave`
pub(crate) async fn leave(args: &ClientArgs) -> Result<(), CliError> {
    call(args, "/admin/v1/leave", Some(json!({}))).await?;
    print(format_args!("leaving"));
    Ok(())
}

/// `dynamo-node route explain`
pub(crate) async fn explain(args: &ClientArgs, file: &Path, as_json: bool) -> Result<(), CliError> {
    let read = |message: String| {
        CliError::usage(
            message,
            "REQUEST.json must contain a Chat Completions or Messages request body",
        )
    };
    let text = files::read(file, REQUEST_MAX)
        .map_err(|error| read(format!("cannot read {}: {error}", file.display())))?;
    let body: Value = serde_json::from_slice(&text)
        .map_err(|error| read(format!("{} is not JSON: {error}", file.display())))?;
    let answer = call(args, "/admin/v1/route/explain", Some(body)).await?;
    if as_json {
        print(format_args!("{answer:#}"));
    } else {
        print(format_args!("{}", answer["text"].as_str().unwrap_or_default()));
    }
    Ok(())
}

/// `dynamo-node why-miss`
pub(crate) async fn why_miss(args: WhyMissArgs) -> Result<(), CliError> {
    let id = files::unquote(&args.request);
    let id =
        ["chatcmpl-", "cmpl-", "msg_"].iter().find_map(|kind| id.strip_prefix(kind)).unwrap_or(id);
    let plain = id.bytes().all(|byte| byte.is_ascii_hexdigit());
    if id.is_empty() || !plain {
        return Err(CliError::usage(
            format!("{id:?} is not a request id"),
            "give the hexadecimal digits from the response's x-request-id header",
        ));
    }
    let client = ClientArgs { node: args.node, admin_key_file: args.api_key_file };
    let path = format!("/v1/requests/{id}/why-miss");
    let answer = call(&client, &path, None).await?;
    if args.json {
        print(format_args!("{answer:#}"));
        return Ok(());
    }
    print(format_args!("{}", answer["verdict"].as_str().unwrap_or_default()));
    let parting = &answer["first_divergence"];
    if parting.is_object() {
        print(format_args!("  before the divergence: {}", parting["before"]));
        print(format_args!("  after the divergence:  {}", parting["after"]));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// O11
    #[test]
    fn status_shows_addresses_versions_and_warnings_where_a_node_reports_them() {
        let mut status = json!({"cluster": "c", "self": "0123456789", "nodes": [{
            "id": "0123456789", "state": "alive", "http": "http://a:1", "incarnation": 1,
            "blocks": {"gpu": 20, "dram": 300, "nvme": 40000}, "engines": [],
        }]});
        let old = overview(&status);
        assert_eq!(
            old[1..3],
            [
                "node       state  http        boot  engine  dram   nvme  wire  address  engines",
                "01234567*  alive  http://a:1     1      20   300  40000     -  -        none",
            ]
        );
        status["nodes"][0]["address"] = json!("10.0.0.1:7600");
        status["nodes"][0]["wire"] = json!(6);
        status["wire"] = json!({"version": 6, "min": 5, "level": 5});
        status["warnings"] = json!(["this node is alone"]);
        let new = overview(&status);
        assert!(new[2].ends_with("40000     6  10.0.0.1:7600  none"), "{new:?}");
        assert_eq!(
            new[old.len()..],
            ["wire: version 6 (oldest spoken: 5), site level 5", "warning: this node is alone"]
        );
    }
}
