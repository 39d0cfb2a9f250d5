//! Two nodes, each with its own vLLM: the real one if `DYNAMO_TEST_VLLM` names it, else a fake.

use crate::kit::{Cluster, eventually, with_config};
use crate::models::tiny;
use crate::prompts::words;
use crate::stream::{Stream, body};
use futures::StreamExt;
use load::client::{Call, Dialect, Outcome};
use load::fleet::NodeOptions;
use serde_json::{Value, json};
use std::os::unix::fs::DirEntryExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(crate) fn fake() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/fake_engine.py")
}

fn real() -> Option<String> {
    std::env::var("DYNAMO_TEST_VLLM").ok()
}

/// Fetching is made to look better than computing, which takes no time for the tiny model.
pub(crate) const FETCHES: &str = "[placement]\nassume_prefill_tokens_s = 200.0\n";

fn node(role: &str) -> NodeOptions {
    let (command, more) = match real() {
        Some(vllm) => (vllm, "--dtype float32 --enforce-eager --kv-cache-memory-bytes 16777216"),
        None => (fake().display().to_string(), ""),
    };
    let args: Vec<&str> = ["--max-num-seqs", "4", "--block-size", "64"]
        .into_iter()
        .chain(more.split_whitespace())
        .collect();
    with_config(&format!(
        "{FETCHES}[engine]\nkind = \"vllm\"\nrole = {role:?}\n[engine.server]\ncommand = [{command:?}]\nargs = {args:?}\n\
         env = {{ OMP_NUM_THREADS = \"1\", VLLM_CPU_OMP_THREADS_BIND = \"nobind\", TORCHDYNAMO_DISABLE = \"1\" }}\n"
    ))
}

/// What `status` says of a node's first engine.
pub(crate) async fn engine(cluster: &Cluster, node: usize) -> Value {
    cluster.get(node, "/admin/v1/status").await["engines"][0].clone()
}

/// A gauge of the engine itself.
async fn gauge(cluster: &Cluster, node: usize, name: &str) -> f64 {
    let url = format!("{}metrics", engine(cluster, node).await["url"].as_str().unwrap());
    let text = cluster.http.get(url).send().await.unwrap().text().await.unwrap();
    let line = text.lines().find(|line| line.starts_with(&format!("vllm:{name}{{"))).unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

async fn gauge_is(cluster: &Cluster, node: usize, name: &str, value: f64) {
    eventually(&format!("{name} is {value}"), async || {
        (gauge(cluster, node, name).await == value).then_some(())
    })
    .await;
}

pub(crate) fn signal(name: &str, pid: &Value) {
    assert!(
        std::process::Command::new("kill")
            .args(["-s", name, &pid.to_string()])
            .status()
            .unwrap()
            .success()
    );
}

/// The processes of an engine, and its files in shared memory and in the temporary folder.
pub(crate) fn traces(pid: &Value) -> Vec<PathBuf> {
    let read = |process: &Path, file| {
        String::from_utf8_lossy(&std::fs::read(process.join(file)).unwrap_or_default()).into_owned()
    };
    let mut found = Vec::new();
    for process in std::fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path()) {
        if read(&process, "status").contains(&format!("\nNSpgid:\t{pid}\n")) {
            let (maps, variables) = (read(&process, "maps"), read(&process, "environ"));
            // By inode, because a semaphore is mapped under another name.
            let shared = maps.lines().filter(|it| it.contains(" /dev/shm/"));
            let inodes: Vec<u64> =
                shared.filter_map(|it| it.split(' ').nth(4)?.parse().ok()).collect();
            let files = std::fs::read_dir("/dev/shm").unwrap().flatten();
            found.extend(files.filter(|it| inodes.contains(&it.ino())).map(|it| it.path()));
            found.extend(
                variables
                    .split('\0')
                    .filter_map(|it| it.strip_prefix("TMPDIR="))
                    .map(PathBuf::from),
            );
            // A zombie has none.
            found.push(process.join("cwd"));
        }
    }
    assert!(found.len() > 2, "{found:?}");
    found
}

pub(crate) async fn are_gone(traces: &[PathBuf]) {
    eventually(&format!("{traces:?} are gone"), async || {
        (!traces.iter().any(|it| it.exists())).then_some(())
    })
    .await;
}

