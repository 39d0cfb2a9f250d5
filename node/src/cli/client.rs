//! Calls to a running node, and printing its answers.

use common::files::path_argument;
use common::print::print;
use common::{CliError, address};
use reqwest::Method;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::path::PathBuf;
use std::time::Duration;

const CHECK_NODE: &str =
    "check that --node names the node's HTTP listener, or its admin listener if it has one";

pub(crate) const DEFAULT_NODE: &str = "http://127.0.0.1:8000";

/// Options of verbs that talk to a running node.
#[derive(clap::Args, Debug, Clone)]
pub(crate) struct ClientArgs {
    /// HTTP address of the node: a URL, HOST:PORT or PORT.
    #[arg(long, env = "DYNAMO_NODE", default_value = DEFAULT_NODE, value_name = "URL")]
    pub(crate) node: String,
    /// File with the node's admin key, for callers that are not on its machine.
    #[arg(long, env = "DYNAMO_ADMIN_KEY_FILE", value_name = "FILE", value_parser = path_argument())]
    pub(crate) admin_key_file: Option<PathBuf>,
}

/// Options of commands that print what a node answers.
#[derive(clap::Args, Debug)]
pub(crate) struct StatusArgs {
    /// Which node to ask.
    #[command(flatten)]
    pub(crate) client: ClientArgs,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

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

pub(crate) async fn send(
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
    // A reload waits for a Python policy to start, and doctor measures each peer.
    let slow = path.ends_with("reload") || path.ends_with("doctor");
    let within = Duration::from_secs(if slow { 300 } else { 10 });
    let mut request = client.request(method, url).timeout(within);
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
            match error.is_timeout() {
                true => "check its machine, or name another member with --node".into(),
                false => format!("start one with `dynamo-node start`, or {CHECK_NODE}"),
            },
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
        400 if admin && !path.ends_with("explain") => {
            "nothing has changed; --help after the command lists its options"
        }
        400 => "correct the request",
        413 => "shorten the request, or raise the limit of the node or of the proxy before it",
        401 if !admin => {
            "give a valid API key with --api-key-file, or an admin key with --admin-key-file"
        }
        403 if admin => "use --admin-key-file, or --node 127.0.0.1:PORT on the node's machine",
        404 if path.ends_with("drain") => {
            "give --node the node's admin listener (--admin) if it has one; release 7366b15 cannot drain"
        }
        404 if path.ends_with("reload") => {
            "give --node the node's admin listener (--admin) if it has one; restart a node of an older release"
        }
        422 if path.ends_with("reload") => {
            "nothing has changed; mend that and run `dynamo-node reload` again"
        }
        404 if ["nodes", "tokens", "rotate", "keys", "tenants", "doctor", "snapshot"]
            .iter()
            .any(|it| path.contains(it)) =>
        {
            "give --node the node's admin listener (--admin) if it has one; an older release lacks this command"
        }
        404 if admin => CHECK_NODE,
        404 if message.is_none() => {
            "give --node the node's HTTP listener (--http), not its admin listener"
        }
        404 => "`dynamo-node top` lists the latest requests",
        409 if admin => "nothing has changed",
        _ if message.is_none() => CHECK_NODE,
        503 if admin => "try again when the node has printed `ready`",
        _ => "run `dynamo-node status` to check the state of the cluster",
    };
    // Proxies, other servers and older nodes answer in plain text or HTML.
    let start: String = text.chars().filter(|c| !c.is_control()).take(200).collect();
    Err(CliError::new(message.unwrap_or(&format!("{node} answered {status}: {start}")), help))
}

pub(crate) fn typed<T: DeserializeOwned>(answer: Value) -> Result<T, CliError> {
    let help = format!("use the dynamo-node of the node's release, and {CHECK_NODE}");
    serde_json::from_value(answer)
        .map_err(|error| CliError::new(format!("the answer cannot be read: {error}"), help))
}

/// Prints an answer as `text`, or as JSON with all fields that the node sent.
pub(crate) fn show<T: DeserializeOwned>(
    answer: Value,
    json: bool,
    text: impl FnOnce(&T) -> String,
) -> Result<T, CliError> {
    let read = typed(answer.clone())?;
    print(if json { format!("{answer:#}") } else { text(&read) });
    Ok(read)
}

/// A value as text; `-` for one that is unknown or that an older node does not report.
pub(crate) fn cell(value: Option<impl ToString>) -> String {
    value.map_or("-".into(), |value| value.to_string())
}
