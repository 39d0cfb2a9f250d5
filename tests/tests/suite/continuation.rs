//! A stream whose node is killed goes on elsewhere as if nothing had happened.

use crate::kit::{Cluster, PATIENCE, entry_only, eventually, mock};
use crate::models::slow;
use crate::prompts::words;
use crate::stream::{Said, chat};
use load::fleet::NodeOptions;
use serde_json::{Value, json};

/// Asks twice, kills the serving node in the middle of the second answer, and compares the two.
async fn across_a_death(cluster: &mut Cluster, text: &str, max_tokens: u32, more: Value) -> Said {
    let (whole, _) = chat(cluster, text, max_tokens, more.clone()).await.said().await;
    cluster.is_idle().await;
    let mut stream = chat(cluster, text, max_tokens, more).await;
    stream.content().await;
    let victim = cluster.serving().await;
    cluster.fleet.node_mut(victim).kill9().await.unwrap();
    let (continued, route) = stream.said().await;
    assert_eq!(continued, whole);

    let [seam] = &route["resumed"].as_array().expect("it was resumed")[..] else {
        panic!("{route}")
    };
    assert_eq!(
        (&seam["cause"], &seam["from_node"]),
        (&json!("node_lost"), &json!(cluster.id(victim)))
    );
    assert_eq!(seam["to_node"], route["serving_node"]);
    let cached = seam["cached_tokens"].as_object().unwrap().values().filter_map(Value::as_u64);
    let known = whole.usage[0].as_u64().unwrap() + seam["after_tokens"].as_u64().unwrap();
    assert_eq!(cached.sum::<u64>() + seam["computed_tokens"].as_u64().unwrap(), known, "{route}");

    cluster.is_idle().await;
    cluster.fleet.node_mut(victim).restart().await.unwrap();
    cluster.fleet.wait_whole(PATIENCE).await.unwrap();
    whole
}

#[tokio::test]
async fn greedy_seeded_penalised_and_constrained_answers_of_a_real_model_are_the_same() {
    let nodes = vec![entry_only(), NodeOptions::default(), NodeOptions::default()];
    let mut cluster = Cluster::start(slow(), nodes).await;
    let schema =
        json!({"type": "array", "items": {"enum": ["ab", "cd"]}, "minItems": 40, "maxItems": 40});
    let format = json!({"type": "json_schema", "json_schema": {"name": "it", "schema": schema}});
    let text = words(1, 30);
    across_a_death(&mut cluster, &text, 150, json!({})).await;
    let sampled = json!({"temperature": 1, "seed": 7, "frequency_penalty": 0.5, "logprobs": true});
    assert!(!across_a_death(&mut cluster, &text, 150, sampled).await.logprobs.is_empty());
    // The bias keeps the model from reasoning first.
    let (_, opening) = cluster.post(0, "/tokenize", &json!({"prompt": "["})).await;
    let bias = json!({opening["tokens"][0].to_string(): 100});
    let constrained =
        json!({"temperature": 1, "seed": 7, "response_format": format, "logit_bias": bias});
    let said = across_a_death(&mut cluster, &text, 600, constrained).await;
    assert_eq!(serde_json::from_str::<Vec<String>>(&said.text).unwrap().len(), 40);
}

#[tokio::test]
async fn tool_calls_and_stop_strings_hold_over_the_seam() {
    let folder = tempfile::tempdir().unwrap();
    let script = folder.path().join("script.toml");
    let answers = r#"
        [[answer]]
        prompt_contains = "Call"
        pace_ms = 1500
        chunks = ["I look.<tool_", 'call>{"name": "look", "arguments": {"at":1}}</tool_call>']
        [[answer]]
        pace_ms = 1500
        chunks = ["One ST", "OP two"]
    "#;
    std::fs::write(&script, answers).unwrap();
    let node = mock(&format!("script = {script:?}"));
    let mut cluster = Cluster::mixed(vec![entry_only(), node.clone(), node]).await;
    let tools = json!({"tools": [{"type": "function", "function": {"name": "look"}}]});
    let said = across_a_death(&mut cluster, "Call", 200, tools).await;
    assert_eq!((&*said.text, said.end), (r#"I look.look{"at":1}"#, json!("tool_calls")));
    let said = across_a_death(&mut cluster, "Count", 200, json!({"stop": ["STOP"]})).await;
    assert_eq!((&*said.text, said.end), ("One ", json!("stop")));
}

#[tokio::test]
async fn a_stream_waits_for_a_node_when_both_candidates_die() {
    let mut cluster = Cluster::mixed(vec![entry_only(), mock(""), mock("")]).await;
    let (whole, _) = chat(&cluster, "Hello", 300, json!({})).await.said().await;
    let mut stream = chat(&cluster, "Hello", 300, json!({})).await;
    stream.content().await;
    for node in [1, 2] {
        cluster.fleet.node_mut(node).kill9().await.unwrap();
    }
    cluster.fleet.node_mut(2).restart().await.unwrap();
    assert_eq!(stream.said().await.0, whole);
    cluster.is_idle().await;
}

#[tokio::test]
async fn a_context_that_only_the_dead_node_could_hold_ends_with_its_length() {
    let mut cluster = Cluster::mixed(vec![entry_only(), mock(""), mock("kv_tokens = 256")]).await;
    let mut stream = chat(&cluster, &words(1, 200), 5000, json!({})).await;
    stream.content().await;
    cluster.fleet.node_mut(1).kill9().await.unwrap();
    let (said, _) = stream.said().await;
    assert_eq!((said.end, &said.usage[1]), (json!("length"), &json!(said.text.len())));
    cluster.is_idle().await;
}

#[tokio::test]
async fn a_client_that_leaves_while_the_next_attempt_opens_leaves_nothing_behind() {
    // The next attempt spends seconds in its prefill.
    let slow = mock("[engine.mock.timing]\nprefill_base_ms = 3000.0");
    let mut cluster = Cluster::mixed(vec![entry_only(), mock(""), slow]).await;
    cluster.post(2, "/admin/v1/drain", &json!({})).await;
    cluster.sees(0, &cluster.id(2), "draining").await;
    let mut stream = chat(&cluster, "Hello", 50_000, json!({})).await;
    stream.content().await;
    cluster.fleet.node_mut(1).kill9().await.unwrap();
    cluster.http.delete(cluster.url(2, "/admin/v1/drain")).send().await.unwrap();
    assert_eq!(cluster.serving().await, 2);
    drop(stream);
    eventually("the lease ends", async || (cluster.leases(2).await == 0.0).then_some(())).await;
    cluster.is_idle().await;
}