/// A stream that never ends by itself.
pub(crate) async fn stream(
    cluster: &Cluster,
    node: usize,
    max_tokens: u32,
    nvext: Value,
) -> Stream {
    let mut body = body(cluster, &words(9, 100), max_tokens, true);
    (body["logit_bias"], body["stream_options"]) =
        (json!({"0": -100, "2": -100}), json!({"include_usage": true}));
    body["nvext"].as_object_mut().unwrap().extend(nvext.as_object().unwrap().clone());
    Stream::open(cluster, node, Dialect::Chat, &body).await
}

pub(crate) async fn the_second_engine_answers_with_the_blocks_of_the_first(cluster: &Cluster) {
    let text = words(1, 500);
    let first = cluster.answer(&cluster.bound(0, &text, "a")).await;
    assert_eq!(first.computed, first.prompt_tokens);
    cluster.would_fetch((1, 1, 0), (&text, "a"), 0.9).await;
    let second = cluster.answer(&cluster.bound(1, &text, "a")).await;
    assert_eq!(
        (&second.token_ids, second.cached.peer + second.computed),
        (&first.token_ids, first.prompt_tokens)
    );
    assert!(second.computed <= 64, "{second:?}");
    assert_eq!(cluster.answer(&cluster.bound(1, &text, "a")).await.cached.gpu, second.cached.peer);
    assert_eq!(cluster.answer(&cluster.bound(1, &text, "other tenant")).await.cached.sum(), 0);
}

async fn priorities_overtake_and_an_abort_frees_its_batch_slot(cluster: &Cluster) {
    let here =
        |priority: i32| json!({"target": cluster.id(0), "agent_hints": {"priority": priority}});
    let mut running =
        futures::future::join_all([0; 4].map(|_| stream(cluster, 0, 3500, here(9)))).await;
    gauge_is(cluster, 0, "num_requests_running", 4.0).await;
    let low = futures::future::join_all([0; 3].map(|_| stream(cluster, 0, 3500, here(-1)))).await;
    gauge_is(cluster, 0, "num_requests_waiting", 3.0).await;
    let high = stream(cluster, 0, 4, here(5)).await;
    gauge_is(cluster, 0, "num_requests_waiting", 4.0).await;
    running.pop();
    assert_eq!(high.said().await.0.usage[1], 4);
    assert!(gauge(cluster, 0, "num_requests_waiting").await >= 2.0, "it waited for the others");
    drop((running, low));
    gauge_is(cluster, 0, "num_requests_running", 0.0).await;
    cluster.is_idle().await;
}

/// More than the engines' pools hold, so blocks come back from DRAM and from the peer.
pub(crate) async fn a_thousand_requests_a_third_of_them_cancelled_get_the_right_answers(
    cluster: &Cluster,
) {
    let call = |n: usize| Call {
        max_tokens: 4,
        ..cluster.bound(n % 2, &words(100 + n as u64 % 61, 150), "b")
    };
    let mut right: Vec<Outcome> = Vec::new();
    for n in 0..61 {
        right.push(cluster.answer(&call(n)).await);
    }
    let ask = async |n: usize| {
        let within =
            Duration::from_millis(if n.is_multiple_of(3) { n as u64 % 40 } else { 600_000 });
        let Ok(answer) = tokio::time::timeout(within, cluster.answer(&call(n))).await else {
            return 0;
        };
        assert_eq!(answer.token_ids, right[n % 61].token_ids, "{answer:?}");
        answer.cached.dram
    };
    let from_dram: Vec<u64> =
        futures::stream::iter(61..1000).map(ask).buffer_unordered(6).collect().await;
    assert!(from_dram.iter().filter(|tokens| **tokens > 0).count() > 100);
    cluster.is_idle().await;
    for node in 0..2 {
        let engine = engine(cluster, node).await;
        assert_eq!(
            (&engine["deaths"], &engine["warnings"], &engine["kv_events"]),
            (&json!(0), &json!([]), &json!(true))
        );
    }
}

