//! Engines that run on demand: `engine.idle_s` and `engine.group`.

use crate::command::Bench;
use crate::engines::section;
use crate::kit::{Cluster, entry_only, eventually, with_config};
use crate::prompts::words;
use crate::stream::{body, chat};
use crate::vllm::{FETCHES, are_gone, engine, traces};
use load::fleet::NodeOptions;
use serde_json::{Value, json};

/// A node with a fake vLLM that stops soon.
fn idle(flags: &str) -> NodeOptions {
    let config = format!("{FETCHES}[engine]\nidle_s = 2\n{}", section("vllm", flags));
    NodeOptions { serving: false, ..with_config(&config) }
}

/// Waits until the first node sees a node's engine in this state.
async fn is(cluster: &Cluster, node: usize, state: &str) {
    eventually(&format!("the engine of n{node} is {state}"), async || {
        let view = cluster.view(0, &cluster.id(node)).await;
        (view["standby"][0]["state"] == state && view["engines"] == json!([])).then_some(())
    })
    .await;
}

async fn starts(cluster: &Cluster, node: usize) -> usize {
    std::fs::read_to_string(cluster.fleet.node(node).log_file())
        .unwrap()
        .matches("is needed, and starts")
        .count()
}

#[tokio::test]
async fn an_idle_engine_stops_and_the_next_turn_starts_it_and_is_cached() {
    let (cluster, text) = (Cluster::mixed(vec![entry_only(), idle("")]).await, words(1, 400));
    let first = cluster.answer(&cluster.call(0, &text)).await;
    let left = traces(&engine(&cluster, 1).await["pid"]);
    is(&cluster, 1, "standby").await;
    are_gone(&left).await;
    assert_eq!(cluster.get(0, "/v1/models").await["data"][0]["id"], cluster.model);
    assert!(cluster.command(0, "status").stdout.contains("(standby)"));
    assert_eq!(cluster.http.get(cluster.url(1, "/health")).send().await.unwrap().status(), 200);

    let next = cluster.answer(&cluster.call(0, &text)).await;
    assert!(next.token_ids == first.token_ids && next.cached.dram > 300, "{next:?}");
    assert_eq!(engine(&cluster, 1).await["deaths"], 0);
}

#[tokio::test]
async fn a_client_gets_heartbeats_while_an_engine_starts_and_only_one_node_starts_its_engine() {
    let bench = Bench::new();
    let gate = bench.file("gate", "");
    let node = idle(&format!("--fake-load {gate}"));
    let cluster = Cluster::mixed(vec![entry_only(), node.clone(), node]).await;
    tokio::join!(is(&cluster, 1, "standby"), is(&cluster, 2, "standby"));
    std::fs::remove_file(&gate).unwrap();
    let before = starts(&cluster, 1).await + starts(&cluster, 2).await;
    let ask = async |entry| {
        let request = cluster.http.post(cluster.url(entry, "/v1/chat/completions"));
        let mut response = request.json(&body(&cluster, "Hello", 4, true)).send().await.unwrap();
        // The role, and a heartbeat.
        for _ in 0..2 {
            assert!(response.chunk().await.unwrap().unwrap().starts_with(b"data: "));
        }
        response
    };
    let waiting = futures::future::join_all([0, 1, 2].map(ask)).await;
    bench.file("gate", "");
    for response in waiting {
        assert!(response.text().await.unwrap().contains(r#""finish_reason":"length""#));
    }
    assert_eq!(starts(&cluster, 1).await + starts(&cluster, 2).await, before + 1);
}

#[tokio::test]
async fn an_engine_that_does_not_come_up_is_named_and_tried_again() {
    let bench = Bench::new();
    let works = bench.file("works", "");
    let flags = format!("--fake-fail OutOfMemoryError: --fake-fail-once {works}");
    let cluster = Cluster::mixed(vec![entry_only(), idle(&flags)]).await;
    is(&cluster, 1, "standby").await;
    std::fs::remove_file(&works).unwrap();
    let ask =
        async || cluster.post(0, "/v1/chat/completions", &body(&cluster, "Hello", 4, false)).await;
    let (status, error) = ask().await;
    assert!(status == 503 && error.to_string().contains("did not start"), "{error}");
    assert!(engine(&cluster, 1).await["last_failure"].to_string().contains("OutOfMemoryError"));
    eventually("it serves again", async || (ask().await.0 == 200).then_some(())).await;
}

#[tokio::test]
async fn engines_of_a_group_take_turns_and_never_run_together() {
    let engine = |name| {
        format!("[[engine]]\ngroup = \"gpu\"\nserved_name = {name:?}\n{}", section("vllm", ""))
    };
    let cluster = Cluster::mixed(vec![with_config(&["a", "b"].map(engine).concat())]).await;
    let asking = async {
        for model in ["a", "b", "a"] {
            let (said, _) = chat(&cluster, "Hello", 4, json!({"model": model})).await.said().await;
            assert_eq!(said.end, "length", "{model}");
        }
    };
    let watching = eventually("both run", async || {
        let status = cluster.get(0, "/admin/v1/status").await;
        let runs = |it: &Value| it["state"] == "up" || it["state"] == "stopping";
        status["engines"].as_array()?.iter().all(runs).then_some(status)
    });
    tokio::select! {
        () = asking => assert!(starts(&cluster, 0).await >= 2),
        both = watching => panic!("{both}"),
    }
}

#[tokio::test]
async fn a_lasting_queue_starts_one_more_engine() {
    let mock = |idle_s| {
        let config = format!(
            "[engine]\nkind = \"mock\"\nidle_s = {idle_s}\n[engine.mock]\nanswer_tokens = 0\nmax_batch = 1\n"
        );
        NodeOptions { serving: idle_s == 0, ..with_config(&config) }
    };
    let cluster = Cluster::mixed(vec![mock(0), mock(1), mock(1)]).await;
    tokio::join!(is(&cluster, 1, "standby"), is(&cluster, 2, "standby"));
    let mut endless = chat(&cluster, "Hello", 100_000, json!({})).await;
    endless.content().await;
    let _queued = chat(&cluster, "And I?", 4, json!({})).await;
    eventually("another engine runs", async || {
        let nodes = cluster.get(0, "/admin/v1/status").await["nodes"].take();
        (nodes.as_array()?.iter().filter(|it| it["engines"] != json!([])).count() == 2)
            .then_some(())
    })
    .await;
    assert_ne!(cluster.answer(&cluster.call(0, "Next")).await.serving_node, cluster.id(0));
    assert_eq!(starts(&cluster, 1).await + starts(&cluster, 2).await, 1);
}
