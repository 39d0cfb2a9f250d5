//! Engines that crash or hang over a prompt.

use crate::kit::{Cluster, eventually, mock};
use crate::prompts::words;
use crate::stream::{body, chat};
use serde_json::{Value, json};

async fn with_a_fault(fault: &str, folder: &tempfile::TempDir) -> Cluster {
    let script = folder.path().join("script.toml");
    let answer =
        format!("[[answer]]\nprompt_contains = \"Poison\"\nfault = \"{fault}\"\nchunks = [\"\"]\n");
    std::fs::write(&script, answer).unwrap();
    Cluster::mixed(vec![mock(&format!("script = {script:?}"))]).await
}

async fn engine(cluster: &Cluster) -> Value {
    cluster.get(0, "/admin/v1/status").await["engines"][0].clone()
}

#[tokio::test]
async fn a_prompt_that_crashes_the_engine_is_found_and_refused_while_others_finish() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = with_a_fault("crash", &folder).await;
    let (whole, _) = chat(&cluster, "Hello", 400, json!({})).await.said().await;
    let cached = cluster.call(0, &words(1, 200));
    cluster.answer(&cached).await;
    let mut bystander = chat(&cluster, "Hello", 400, json!({})).await;
    bystander.content().await;
    let bystander = tokio::spawn(bystander.said());
    for _ in 0..2 {
        let poison = body(&cluster, "Poison", 8, false);
        let (status, error) = cluster.post(0, "/v1/chat/completions", &poison).await;
        assert_eq!(status, 400, "{error}");
        assert!(error.to_string().contains("three engine crashes"), "{error}");
        eventually("the engine is back", async || {
            (engine(&cluster).await["state"] == "up").then_some(())
        })
        .await;
        assert_eq!(engine(&cluster).await["deaths"], 3);
    }
    let (said, route) = bystander.await.unwrap();
    assert_eq!((said, &route["resumed"][0]["cause"]), (whole, &json!("engine_crashed")));
    let again = cluster.answer(&cached).await.cached;
    assert!(again.gpu == 0 && again.dram > 0, "{again:?}");
    cluster.is_idle().await;
}

#[tokio::test]
async fn an_engine_that_hangs_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = with_a_fault("hang", &folder).await;
    let poison = cluster.http.post(cluster.url(0, "/v1/chat/completions"));
    let poison = tokio::spawn(poison.json(&body(&cluster, "Poison", 8, false)).send());
    cluster.serving().await;
    let waiting = cluster.call(0, "Hello");
    let give_up = async {
        eventually("it is given up", async || {
            (engine(&cluster).await["deaths"] == 1).then_some(())
        })
        .await;
        poison.abort();
    };
    tokio::join!(cluster.answer(&waiting), give_up);
    assert!(engine(&cluster).await["last_failure"].as_str().unwrap().contains("step"));
    cluster.is_idle().await;
}