/// The fake has no model that could be held to a grammar.
pub(crate) async fn controls_reach_the_engine(cluster: &Cluster) {
    let ask = async |more: Value| {
        let mut body = body(cluster, "Which city? Answer in JSON.", 200, false);
        body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let (status, answer) = cluster.post(0, "/v1/chat/completions", &body).await;
        assert_eq!(status, 200, "{answer}");
        answer["choices"][0].clone()
    };
    let plain = ask(json!({"max_tokens": 20, "logprobs": true, "top_logprobs": 3})).await;
    let first = &plain["logprobs"]["content"][0];
    assert_eq!(
        (&first["logprob"], first["top_logprobs"].as_array().unwrap().len()),
        (&first["top_logprobs"][0]["logprob"], 3)
    );
    let drawn = async |seed: u32| {
        ask(json!({"max_tokens": 20, "temperature": 2, "seed": seed})).await["message"].clone()
    };
    assert!(drawn(1).await == drawn(1).await && drawn(1).await != drawn(2).await);
    assert_ne!(
        ask(json!({"max_tokens": 20, "repetition_penalty": 0.01})).await["message"],
        plain["message"]
    );
    let schema = json!({"type": "object", "properties": {"city": {"enum": ["Rome"]}}, "required": ["city"], "additionalProperties": false});
    let is_rome = |text: &Value| {
        serde_json::from_str::<Value>(text.as_str().unwrap()).ok() == Some(json!({"city": "Rome"}))
    };
    let json = ask(json!({"response_format": {"type": "json_schema", "json_schema": {"name": "it", "schema": schema}}})).await;
    assert!(is_rome(&json["message"]["content"]), "{json}");
    let tools = json!([{"type": "function", "function": {"name": "go", "parameters": schema}}]);
    let called =
        ask(json!({"tools": tools, "tool_choice": "required", "parallel_tool_calls": false})).await;
    assert!(is_rome(&called["message"]["tool_calls"][0]["function"]["arguments"]), "{called}");
    crate::extensions::lengths_and_forms_act(cluster).await;
}

pub(crate) async fn the_stream_of_a_killed_engine_goes_on_and_the_engine_comes_back(
    cluster: &Cluster,
) {
    let mut stream = stream(cluster, 0, 600, json!({})).await;
    stream.content().await;
    let node = cluster.serving().await;
    let (pid, id) = (engine(cluster, node).await["pid"].clone(), cluster.id(node));
    let traces = traces(&pid);
    signal("KILL", &pid);
    eventually("its blocks are gone", async || {
        (cluster.view(1 - node, &id).await["blocks"]["gpu"] == 0).then_some(())
    })
    .await;
    let (said, route) = stream.said().await;
    assert_eq!(
        (said.end, &said.usage[1], &route["serving_node"]),
        (json!("length"), &json!(600), &json!(cluster.id(1 - node)))
    );
    are_gone(&traces).await;
    eventually("it is back", async || {
        cluster.view(node, &id).await["engines"][0].is_object().then_some(())
    })
    .await;
    let again = cluster.answer(&cluster.bound(node, &words(1, 500), "a")).await;
    assert!(again.cached.dram > 0 && again.computed <= 64, "{again:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_engine_computes_the_prompt_that_the_other_answers() {
    let nodes = ["prefill", "decode"].map(node);
    crate::placement::hands_over(&Cluster::start(&tiny(), nodes.into()).await).await;
}

/// One test, because the real engine takes minutes to start.
#[tokio::test(flavor = "multi_thread")]
async fn two_engines_share_blocks_survive_a_kill_and_leave_nothing_behind() {
    let mut cluster = Cluster::start(&tiny(), vec![node("auto"); 2]).await;
    the_second_engine_answers_with_the_blocks_of_the_first(&cluster).await;
    priorities_overtake_and_an_abort_frees_its_batch_slot(&cluster).await;
    if real().is_some() {
        controls_reach_the_engine(&cluster).await;
    }
    a_thousand_requests_a_third_of_them_cancelled_get_the_right_answers(&cluster).await;
    the_stream_of_a_killed_engine_goes_on_and_the_engine_comes_back(&cluster).await;
    a_stopped_and_a_killed_node_leave_nothing_behind(&mut cluster).await;
}

pub(crate) async fn a_stopped_and_a_killed_node_leave_nothing_behind(cluster: &mut Cluster) {
    let [stopped, killed] =
        [traces(&engine(cluster, 0).await["pid"]), traces(&engine(cluster, 1).await["pid"])];
    cluster.fleet.node_mut(1).kill9().await.unwrap();
    cluster.fleet.node(0).terminate().unwrap();
    assert!(cluster.fleet.node_mut(0).wait_exit(crate::kit::PATIENCE).await.unwrap().success());
    assert_eq!(stopped.iter().find(|it| it.exists()), None);
    are_gone(&killed).await;
}
