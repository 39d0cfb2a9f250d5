//! Fields of other servers on real engines, and what a node does when it is full.

use crate::kit::{Cluster, entry_only, eventually, mock};
use crate::models::tiny;
use crate::stream::{body, chat};
use load::fleet::NodeOptions;
use serde_json::{Value, json};
use std::time::Duration;

/// The response to a chat of at most 40 tokens.
async fn ask(cluster: &Cluster, more: Value) -> Value {
    let mut body = body(cluster, "Hi", 40, false);
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    let (status, answer) = cluster.post(0, "/v1/chat/completions", &body).await;
    assert_eq!(status, 200, "{answer}");
    answer
}

/// For an engine that runs the tiny model.
pub(crate) async fn lengths_and_forms_act(cluster: &Cluster) {
    // It would stop at once.
    let length = async |mut more: Value| {
        more["logit_bias"] = json!({"2": 100});
        let answer = ask(cluster, more).await;
        assert_eq!(answer["nvext"]["hints"], Value::Null);
        answer["usage"]["completion_tokens"].as_u64().unwrap()
    };
    assert_eq!(length(json!({})).await, 1);
    assert_eq!(length(json!({"min_tokens": 7})).await, 8);
    assert_eq!(length(json!({"ignore_eos": true})).await, 40);
    assert_eq!(length(json!({"ignore_eos": true, "min_tokens": 40})).await, 40);
    for form in [
        json!({"regex": "(Rome|Oslo)!"}),
        json!({"choice": ["Rome!", "Oslo!"]}),
        json!({"grammar": "root ::= city \"!\"\ncity ::= \"Rome\" | \"Oslo\""}),
    ] {
        // The bias bans `<think>` and `<`: the tiny model would open its reasoning and never close it.
        let more = json!({"structured_outputs": form, "logit_bias": {"1020": -100, "30": -100}});
        let answer = ask(cluster, more).await;
        let said = answer["choices"][0]["message"]["content"].as_str().unwrap();
        assert!(["Rome!", "Oslo!"].contains(&said), "{form}: {answer}");
    }
}

#[tokio::test]
async fn lengths_and_forms_act_on_the_embedded_engine_of_another_node() {
    let cluster = Cluster::start(&tiny(), vec![entry_only(), NodeOptions::default()]).await;
    lengths_and_forms_act(&cluster).await;
    let listed = &ask(&cluster, json!({"mirostat": 2})).await["nvext"]["hints"][0];
    assert_eq!([&listed["hint"], &listed["outcome"]], ["mirostat", "rejected"]);
}

#[tokio::test]
async fn an_alias_with_a_wildcard_serves_every_name_that_it_matches() {
    let config = "[engine]\nkind = \"mock\"\naliases = [\"claude-*\"]\n";
    let cluster = Cluster::start(&tiny(), vec![crate::kit::with_config(config)]).await;
    for (model, status) in [("claude-sonnet-5", 200), ("gpt-5", 404)] {
        let body = json!({"model": model, "prompt": "Hi", "max_tokens": 1});
        assert_eq!(cluster.post(0, "/v1/completions", &body).await.0, status);
    }
}

#[tokio::test]
async fn a_request_that_would_outlast_its_timeout_is_refused_and_one_that_leaves_is_counted() {
    let slow = mock("max_batch = 1\n[engine.mock.timing]\ndecode_min_ms = 200.0");
    let cluster = Cluster::start(&tiny(), vec![entry_only(), slow]).await;
    let mut running = chat(&cluster, "Hi", 3000, json!({})).await;
    running.content().await;
    let refused = eventually("a request is refused", async || {
        let request = cluster.http.post(cluster.url(0, "/v1/chat/completions"));
        let request = request.header("x-stainless-timeout", "1").timeout(Duration::from_secs(1));
        request.json(&body(&cluster, "Hello", 5, false)).send().await.ok()
    })
    .await;
    assert_eq!(refused.status(), 503);
    assert!(refused.headers().contains_key("retry-after"));
    let before = cluster.metric(0, "requests_cancelled_total").await;
    drop(running);
    eventually("the client that left is counted", async || {
        (cluster.metric(0, "requests_cancelled_total").await > before).then_some(())
    })
    .await;
}
