//! Metrics, the log, `why-miss`, traces and snapshots. `./dev test monitoring` has the real tools that read them.

use crate::command::{Bench, free_ports};
use crate::engines::{fault, node};
use crate::kit::{Cluster, binary, entry_only, eventually, mock, storing};
use crate::prompts::words;
use crate::stream::{body, chat};
use crate::vllm::signal;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

const CHAT: &str = "/v1/chat/completions";
const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const SNAPSHOT: &str = "/admin/v1/snapshot";

/// The sum of a node's series that have this name and all these labels.
async fn total(cluster: &Cluster, name: &str, labels: &[&str]) -> f64 {
    let has_all = |it: &str| {
        it.starts_with(&format!("dynamo_node_{name}{{"))
            && labels.iter().all(|label| it.contains(label))
    };
    cluster.metrics(0).await.iter().filter(|it| has_all(it.0)).map(|it| it.1).sum()
}

async fn send(
    cluster: &Cluster,
    node: usize,
    headers: &[(&str, &str)],
    body: &Value,
) -> reqwest::Response {
    let request = cluster.http.post(cluster.url(node, CHAT)).json(body);
    headers
        .iter()
        .fold(request, |request, (name, value)| request.header(*name, *value))
        .send()
        .await
        .unwrap()
}

fn new_key(cluster: &Cluster, flags: &str) -> String {
    cluster.report(0, &format!("keys add {flags}"))["key"].as_str().unwrap().into()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_request_counts_once_and_has_one_line_however_it_ends() {
    let mut entry = entry_only();
    entry.config =
        "[placement.classes]\neasy = { ttft_ms = 600000 }\nhard = { ttft_ms = 0.001 }\n".into();
    let mut cluster = Cluster::mixed(vec![entry, mock("")]).await;
    let with = |fields: Value| {
        let mut body = body(&cluster, "my secret plan", 5, false);
        body.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        body
    };
    for class in ["easy", "hard"] {
        assert_eq!(
            cluster.post(0, CHAT, &with(json!({"nvext": {"router": {"class": class}}}))).await.0,
            200
        );
    }
    assert_eq!(cluster.post(0, CHAT, &with(json!({"n": 3}))).await.0, 200);
    assert_eq!(cluster.post(0, CHAT, &with(json!({"model": "made up"}))).await.0, 404);
    assert_eq!(cluster.post(0, "/v1/messages", &json!([])).await.0, 400);
    assert_eq!(
        send(&cluster, 0, &[("origin", "https://example.com")], &with(json!({}))).await.status(),
        403
    );
    chat(&cluster, "Hello", 100_000, json!({})).await.content().await;
    let (mut broken, late) = (chat(&cluster, "Hello", 100_000, json!({})).await, with(json!({})));
    broken.content().await;
    cluster.fleet.node_mut(1).kill9().await.unwrap();
    broken.rest().await;
    assert_eq!(cluster.post(0, CHAT, &late).await.0, 503);

    let log = eventually("each has its line", async || {
        Some(std::fs::read_to_string(cluster.fleet.node(0).log_file()).unwrap())
            .filter(|it| it.matches(" request: ").count() == 9)
    });
    let log = log.await;
    assert!(!log.contains("secret plan") && log.contains("unknown_model"), "{log}");
    for (outcome, count) in [
        ("ok", 3),
        ("invalid", 2),
        ("denied", 1),
        ("cancelled", 1),
        ("failed", 1),
        ("unavailable", 1),
        ("limited", 0),
    ] {
        assert_eq!(
            total(&cluster, "http_requests_total", &[&format!("\"{outcome}\"")]).await,
            f64::from(count),
            "{outcome}"
        );
    }
    for (name, labels, sum) in [
        ("request_duration_seconds_count", &[][..], 9.0),
        ("ttft_seconds_count", &["model=\"builtin\"", "tenant=\"local\""], 5.0),
        ("queue_seconds_bucket", &["le=\"+Inf\""], 5.0),
        ("itl_seconds_count", &["easy"], 4.0),
        ("request_output_tokens_total", &["hard"], 5.0),
        ("slo_requests_total", &["easy", "\"met"], 1.0),
        ("slo_requests_total", &["hard", "missed"], 1.0),
        ("slo_requests_total", &[], 2.0),
        ("http_requests_total", &["made up"], 0.0),
    ] {
        assert_eq!(total(&cluster, name, labels).await, sum, "{name} {labels:?}");
    }
}

#[tokio::test]
async fn a_log_that_nobody_reads_holds_up_no_request() {
    let (bench, ports) = (Bench::new(), free_ports());
    let mut command = tokio::process::Command::from(Command::new(binary()));
    command
        .args(format!("start --engine mock {ports} --data-dir").split(' '))
        .arg(bench.path("data"));
    let mut node =
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let ready =
        BufReader::new(node.stdout.take().unwrap()).lines().next_line().await.unwrap().unwrap();
    let (http, url) = (crate::kit::http(), format!("{}{CHAT}", ready.split(' ').nth(1).unwrap()));
    // Several times what a pipe holds.
    for _ in 0..500 {
        assert_eq!(
            http.post(&url).header("x-request-id", "x".repeat(500)).send().await.unwrap().status(),
            400
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn why_miss_takes_either_id_on_any_node_and_shows_text_only_to_the_tenant() {
    let (cluster, bench) = (Cluster::mixed(vec![mock(""), entry_only()]).await, Bench::new());
    let [own, other, admin] =
        ["--tenant a", "--tenant b", "--role admin"].map(|it| new_key(&cluster, it));
    let mut ids = Vec::new();
    for (id, word) in [("first", "apples"), ("turn/2?", "pears")] {
        let headers = [("x-api-key", &*own), ("x-dynamo-session-id", "s"), ("x-request-id", id)];
        let response = send(
            &cluster,
            0,
            &headers,
            &body(&cluster, &format!("{} {word} {}", words(1, 50), words(2, 50)), 5, false),
        )
        .await;
        assert_eq!(response.headers()["x-request-id"], id);
        ids = vec![id.to_owned(), response.headers()["request-id"].to_str().unwrap().to_owned()];
    }
    let node_key =
        std::fs::read_to_string(cluster.fleet.node(1).data_dir().join("admin-key")).unwrap();
    let ask = |id: &str, flag: &str, key: &str| {
        bench.secret("key", key);
        cluster
            .command(1, &format!("why-miss {id} --{flag}-key-file {}", bench.path("key").display()))
    };
    for id in &ids {
        for (flag, key, has_text) in
            [("api", &own, true), ("admin", &admin, false), ("admin", &node_key, false)]
        {
            let told = ask(&format!("{id} --json"), flag, key).stdout;
            assert!(told.contains("diverges") && told.contains("pears") == has_text, "{told}");
        }
        ask(id, "api", &other).refused_with(1, &["not found"]);
    }
    let told = ask(&ids[1][..8], "api", &own).stdout;
    assert!(
        ["Time in ms: prepare", "queue", "prefill", "decode"].iter().all(|it| told.contains(it)),
        "{told}"
    );
}

/// Its address, the spans that it has taken, and the status that it answers with; with 0 it hangs.
async fn collector() -> (String, Arc<Mutex<(Vec<Value>, u16)>>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, state) =
        (listener.local_addr().unwrap().to_string(), Arc::new(Mutex::new((Vec::new(), 200))));
    let shared = state.clone();
    tokio::spawn(async move {
        let mut hanging = Vec::new();
        while let Ok((stream, _)) = listener.accept().await {
            let (mut stream, mut head) = (BufReader::new(stream), String::new());
            while stream.read_line(&mut head).await.unwrap() > 2 {}
            let mut body = vec![
                0;
                head.split("content-length: ")
                    .nth(1)
                    .unwrap()
                    .lines()
                    .next()
                    .unwrap()
                    .parse()
                    .unwrap()
            ];
            stream.read_exact(&mut body).await.unwrap();
            let (batch, status) =
                (serde_json::from_slice::<Value>(&body).unwrap(), shared.lock().unwrap().1);
            match status {
                0 => hanging.push(stream),
                _ => {
                    let spans =
                        batch["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array().unwrap();
                    shared
                        .lock()
                        .unwrap()
                        .0
                        .extend(spans.iter().filter(|_| status == 200).cloned());
                    let answer = format!(
                        "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"
                    );
                    stream.write_all(answer.as_bytes()).await.unwrap();
                }
            }
        }
    });
    (address, state)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_trace_has_the_fetch_and_the_move_and_a_collector_that_fails_holds_up_nothing() {
    let (address, collected) = collector().await;
    let mut entry = entry_only();
    entry.config = format!("[otlp]\nendpoint = {address:?}\n");
    let (mut cluster, text) =
        (Cluster::mixed(vec![entry, storing(""), storing("")]).await, words(1, 200));
    cluster.answer(&cluster.bound(1, &text, "s")).await;
    cluster.would_fetch((0, 2, 1), (&text, "s"), 0.8).await;
    let parent = format!("00-{TRACE}-b7ad6b7169203331-01");
    let mut fetching = body(&cluster, &text, 2, false);
    fetching["nvext"] = json!({"target": cluster.id(2), "cache_salt": "s"});
    assert_eq!(send(&cluster, 0, &[("traceparent", &parent)], &fetching).await.status(), 200);
    cluster.is_idle().await;
    let mut moving = chat(&cluster, "Hello", 60, json!({})).await;
    moving.content().await;
    let serving = cluster.serving().await;
    cluster.fleet.node_mut(serving).kill9().await.unwrap();
    assert_eq!(moving.said().await.0.end, "length");

    let spans = || collected.lock().unwrap().0.clone();
    let moved = eventually("the last trace has come", async || {
        spans().into_iter().find(|it| it["name"] == "move")
    })
    .await;
    let of = |trace: &Value| {
        spans().into_iter().filter(|it| it["traceId"] == *trace).collect::<Vec<_>>()
    };
    let names = |spans: &[Value]| {
        spans.iter().map(|it| it["name"].as_str().unwrap()).collect::<Vec<_>>().join(", ")
    };
    let (fetched, stay) = (of(&TRACE.into()), "queue, prefill, decode");
    assert_eq!(names(&fetched), format!("chat builtin, prepare, route, {stay}, fetch"));
    assert_eq!(
        names(&of(&moved["traceId"])),
        format!("chat builtin, prepare, route, {stay}, move, {stay}")
    );
    assert!(
        fetched[0]["parentSpanId"] == "b7ad6b7169203331"
            && fetched[1..].iter().all(|it| it["parentSpanId"] == fetched[0]["spanId"])
    );
    assert!(
        fetched[6].to_string().contains(&cluster.id(1)[..8])
            && moved.to_string().contains("node_lost")
    );

    let before = spans().len();
    collected.lock().unwrap().1 = 503;
    cluster.answer(&cluster.call(0, "Hello")).await;
    eventually("it warns", async || {
        (total(&cluster, "warnings", &["traces"]).await == 1.0).then_some(())
    })
    .await;
    collected.lock().unwrap().1 = 200;
    eventually("the trace is sent again", async || (spans().len() > before).then_some(())).await;
    collected.lock().unwrap().1 = 0;
    for _ in 0..2 {
        cluster.answer(&cluster.call(0, "Hello")).await;
    }
}

#[tokio::test]
async fn a_clients_traceparent_reaches_the_engine_on_another_node() {
    let (cluster, parent) = (
        Cluster::mixed(vec![entry_only(), node("vllm", "")]).await,
        format!("00-{TRACE}-b7ad6b7169203331-01"),
    );
    assert_eq!(
        send(&cluster, 0, &[("traceparent", &parent)], &body(&cluster, "Hello", 2, false))
            .await
            .status(),
        200
    );
    assert_eq!(fault(&cluster, 1, json!({})).await["traceparent"], parent);
}

#[tokio::test(flavor = "multi_thread")]
async fn any_node_shows_the_whole_cluster_without_text_and_names_a_member_that_hangs() {
    let (cluster, text) =
        (Cluster::mixed(vec![entry_only(), storing(""), storing("")]).await, words(1, 200));
    cluster.answer(&cluster.bound(1, &text, "salt")).await;
    cluster.would_fetch((2, 2, 1), (&text, "salt"), 0.8).await;
    cluster.turn(2, "<script>", &text, json!({})).await;
    let all = eventually("both requests are in the history", async || {
        let all = cluster.get(0, SNAPSHOT).await;
        let steps = all["history"].as_array()?.iter().filter_map(|it| it["requests_s"].as_f64());
        (steps.sum::<f64>() * all["step_s"].as_f64()? == 2.0).then_some(all)
    })
    .await;
    let (last, moved) = (&all["requests"][0], &all["moves"][0]);
    assert!(
        last["session"] == "<script>" && last["prompt_tokens"]["peer"].as_u64() > Some(200),
        "{last}"
    );
    assert!(
        moved["from"] == cluster.id(1)
            && moved["to"] == cluster.id(2)
            && moved["bytes"].as_u64() > Some(0),
        "{moved}"
    );
    assert_eq!([&all["total"]["requests"], &all["classes"][0]["requests"]], [2, 2]);
    assert!(all["tiers"][1]["tenants"]["local"].as_u64() > Some(20), "{}", all["tiers"]);
    assert!(
        all["events"].to_string().contains("admitted") && !all.to_string().contains(&text[..20])
    );

    let console = async |headers: &[(&str, &str)]| {
        let get = |path| {
            headers.iter().fold(cluster.http.get(cluster.url(0, path)), |it, (name, value)| {
                it.header(*name, *value)
            })
        };
        [
            get("/console").send().await.unwrap().status().as_u16(),
            get(SNAPSHOT).send().await.unwrap().status().as_u16(),
        ]
    };
    assert_eq!(
        [console(&[]).await, console(&[("host", "example.com")]).await],
        [[200; 2], [403; 2]]
    );
    cluster.command(0, "top --minutes 7").refused_with(1, &["multiple of 5"]);

    signal("STOP", &cluster.fleet.node(2).pid().into());
    let shown = eventually("it is named", async || {
        Some(cluster.command(0, "top").stdout)
            .filter(|it| it.contains("no figures from") || it.contains("dead"))
    });
    assert!(shown.await.contains("1 requests"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_reference_of_metrics_is_current_and_has_all_that_the_dashboard_and_the_alerts_use() {
    let bench = Bench::new();
    std::fs::create_dir(bench.path("bucket")).unwrap();
    let cluster =
        Cluster::mixed(vec![storing(&format!("[bucket]\nurl = {:?}\n", bench.path("bucket")))])
            .await;
    let text = eventually("the disk is open", async || {
        let text =
            cluster.http.get(cluster.url(0, "/metrics")).send().await.ok()?.text().await.ok()?;
        text.contains("nvme_limit_bytes").then_some(text)
    })
    .await;
    let mut rows = BTreeMap::new();
    for family in text.split("# HELP ").skip(1) {
        let mut lines = family.lines();
        let ((name, help), kind) = (
            lines.next().unwrap().split_once(' ').unwrap(),
            lines.next().unwrap().rsplit(' ').next().unwrap(),
        );
        let labels = lines
            .filter_map(|it| it.split_once('{')?.1.split_once('}'))
            .flat_map(|it| it.0.split(',').filter_map(|it| it.split_once('=')));
        let mut values = BTreeMap::<_, BTreeSet<_>>::new();
        labels.filter(|it| it.0 != "le").for_each(|(label, value)| {
            _ = values.entry(label).or_default().insert(value.trim_matches('"'));
        });
        let label =
            |(label, values): (&str, BTreeSet<&str>)| match Vec::from_iter(values).join(", ") {
                values if values.is_empty() => format!("`{label}`"),
                values => format!("`{label}` ({values})"),
            };
        let (name, labels) = (
            format!("{name}{}", if kind == "counter" { "_total" } else { "" }),
            Vec::from_iter(values.into_iter().map(label)),
        );
        rows.insert(
            name.clone(),
            format!(
                "| `{name}` | {kind} | {} | {} |\n",
                labels.join(", "),
                help.trim_end_matches('.')
            ),
        );
    }
    for file in [
        include_str!("../../../deploy/monitoring/alerts.yml"),
        include_str!("../../../deploy/monitoring/dashboard.json"),
    ] {
        for used in file
            .split(|it: char| !it.is_alphanumeric() && it != '_')
            .filter(|it| it.starts_with("dynamo_node_"))
        {
            assert!(rows.contains_key(used.trim_end_matches("_bucket")), "{used}");
        }
    }
    let head = "# Metrics\n\nWritten from a node's `/metrics` by a test. [Monitoring](../monitoring.md#metrics) explains the labels of requests.\nThe metrics of the bucket and of the NVMe tier's files are there only with these.\n\n\
                | Name | Type | Labels | Meaning |\n|---|---|---|---|\n";
    common::generated::check(
        "metrics.md",
        &format!("{head}{}", rows.into_values().collect::<String>()),
    )
    .unwrap();
}
