//! Images with a fake vLLM or SGLang, whose answers depend on each image. `./dev test vllm models` has a real one.

use crate::command::{Bench, copy_folder};
use crate::kit::{Cluster, entry_only, eventually, with_config};
use crate::models::tiny;
use crate::prompts::words;
use crate::vllm::{FETCHES, fake};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

const CHAT: &str = "/v1/chat/completions";
/// Pixels, and with the fake tokens.
const WIDTH: u32 = 150;

/// An entry node, and so many nodes with a model that sees images.
async fn seeing(kind: &str, nodes: usize) -> (Bench, Cluster) {
    let bench = Bench::new();
    copy_folder(&tiny(), &bench.path("m"));
    let change = |file: &str, change: fn(&mut Value)| {
        let mut content =
            serde_json::from_slice(&std::fs::read(bench.path(file)).unwrap()).unwrap();
        change(&mut content);
        bench.file(file, content.to_string());
    };
    change("m/config.json", |it| {
        (it["vision_config"], it["image_token_id"]) = (json!({}), json!(1022));
    });
    change("m/tokenizer.json", |it| {
        let mut token = it["added_tokens"][0].clone();
        (token["id"], token["content"]) = (json!(1022), json!("<image>"));
        it["added_tokens"].as_array_mut().unwrap().push(token);
    });
    let node = with_config(&format!(
        "{FETCHES}[engine]\nkind = {kind:?}\nmodel = {:?}\nserver.command = [{:?}]\n",
        bench.path("m"),
        fake()
    ));
    let cluster = Cluster::mixed([vec![entry_only()], vec![node; nodes]].concat()).await;
    (bench, cluster)
}

/// The header of a PNG, and some content, in base64.
fn png(width: u32, height: u32, content: &str) -> String {
    let head = b"\x89PNG\r\n\x1a\n\0\0\0\x0dIHDR";
    STANDARD.encode(
        [head, &width.to_be_bytes()[..], &height.to_be_bytes(), content.as_bytes()].concat(),
    )
}

fn url(content: &str) -> String {
    format!("data:image/png;base64,{}", png(WIDTH, 9, content))
}

fn question(urls: &[String]) -> Value {
    let images = urls.iter().map(|url| json!({"type": "image_url", "image_url": {"url": url}}));
    let text = |seed| json!({"type": "text", "text": words(seed, 60)});
    let content: Value = [text(1)].into_iter().chain(images).chain([text(2)]).collect();
    json!({"messages": [{"role": "user", "content": content}], "max_tokens": 6, "temperature": 0})
}

#[tokio::test]
async fn turns_after_an_image_are_shared_and_no_image_gets_the_blocks_of_another() {
    let (_bench, cluster) = seeing("vllm", 2).await;
    let body = |node: usize, image: &str, salt: &str| {
        let mut body = question(&[url("logo"), url(image)]);
        body["nvext"] =
            json!({"target": cluster.id(node), "cache_salt": salt, "extra_fields": ["route"]});
        body
    };
    let ask = async |node, image, salt| {
        let (status, answer) = cluster.post(0, CHAT, &body(node, image, salt)).await;
        assert_eq!(status, 200, "{answer}");
        let count = |path| answer.pointer(path).and_then(Value::as_u64).unwrap();
        let computed =
            count("/usage/prompt_tokens") - count("/usage/prompt_tokens_details/cached_tokens");
        (answer["choices"].clone(), computed, answer["nvext"]["route"]["cached_tokens"].clone())
    };
    let (cat, tokens, _) = ask(1, "cat", "s").await;
    let plain =
        cluster.post(0, CHAT, &question(&[])).await.1["usage"]["prompt_tokens"].as_u64().unwrap();
    assert!(tokens.abs_diff(plain + 2 * u64::from(WIDTH)) < 5, "{tokens} and {plain}");
    eventually("both nodes know the blocks", async || {
        let mut anywhere = body(2, "cat", "s");
        anywhere["nvext"]["target"].take();
        let (_, explained) = cluster.post(2, "/admin/v1/route/explain", &anywhere).await;
        let has_all = |it: &Value| {
            it["estimate"]["computed_tokens"].as_u64() <= Some(64)
                && it["wait_ms"].as_f64() <= Some(0.0)
        };
        explained["candidates"].as_array()?.iter().all(has_all).then_some(())
    })
    .await;
    for (node, source) in [(1, "gpu"), (2, "peer")] {
        let (again, computed, cached) = ask(node, "cat", "s").await;
        assert!(
            again == cat && computed <= 64 && cached[source] == tokens - computed,
            "{again} {cached}"
        );
        let (dog, computed, _) = ask(node, if node == 1 { "dog" } else { "cow" }, "s").await;
        assert!(dog != cat && computed > WIDTH.into() && computed < tokens, "{dog} {computed}");
        assert_eq!(dog, ask(node, if node == 1 { "dog" } else { "cow" }, "cold").await.0);
    }
}

