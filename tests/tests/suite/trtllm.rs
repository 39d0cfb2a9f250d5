//! TensorRT-LLM, which is a fake here.

use crate::command::ports;
use crate::engines::{Server, compute, holds, warns};
use crate::kit::{Cluster, eventually, http, with_config};
use crate::models::tiny;
use crate::prompts::words;
use crate::stream::{body, chat};
use crate::vllm::{engine, fake};
use serde_json::{Value, json};
use std::process::Command;

struct Behind {
    cluster: Cluster,
    port: u16,
    _server: Server,
}

impl Behind {
    async fn start(words: &[&str]) -> Self {
        let ((port, _), mut command) =
            (ports(), Command::new(fake().with_file_name("fake_trtllm.py")));
        let server =
            Server::listening(command.arg(port.to_string()).arg(tiny()).args(words), port).await;
        let node = with_config(&format!("[engine]\nkind = \"openai\"\nurl = \"{port}\"\n"));
        Self { cluster: Cluster::mixed(vec![node]).await, port, _server: server }
    }

    async fn fault(&self, faults: Value) -> Value {
        let request = http().post(format!("http://127.0.0.1:{}/fake", self.port)).json(&faults);
        request.send().await.unwrap().json().await.unwrap()
    }

    async fn ask(&self, text: &str, more: Value) -> (u16, Value) {
        let mut body = body(&self.cluster, text, 3, false);
        body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        self.cluster.post(0, "/v1/chat/completions", &body).await
    }
}

#[tokio::test]
async fn it_gets_token_ids_priorities_and_grammars_as_far_as_its_version_takes_them() {
    let format = json!({"response_format": {"type": "json_object"}});
    let tools = json!({"tools": [{"type": "function", "function": {"name": "go"}}], "tool_choice": "required"});
    let logprobs = json!({"logprobs": true, "top_logprobs": 1});
    let urgent = json!({"nvext": {"agent_hints": {"priority": 16}, "extra_fields": ["completion_token_ids"]}});

    let new = Behind::start(&[]).await;
    warns(&new.cluster, 0, "4096 tokens are assumed").await;
    assert_eq!(
        new.ask("Hi", urgent.clone()).await.1["nvext"]["completion_token_ids"],
        json!([300, 301, 302])
    );
    assert_eq!(new.fault(json!({})).await["last"]["priority"], 0.75);
    let sent = async || new.fault(json!({})).await["last"]["response_format"]["type"].clone();
    // This model may reason before a chat's answer, which takes a structural tag.
    for more in [&format, &tools] {
        new.ask("Hi in JSON", more.clone()).await;
        assert_eq!(sent().await, "structural_tag");
    }
    let plain = json!({"prompt": "Hi", "max_tokens": 3, "guided_json": {"type": "object"}});
    new.cluster.post(0, "/v1/completions", &plain).await;
    assert_eq!(sent().await, "json");
    let (_, answer) = new.ask("Hi", logprobs.clone()).await;
    let first = &answer["choices"][0]["logprobs"]["content"][0];
    assert_eq!(
        [&first["logprob"], &first["top_logprobs"][0]["token"]],
        [&json!(-0.5), &json!("a")],
        "{answer}"
    );
    let (status, error) = new.ask(&"a1".repeat(1600), json!({})).await;
    assert!(status == 400 && error.to_string().contains("3000"), "{error}");

    let old = Behind::start(&["old"]).await;
    assert_eq!(old.ask("Hi", urgent).await.0, 200);
    for more in [format, tools, logprobs] {
        assert_eq!(old.ask("Hi in JSON", more).await.0, 400);
    }
    for words in ["takes no priorities", "guided_decoding_backend"] {
        warns(&old.cluster, 0, words).await;
    }
}

#[tokio::test]
async fn its_polled_events_tell_of_evictions_and_are_understood_again_after_a_loss() {
    let behind = Behind::start(&[]).await;
    let (cluster, text) = (&behind.cluster, words(1, 300));
    holds(cluster, 0, &text, compute(cluster, 0, &text).await).await;
    behind.fault(json!({"evict": true})).await;
    holds(cluster, 0, &text, 0).await;

    behind.fault(json!({"lose": true})).await;
    compute(cluster, 0, &text).await;
    behind.fault(json!({"lose": false})).await;
    // Only the blocks after those of the lost event are told.
    let longer = format!("{text} {}", words(2, 200));
    holds(cluster, 0, &longer, compute(cluster, 0, &longer).await).await;
    assert_eq!(engine(cluster, 0).await["kv_events"], true);
}

#[tokio::test]
async fn its_own_faults_are_told_from_those_of_a_request() {
    let behind = Behind::start(&[]).await;
    let cluster = &behind.cluster;
    behind.fault(json!({"finish": "timeout"})).await;
    let (said, _) = chat(cluster, "Hi", 5, json!({})).await.said().await;
    assert_eq!((said.end, &said.usage[1]), (json!("length"), &json!(5)), "a cut answer goes on");

    behind.fault(json!({"stream_error": true})).await;
    for _ in 0..4 {
        assert!(behind.ask("Hi", json!({})).await.1.to_string().contains("this request broke"));
    }
    behind.fault(json!({"stream_error": false})).await;
    assert_eq!(
        (behind.ask("Hi", json!({})).await.0, &engine(cluster, 0).await["deaths"]),
        (200, &json!(0))
    );

    behind.fault(json!({"broken": true})).await;
    let (status, error) = behind.ask("Hi", json!({})).await;
    assert!(status >= 500 && error.to_string().contains("shut down"), "{error}");
    behind.fault(json!({"dead": true})).await;
    eventually("it is given up", async || (engine(cluster, 0).await["deaths"] == 1).then_some(()))
        .await;
}
