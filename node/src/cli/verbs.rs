//! The small commands that ask a running node.

use crate::admin::types::{Status, Ticket};
use crate::cli::args::{DrainArgs, WhyMissArgs};
use crate::cli::client::{ClientArgs, call, send, typed};
use common::CliError;
use common::files;
use common::print::print;
use reqwest::Method;
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;

/// Largest request body that is read from a file. The node has its own limit.
const REQUEST_MAX: u64 = 256 << 20;

/// `dynamo-node ticket`
pub(crate) async fn ticket(args: &ClientArgs) -> Result<(), CliError> {
    let answer = call(args, "/admin/v1/ticket", None).await?;
    print(typed::<Ticket>(answer)?.ticket);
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
    let mut told = None;
    loop {
        let status: Status = typed(call(&args.client, "/admin/v1/status", None).await?)?;
        let Some(left) = status.drain else {
            return Err(CliError::new("the drain was cancelled", "run `dynamo-node drain` again"));
        };
        if left.running == 0 && left.relaying == 0 {
            print("drained");
            return Ok(());
        }
        if told.as_ref() != Some(&left) {
            eprintln!(
                "waiting for requests: {} run here, {} entered here",
                left.running, left.relaying
            );
            told = Some(left);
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
    if id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ') {
        return Err(CliError::usage(
            format!("{id:?} is not a request id"),
            "give the value of the response's x-request-id header",
        ));
    }
    let client = ClientArgs {
        admin_key_file: args.api_key_file.or(args.client.admin_key_file),
        ..args.client
    };
    let escaped = |byte: u8| {
        if byte.is_ascii_alphanumeric() { char::from(byte).into() } else { format!("%{byte:02X}") }
    };
    let path = format!("/v1/requests/{}/why-miss", id.bytes().map(escaped).collect::<String>());
    let answer = call(&client, &path, None).await?;
    if args.json {
        print(format_args!("{answer:#}"));
        return Ok(());
    }
    answer["request"]
        .as_str()
        .filter(|own| *own != id)
        .inspect(|own| print(format_args!("Request {}", own.escape_debug())));
    print(format_args!("{}", answer["verdict"].as_str().unwrap_or_default()));
    let parting = &answer["first_divergence"];
    if parting["before"].is_string() {
        print(format_args!("  before the divergence: {}", parting["before"]));
        print(format_args!("  after the divergence:  {}", parting["after"]));
    }
    if let Some(times) = answer["time_ms"].as_object() {
        let times = times.iter().map(|(stage, ms)| {
            format!("{} {:.1}", stage.escape_debug(), ms.as_f64().unwrap_or_default())
        });
        print(format_args!("Time in ms: {}", times.collect::<Vec<_>>().join(", ")));
    }
    for moved in answer["moves"].as_array().into_iter().flatten() {
        let [from, cause] = ["from", "cause"]
            .map(|it| moved[it].as_str().unwrap_or_default().escape_debug().to_string());
        print(format_args!("It left {from:.8}: {cause}"));
    }
    Ok(())
}
