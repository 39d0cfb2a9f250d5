//! Two nodes, each with its own SGLang: the real one if `DYNAMO_TEST_SGLANG` names it, else a fake.

use crate::engines::{compute, holds, warns};
use crate::kit::{Cluster, eventually, with_config};
use crate::models::tiny;
use crate::prompts::words;
use crate::vllm::{self, FETCHES, engine, fake};
use load::fleet::NodeOptions;
use serde_json::{Value, json};
use std::path::PathBuf;

/// Fewer than the model's context.
const POOL_TOKENS: u64 = 3840;

fn real() -> Option<String> {
    std::env::var("DYNAMO_TEST_SGLANG").ok()
}

fn node(role: &str, flags: &str) -> NodeOptions {
    let command = real().unwrap_or_else(|| fake().display().to_string());
    let args = format!("--max-total-tokens {POOL_TOKENS} --max-running-requests 4 {flags}");
    let args: Vec<&str> = args.split_whitespace().collect();
    with_config(&format!(
        "{FETCHES}[engine]\nkind = \"sglang\"\nrole = {role:?}\n[engine.server]\ncommand = [{command:?}]\nargs = {args:?}\n"
    ))
}

/// The answer's token ids, their log probabilities, and the prompt's cached tokens by source.
async fn complete(
    cluster: &Cluster,
    node: usize,
    prompt: &[u64],
    length: u32,
) -> (Vec<u64>, Value, Value) {
    let nvext =
        json!({"target": cluster.id(node), "extra_fields": ["route", "completion_token_ids"]});
    let mut body =
        json!({"prompt": prompt, "max_tokens": length, "temperature": 0, "nvext": nvext});
    (body["logprobs"], body["logit_bias"]) =
        (json!(real().map(|_| 1)), json!({"0": -100, "2": -100}));
    let (status, mut answer) = cluster.post(node, "/v1/completions", &body).await;
    assert_eq!(status, 200, "{answer}");
    let ids = serde_json::from_value(answer["nvext"]["completion_token_ids"].take()).unwrap();
    (
        ids,
        answer["choices"][0]["logprobs"]["token_logprobs"].clone(),
        answer["nvext"]["route"]["cached_tokens"].take(),
    )
}

fn ids(count: u64, seed: u64) -> Vec<u64> {
    (0..count).map(|at| 10 + (at + seed) * (at + 7 * seed) % 997).collect()
}

/// Waits until a node would load, or has, so many tokens of a prompt.
async fn finds(cluster: &Cluster, node: usize, prompt: &[u64], tokens: u64) {
    eventually(&format!("n{node} finds {tokens} tokens"), async || {
        let (_, explained) =
            cluster.post(node, "/admin/v1/route/explain", &json!({"prompt": prompt})).await;
        let own =
            explained["candidates"].as_array()?.iter().find(|it| it["node"] == cluster.id(node))?;
        let found = prompt.len() as u64 - own["estimate"]["computed_tokens"].as_u64()?;
        (found == tokens && own["wait_ms"].as_f64() <= Some(0.0)).then_some(())
    })
    .await;
}

async fn a_second_turn_loads_prompt_and_answer_from_the_peer_with_equal_log_probabilities(
    cluster: &Cluster,
) {
    let prompt = ids(700, 1);
    let turn = [prompt.clone(), complete(cluster, 0, &prompt, 140).await.0, ids(30, 2)].concat();
    finds(cluster, 1, &turn, 832).await;
    let (loaded, own) =
        (complete(cluster, 1, &turn, 12).await, complete(cluster, 0, &turn, 12).await);
    assert_eq!([&loaded.2["peer"], &own.2["gpu"]], [832, 832]);
    assert_eq!((loaded.0, loaded.1), (own.0, own.1));
}

async fn the_longest_prompt_is_answered_and_a_longer_one_refused(cluster: &Cluster) {
    let context = cluster.get(0, "/v1/models").await["data"][0]["max_model_len"].as_u64().unwrap();
    assert_eq!(context, POOL_TOKENS - 128);
    assert_eq!(complete(cluster, 0, &ids(context - 1, 3), 9).await.0.len(), 1);
    assert_eq!(
        cluster.post(0, "/v1/completions", &json!({"prompt": ids(context, 3)})).await.0,
        400
    );
}

async fn a_purge_drops_its_blocks_from_dram(cluster: &Cluster) {
    cluster.turn(1, "purged", &words(4, 300), json!({})).await;
    let held = async || cluster.held(1, "dram", "purged", "blocks").await;
    eventually("they are claimed", async || (held().await > 0).then_some(())).await;
    cluster.is_idle().await;
    cluster.report(0, "blocks purge --session purged");
    assert_eq!(held().await, 0);
}

async fn only_the_node_may_use_it(cluster: &Cluster) {
    let url = format!("{}flush_cache", engine(cluster, 0).await["url"].as_str().unwrap());
    assert_eq!(cluster.http.post(url).json(&json!({})).send().await.unwrap().status(), 401);
}

/// One test, because the real engine takes minutes to start.
#[tokio::test(flavor = "multi_thread")]
async fn two_engines_share_blocks_survive_a_kill_and_leave_nothing_behind() {
    let mut cluster = Cluster::start(&tiny(), vec![node("auto", ""); 2]).await;
    assert_eq!(cluster.view(0, &cluster.id(0)).await["engines"][0]["load"]["seats"], 4);
    vllm::the_second_engine_answers_with_the_blocks_of_the_first(&cluster).await;
    a_second_turn_loads_prompt_and_answer_from_the_peer_with_equal_log_probabilities(&cluster)
        .await;
    the_longest_prompt_is_answered_and_a_longer_one_refused(&cluster).await;
    a_purge_drops_its_blocks_from_dram(&cluster).await;
    only_the_node_may_use_it(&cluster).await;
    if real().is_some() {
        vllm::controls_reach_the_engine(&cluster).await;
    }
    vllm::a_thousand_requests_a_third_of_them_cancelled_get_the_right_answers(&cluster).await;
    vllm::the_stream_of_a_killed_engine_goes_on_and_the_engine_comes_back(&cluster).await;
    vllm::a_stopped_and_a_killed_node_leave_nothing_behind(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_engine_computes_the_prompt_that_the_other_answers() {
    let nodes = ["prefill", "decode"].map(|role| node(role, ""));
    crate::placement::hands_over(&Cluster::start(&tiny(), nodes.into()).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_model_with_sliding_windows_serves_unshared_and_is_credited_only_where_it_can_go_on() {
    let (folder, mut model, mut flags) = (tempfile::tempdir().unwrap(), tiny(), "--fake-hybrid");
    if let Some(command) = real() {
        let python = PathBuf::from(command).with_file_name("python");
        let mut make = std::process::Command::new(python);
        make.arg(fake().with_file_name("make_hybrids.py")).arg(folder.path()).arg("gemma3");
        assert!(make.status().unwrap().success());
        (model, flags) = (folder.path().join("gemma3"), "");
    }
    let cluster = Cluster::start(&model, vec![node("auto", flags)]).await;
    warns(&cluster, 0, "sliding windows").await;
    let text = words(1, 600);
    let call = load::client::Call { max_tokens: 1, ..cluster.bound(0, &text, "s") };
    let tokens = cluster.answer(&call).await.prompt_tokens;
    holds(&cluster, 0, &text, (tokens - 1) / 64 * 64).await;
    holds(&cluster, 0, &text[..text.len() / 2], 0).await;
    compute(&cluster, 0, &text[..text.len() / 2]).await;
}
