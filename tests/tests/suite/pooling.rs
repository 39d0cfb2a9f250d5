//! `/v1/embeddings` and `/v1/rerank` before fake servers. `servers.rs` and `./dev test vllm models` have real ones.

use crate::engines::{fault, node};
use crate::kit::{Cluster, entry_only, eventually, mock};
use crate::vllm::{engine, signal};
use load::fleet::NodeOptions;
use serde_json::{Value, json};

const EMBED: &str = "/v1/embeddings";
const RERANK: &str = "/v1/rerank";

fn serving(kind: &str, route: &str, name: &str) -> NodeOptions {
    let mut node = node(kind, &format!("--fake-pooling {route}"));
    node.config = node.config.replace("[engine]\n", &format!("[engine]\nserved_name = {name:?}\n"));
    node
}

async fn lists(cluster: &Cluster, models: usize) {
    eventually("the models are listed", async || {
        (cluster.get(0, "/v1/models").await["data"].as_array()?.len() == models).then_some(())
    })
    .await;
}

#[tokio::test]
async fn any_node_embeds_and_reranks_counts_usage_and_names_mistakes() {
    let nodes = vec![mock(""), serving("vllm", EMBED, "e"), serving("sglang", RERANK, "r")];
    let cluster = Cluster::mixed(nodes).await;
    lists(&cluster, 3).await;
    let (_, answer) = cluster
        .post(0, EMBED, &json!({"model": "e", "input": vec!["abc"; 2048], "colour": 1}))
        .await;
    assert_eq!(
        [&answer["data"][2047]["embedding"][255], &answer["usage"]["prompt_tokens"]],
        [3, 6144]
    );
    assert!(answer["model"] == "e" && answer["nvext"]["hints"].to_string().contains("colour"));
    let (_, answer) = cluster
        .post(0, RERANK, &json!({"model": "r", "query": "q", "documents": ["a", {"text": "bc"}]}))
        .await;
    assert_eq!(answer["results"][1]["relevance_score"], 2, "{answer}");
    eventually("the usage is that of the servers", async || {
        cluster.report(0, "usage").to_string().contains("6147").then_some(())
    })
    .await;

    let hello = json!([{"role": "user", "content": "Hello"}]);
    assert_eq!(
        cluster
            .post(1, "/v1/chat/completions", &json!({"messages": hello, "max_tokens": 1}))
            .await
            .0,
        200
    );
    for (path, body, cause) in [
        (EMBED, json!({"model": "e", "input": []}), "empty"),
        (EMBED, json!({"model": "e", "input": ["a", ""]}), "input[1]"),
        (EMBED, json!({"model": "e", "input": vec!["a"; 2049]}), "2048"),
        (EMBED, json!({"model": "e", "input": "a".repeat(5000)}), "too long"),
        (EMBED, json!({"model": "builtin", "input": "a"}), "builtin"),
        (EMBED, json!({"model": "r", "input": "a"}), RERANK),
        (RERANK, json!({"model": "r", "query": "q", "documents": []}), "empty"),
        (RERANK, json!({"model": "r", "documents": ["a"]}), "query"),
        ("/v1/chat/completions", json!({"model": "e", "messages": hello}), "only embeds"),
    ] {
        let (status, error) = cluster.post(0, path, &body).await;
        assert!(status == 400 && error.to_string().contains(cause), "{cause}: {status} {error}");
    }
}

#[tokio::test]
async fn requests_spread_by_load_and_those_of_a_killed_server_are_repeated() {
    let server = serving("vllm", EMBED, "e");
    let cluster = Cluster::mixed(vec![entry_only(), server.clone(), server]).await;
    let stall = async |node, what: &str| fault(&cluster, node, json!({"stall": what})).await;
    tokio::join!(stall(1, "pool"), stall(2, "pool"));
    let ask = async |length: usize| -> Value {
        cluster.post(0, EMBED, &json!({"input": "a".repeat(length)})).await.1
    };
    let killing = async {
        for node in [1, 2] {
            eventually("it has requests", async || {
                (stall(node, "pool").await["stalled"] != 0).then_some(())
            })
            .await;
        }
        signal("KILL", &engine(&cluster, 1).await["pid"]);
        stall(2, "").await;
    };
    let (answers, ()) = tokio::join!(futures::future::join_all((1000..1016).map(ask)), killing);
    for (length, answer) in (1000..).zip(answers) {
        assert_eq!(answer["data"][0]["embedding"][0], length, "{answer}");
    }
}
