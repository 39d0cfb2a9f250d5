//! `--engine openai`. The servers here are nodes of other clusters, which speak OpenAI's API too.

use crate::command::{Bench, free_ports};
use crate::kit::{Cluster, entry_only, eventually, mock};
use crate::models::tiny;
use crate::prompts::words;
use crate::stream::{body, chat};
use load::fleet::NodeOptions;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

pub(crate) fn guest(url: &str, model: &str) -> NodeOptions {
    let args = ["--engine", "openai", "--engine-url", url, "--model", model];
    NodeOptions { args: args.map(String::from).into(), ..NodeOptions::default() }
}

/// A folder with the tiny model's tokenizer and template, but no weights and an unknown architecture.
fn text_only() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    crate::command::copy_folder(&tiny(), &folder.path().join("m"));
    std::fs::remove_file(folder.path().join("m/model.safetensors")).unwrap();
    std::fs::write(folder.path().join("m/config.json"), r#"{"model_type": "future"}"#).unwrap();
    folder
}

/// Two servers, and a cluster of an entry node and a node before each.
async fn two_servers(files: &tempfile::TempDir) -> ([Cluster; 2], Cluster) {
    let server = async || Cluster::start(&tiny(), vec![mock("")]).await;
    let servers: [Cluster; 2] = tokio::join!(server(), server()).into();
    let files = files.path().join("m").display().to_string();
    let [a, b] = servers.each_ref().map(|server| guest(&server.url(0, "/v1/"), &files));
    (servers, Cluster::mixed(vec![entry_only(), a, b]).await)
}

#[tokio::test]
async fn a_server_answers_through_its_node_and_gets_the_prompts_that_it_has_cached() {
    let files = text_only();
    let (servers, cluster) = two_servers(&files).await;
    let text = words(1, 300);
    let direct = servers[0].answer(&servers[0].bound(0, &text, "direct")).await;
    let first = cluster.answer(&cluster.call(0, &text)).await;
    assert_eq!((&first.text, &first.finish), (&direct.text, &direct.finish));
    assert_eq!((first.prompt_tokens, first.completion_tokens), (direct.prompt_tokens, 32));
    assert_eq!(first.cached.sum(), 0);
    eventually("its blocks are known", async || {
        (cluster.get(0, "/admin/v1/status").await["index"]["entries"].as_u64()? > 0).then_some(())
    })
    .await;
    for entry in [0, 1, 2] {
        let again = cluster.answer(&cluster.call(entry, &format!("{text} And {entry}?"))).await;
        assert_eq!(again.serving_node, first.serving_node);
        assert!(again.cached.gpu > first.prompt_tokens / 2, "{again:?}");
    }

    let mut endless = chat(&cluster, "Hello", 2000, json!({})).await;
    endless.content().await;
    drop(endless);
    for server in &servers {
        server.is_idle().await;
        assert!(
            server.metrics(0).await["dynamo_node_output_tokens_total"] < 1500.0,
            "it was aborted"
        );
    }
    cluster.is_idle().await;

    for (field, value) in
        [("logprobs", json!(true)), ("response_format", json!({"type": "json_object"}))]
    {
        let mut body = body(&cluster, "Hello in JSON", 8, false);
        body[field] = value;
        let (status, error) = cluster.post(0, "/v1/chat/completions", &body).await;
        assert!(status == 400 && error.to_string().contains("external server"), "{error}");
    }
}