#[tokio::test]
async fn every_api_takes_images_in_messages_and_in_tool_results() {
    for kind in ["vllm", "sglang"] {
        let (_bench, cluster) = seeing(kind, 1).await;
        let bodies = |content: &str| {
            let source = json!({"type": "base64", "media_type": "image/png", "data": png(WIDTH, 9, content)});
            let after = words(3, 80);
            let [chat, input, block] = [
                json!([{"type": "image_url", "image_url": {"url": url(content)}}, {"type": "text", "text": after}]),
                json!([{"type": "input_image", "image_url": url(content)}, {"type": "input_text", "text": after}]),
                json!([{"type": "image", "source": source}, {"type": "text", "text": after}]),
            ];
            let (user, function) = (
                json!({"role": "user", "content": "Look"}),
                json!({"name": "look", "arguments": "{}"}),
            );
            [
                (CHAT, json!({"messages": [{"role": "user", "content": chat}]})),
                (
                    CHAT,
                    json!({"messages": [user, {"role": "assistant", "tool_calls": [{"id": "c", "type": "function", "function": function}]},
                    {"role": "tool", "tool_call_id": "c", "content": chat}]}),
                ),
                ("/v1/responses", json!({"input": [{"role": "user", "content": input}]})),
                (
                    "/v1/responses",
                    json!({"input": [user, {"type": "function_call", "call_id": "c", "name": "look", "arguments": "{}"},
                    {"type": "function_call_output", "call_id": "c", "output": input}]}),
                ),
                ("/v1/messages", json!({"messages": [{"role": "user", "content": block}]})),
                (
                    "/v1/messages",
                    json!({"messages": [user, {"role": "assistant", "content": [{"type": "tool_use", "id": "c", "name": "look", "input": {}}]},
                    {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c", "content": block}]}]}),
                ),
            ]
        };
        let text = async |(path, mut body): (&str, Value)| {
            body[if path == "/v1/responses" { "max_output_tokens" } else { "max_tokens" }] =
                16.into();
            body["model"] = cluster.model.clone().into();
            let (status, answer) = cluster.post(0, path, &body).await;
            let places =
                ["/choices/0/message/content", "/output/0/content/0/text", "/content/0/text"];
            let text = places.iter().find_map(|it| answer.pointer(it)).cloned();
            text.unwrap_or_else(|| panic!("{kind}: {body}: {status} {answer}"))
        };
        for (cat, dog) in bodies("cat").into_iter().zip(bodies("dog")) {
            assert_ne!(text(cat.clone()).await, text(dog).await, "{kind}: {cat:?}");
        }
        let counted = cluster.post(0, "/v1/messages/count_tokens", &bodies("cat")[4].1).await.1;
        assert!(counted["input_tokens"].as_u64() > Some(230), "{counted}");
    }
}

#[tokio::test]
async fn a_bad_image_is_refused_with_its_cause_and_in_a_history_ends_no_session() {
    let (_bench, cluster) = seeing("vllm", 1).await;
    let data = |base64: &str| vec![format!("data:image/png;base64,{base64}")];
    let tiny = format!("data:image/png;base64,{}", png(2, 2, "x"));
    assert_eq!(cluster.post(0, CHAT, &question(&vec![tiny.clone(); 100])).await.0, 200);
    for (urls, cause, ends_session) in [
        (vec![cluster.url(0, "/health")], "fetches nothing", false),
        (data("not*base64"), "base64", false),
        (data(&STANDARD.encode("no image at all")), "damaged", false),
        (data(&png(60_000, 60_000, "x")), "pixels", false),
        (vec![tiny; 257], "256", true),
        (vec![url("cat"); 30], "context", true),
    ] {
        let mut body = question(&urls);
        let (status, error) = cluster.post(0, CHAT, &body).await;
        assert!(status == 400 && error.to_string().contains(cause), "{cause}: {error}");
        let more = [
            json!({"role": "assistant", "content": "Hm"}),
            json!({"role": "user", "content": "Go on"}),
        ];
        body["messages"].as_array_mut().unwrap().extend(more);
        let (status, answer) = cluster.post(0, CHAT, &body).await;
        assert!(
            (status == 400) == ends_session && answer.to_string().contains(cause),
            "{cause}: {answer}"
        );
    }
    let quoted =
        json!({"messages": [{"role": "user", "content": "What is <image>?"}], "max_tokens": 1});
    assert_eq!(cluster.post(0, CHAT, &quoted).await.0, 200);
}