#[tokio::test]
async fn without_the_models_files_a_conversation_returns_to_its_server_and_is_counted_by_it() {
    let server = async || Cluster::start(&tiny(), vec![mock("")]).await;
    let servers: [Cluster; 2] = tokio::join!(server(), server()).into();
    let [a, b] = servers.each_ref().map(|server| guest(&server.url(0, ""), ""));
    let cluster = Cluster::mixed(vec![entry_only(), a, b]).await;
    crate::engines::warns(&cluster, 1, "give --model").await;
    let ask = async |cluster: &Cluster,
                     entry,
                     messages: &serde_json::Value,
                     more: serde_json::Value| {
        let mut body = json!({"messages": messages, "max_tokens": 9, "temperature": 0, "nvext": {"extra_fields": ["route"]}});
        body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        cluster.post(entry, "/v1/chat/completions", &body).await
    };
    let mut messages = json!([{"role": "user", "content": words(1, 600)}]);
    let (_, first) = ask(&cluster, 0, &messages, json!({})).await;
    let (_, direct) = ask(&servers[0], 0, &messages, json!({"cache_salt": "direct"})).await;
    assert_eq!([&first["choices"], &first["usage"]], [&direct["choices"], &direct["usage"]]);
    eventually("its blocks are known", async || {
        (cluster.get(0, "/admin/v1/status").await["index"]["entries"].as_u64()? > 0).then_some(())
    })
    .await;
    for entry in [0, 1, 2] {
        let more =
            [first["choices"][0]["message"].clone(), json!({"role": "user", "content": "And?"})];
        messages.as_array_mut().unwrap().extend(more);
        let (_, next) = ask(&cluster, entry, &messages, json!({})).await;
        assert_eq!(next["nvext"]["route"]["serving_node"], first["nvext"]["route"]["serving_node"]);
        assert!(
            next["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64() > Some(500),
            "{next}"
        );
    }
    let pin = json!({"nvext": {"retention": [{"start": 0, "priority": 0, "duration_ms": 9000}]}});
    let hints = ask(&cluster, 0, &messages, pin).await.1["nvext"]["hints"].to_string();
    assert!(hints.contains("rejected") && hints.contains("takes no pins"), "{hints}");
}

#[tokio::test]
async fn the_stream_of_a_killed_server_goes_on_and_its_node_waits_for_it() {
    let files = text_only();
    let (mut servers, cluster) = two_servers(&files).await;
    let mut stream = chat(&cluster, &words(1, 300), 300, json!({})).await;
    stream.content().await;
    let node = cluster.serving().await;
    servers[node - 1].fleet.node_mut(0).kill9().await.unwrap();
    let (said, route) = stream.said().await;
    assert_eq!((said.end, &said.usage[1]), (json!("length"), &json!(300)));
    assert_eq!(route["serving_node"], cluster.id(3 - node), "{route}");
    let id = cluster.id(node);
    let is = async |serving: bool| {
        let view = cluster.view(0, &id).await;
        (view["engines"][0].is_object() == serving && view["blocks"]["gpu"] == 0).then_some(())
    };
    eventually("the engine and its blocks are gone", async || is(false).await).await;
    servers[node - 1].fleet.node_mut(0).restart().await.unwrap();
    eventually("it is back", async || is(true).await).await;
    cluster.answer(&cluster.bound(node, "Hello", "salt")).await;
}

/// A server that lists a model, and answers every prompt with `status` and the request's head.
async fn failing_server(model: &str, status: u16) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let models = json!({"data": [{"id": model, "max_model_len": 4096}]}).to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = vec![0; 1 << 16];
            let length = stream.read(&mut request).await.unwrap_or(0);
            let request = String::from_utf8_lossy(&request[..length]);
            let (status, body) =
                if request.starts_with("GET") { (200, &*models) } else { (status, &*request) };
            let head = format!(
                "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}",
                body.len()
            );
            let _ = stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await;
        }
    });
    address
}

#[tokio::test]
async fn a_server_that_fails_every_request_is_gone_around_reported_and_its_key_is_not_shown() {
    let (good, bench) = (Cluster::start(&tiny(), vec![mock("")]).await, Bench::new());
    let files = tiny().display().to_string();
    bench.secret("key", "hunter2");
    for status in [500, 503] {
        let mut bad = guest(&failing_server(&good.model, status).await, &files);
        bad.config = format!("[engine.server]\nkey_file = {:?}\n", bench.path("key"));
        let cluster = Cluster::mixed(vec![bad, guest(&good.url(0, ""), &files)]).await;
        let failure = eventually("it is reported", async || {
            cluster.answer(&cluster.call(0, "Hello")).await;
            let error =
                cluster.client.call(&cluster.bound(0, "Hello", "salt")).await.error.unwrap();
            assert!(!error.to_string().contains("hunter2"), "{error}");
            let status = cluster.get(0, "/admin/v1/status").await;
            status["engines"][0]["last_failure"].as_str().map(str::to_owned)
        });
        assert!(failure.await.contains("in a row"));
        let log = std::fs::read_to_string(cluster.fleet.node(0).log_file()).unwrap();
        assert!(
            !log.contains("hunter2") && (status == 503 || log.contains("Bearer [key]")),
            "{log}"
        );
    }
}

#[tokio::test]
async fn a_server_that_answers_nonsense_is_named() {
    let files = tiny().display().to_string();
    let cluster = Cluster::mixed(vec![guest(&failing_server("m", 200).await, &files)]).await;
    let (status, error) =
        cluster.post(0, "/v1/chat/completions", &body(&cluster, "Hi", 5, false)).await;
    assert!(status >= 500 && error.to_string().contains("without tokens"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn mistakes_name_their_remedy() {
    let server = Cluster::start(&tiny(), vec![mock("")]).await;
    let (bench, url, nobody) = (Bench::new(), server.url(0, ""), crate::command::ports().0);
    bench.file("other.toml", "[engine.server]\nmodel = \"other\"\n");
    for (flags, code, words) in [
        ("--engine openai".to_owned(), 2, "--engine-url"),
        (format!("--engine-url {url}"), 2, "--engine openai"),
        ("--engine openai --engine-url http://me:secret@127.0.0.1:1".to_owned(), 2, "key_file"),
        (format!("--engine openai --engine-url {nobody}"), 1, "start the server first"),
        (format!("--engine openai --engine-url {url}/wrong"), 1, "404"),
        (format!("--engine openai --engine-url {url} --config other.toml"), 1, &server.model),
    ] {
        let ended = bench.run(&format!("start --data-dir d {} {flags}", free_ports()));
        let fault = ended.stderr.split("error: ").nth(1).unwrap_or_default();
        assert!(ended.code == Some(code) && fault.contains(words), "{flags}: {ended:?}");
        assert!(!ended.stderr.contains("secret"));
    }
}
