//! Several engines on a node, and what goes wrong with vLLM and SGLang, which are fakes here.

use crate::command::{Bench, free_ports, ports};
use crate::kit::{Cluster, entry_only, eventually, with_config};
use crate::models::tiny;
use crate::prompts::words;
use crate::stream::{body, chat};
use crate::vllm::{FETCHES, are_gone, engine, fake, traces};
use load::client::Call;
use load::fleet::NodeOptions;
use serde_json::{Value, json};
use std::process::{Child, Command, Stdio};

pub(crate) fn section(kind: &str, args: &str) -> String {
    let args: Vec<&str> = args.split_whitespace().collect();
    format!(
        "kind = {kind:?}\nmodel = {:?}\n[engine.server]\ncommand = [{:?}]\nargs = {args:?}\n",
        tiny(),
        fake()
    )
}

/// A node that starts a fake with these flags. More keys of `[engine.server]` may be appended.
pub(crate) fn node(kind: &str, args: &str) -> NodeOptions {
    with_config(&format!("{FETCHES}[engine]\n{}", section(kind, args)))
}

/// Sets faults of a node's fake, and returns what it has seen.
pub(crate) async fn fault(cluster: &Cluster, node: usize, faults: Value) -> Value {
    let url = format!("{}fake", engine(cluster, node).await["url"].as_str().unwrap());
    cluster.http.post(url).json(&faults).send().await.unwrap().json().await.unwrap()
}

/// Waits until a node believes that its first engine or its DRAM holds so many tokens of a prompt.
pub(crate) async fn holds(cluster: &Cluster, node: usize, text: &str, tokens: u64) {
    eventually(&format!("n{node} holds {tokens} tokens"), async || {
        let explained = cluster.explain(node, text, "s").await;
        let own =
            explained["candidates"].as_array()?.iter().find(|it| it["node"] == cluster.id(node))?;
        (own["estimate"]["local_tokens"] == tokens).then_some(())
    })
    .await;
}

/// Returns the tokens of the prompt that can be reused.
pub(crate) async fn compute(cluster: &Cluster, node: usize, text: &str) -> u64 {
    (cluster.answer(&cluster.bound(node, text, "s")).await.prompt_tokens - 1) / 64 * 64
}

pub(crate) async fn warns(cluster: &Cluster, node: usize, words: &str) {
    eventually(words, async || {
        engine(cluster, node).await["warnings"].to_string().contains(words).then_some(())
    })
    .await;
}

#[tokio::test]
async fn events_tell_of_evictions_and_lost_ones_are_replayed_or_else_clear_the_cache() {
    for kind in ["vllm", "sglang"] {
        let mut node = node(kind, "--num-gpu-blocks-override 40");
        node.config += "connector = false\n";
        let cluster = Cluster::mixed(vec![node]).await;
        let [a, b, c, d] = [1, 2, 3, 4].map(|seed| words(seed, 100));
        let of_a = compute(&cluster, 0, &a).await;
        holds(&cluster, 0, &a, of_a).await;

        fault(&cluster, 0, json!({"drop": 1})).await;
        let of_b = compute(&cluster, 0, &b).await;
        compute(&cluster, 0, &c).await;
        holds(&cluster, 0, &b, of_b).await;
        assert_eq!(fault(&cluster, 0, json!({"drop": 1, "replay": false})).await["replays"], 1);

        compute(&cluster, 0, &d).await;
        compute(&cluster, 0, &words(5, 100)).await;
        holds(&cluster, 0, &a, 0).await;
        compute(&cluster, 0, &a).await;
        holds(&cluster, 0, &a, of_a).await;

        for seed in 10..30 {
            compute(&cluster, 0, &words(seed, 100)).await;
        }
        holds(&cluster, 0, &a, 0).await;

        holds(&cluster, 0, &b, compute(&cluster, 0, &b).await).await;
        fault(&cluster, 0, json!({"renumber": true})).await;
        compute(&cluster, 0, &c).await;
        holds(&cluster, 0, &b, 0).await;
    }
}

#[tokio::test]
async fn silent_or_late_events_are_reported_and_the_cache_is_estimated_while_there_are_none() {
    let mut node = node("sglang", "");
    node.config += "connector = false\n";
    let cluster = Cluster::mixed(vec![node]).await;
    fault(&cluster, 0, json!({"mute": true})).await;
    compute(&cluster, 0, &words(1, 200)).await;
    warns(&cluster, 0, "KV events are silent").await;
    holds(&cluster, 0, &words(2, 200), compute(&cluster, 0, &words(2, 200)).await).await;
    fault(&cluster, 0, json!({"mute": false})).await;
    compute(&cluster, 0, &words(3, 200)).await;
    holds(&cluster, 0, &words(2, 200), 0).await;
    assert_eq!(engine(&cluster, 0).await["warnings"], json!([]));
    fault(&cluster, 0, json!({"late": 11})).await;
    compute(&cluster, 0, &words(4, 200)).await;
    warns(&cluster, 0, "behind").await;
}

#[tokio::test]
async fn each_engine_gets_priorities_in_its_own_direction_and_adapters_by_name() {
    for (kind, priority, adapter) in [("vllm", -3, "model"), ("sglang", 3, "lora_path")] {
        let cluster =
            Cluster::mixed(vec![entry_only(), node(kind, "--lora-modules sql=/adapters/sql")])
                .await;
        let listed = async || {
            (cluster.get(0, "/v1/models").await["data"].as_array()?.len() == 2).then_some(())
        };
        eventually("the adapter is listed", listed).await;
        let call = |model: &str| Call { model: model.into(), ..cluster.call(0, &words(1, 200)) };
        let (base, tuned) =
            (cluster.answer(&call("tiny-qwen3")).await, cluster.answer(&call("sql")).await);
        assert!(tuned.cached.sum() == 0 && tuned.token_ids != base.token_ids, "{tuned:?}");
        assert!(cluster.answer(&call("sql")).await.cached.gpu > 0);
        let mut body = body(&cluster, "Hello", 2, false);
        (body["model"], body["nvext"]["agent_hints"]) = (json!("sql"), json!({"priority": 3}));
        assert_eq!(cluster.post(0, "/v1/chat/completions", &body).await.0, 200);
        let last = &fault(&cluster, 1, json!({})).await["last"];
        assert_eq!((&last["priority"], &last[adapter]), (&json!(priority), &json!("sql")));
    }
}

#[tokio::test]
async fn parallel_ranks_share_blocks_and_a_prompt_goes_to_the_rank_that_has_it() {
    for (kind, flags) in [
        ("vllm", "--data-parallel-size 2 --tensor-parallel-size 2"),
        ("sglang", "--attn-dp-size 2 --tensor-parallel-size 4 --fake-replicas 2"),
    ] {
        ranks_share_blocks(kind, flags).await;
    }
}

async fn ranks_share_blocks(kind: &str, flags: &str) {
    let parallel = || node(kind, flags);
    let cluster = Cluster::mixed(vec![parallel(), parallel()]).await;
    for node in 0..2 {
        eventually("all workers are there", async || {
            (engine(&cluster, node).await["warnings"] == json!([])).then_some(())
        })
        .await;
    }
    let mut busy = chat(&cluster, "Hello", 3000, json!({"nvext": {"target": cluster.id(0)}})).await;
    busy.content().await;
    let text = words(1, 300);
    let first = cluster.answer(&cluster.bound(0, &text, "s")).await;
    drop(busy);
    cluster.is_idle().await;
    assert!(cluster.answer(&cluster.bound(0, &text, "s")).await.cached.gpu > 0);
    assert_eq!(fault(&cluster, 0, json!({})).await["rank"], 1);
    cluster.would_fetch((1, 1, 0), (&text, "s"), 0.8).await;
    let second = cluster.answer(&cluster.bound(1, &text, "s")).await;
    assert!(second.cached.peer > 0 && second.token_ids == first.token_ids, "{second:?}");
}

#[tokio::test]
async fn engines_with_other_weights_or_versions_serve_without_sharing_and_say_so() {
    let flags =
        ["", "--fake-weights other", "--fake-version 0.16.0", "--block-size 128", "--fake-hybrid"];
    let cluster = Cluster::mixed(flags.map(|flags| node("vllm", flags)).into()).await;
    let text = words(1, 300);
    let tokens = compute(&cluster, 0, &text).await;
    eventually("its blocks are known", async || {
        (cluster.view(1, &cluster.id(0)).await["blocks"]["dram"] != 0).then_some(())
    })
    .await;
    for node in 1..5 {
        assert_eq!(cluster.answer(&cluster.bound(node, &text, "s")).await.cached.sum(), 0);
    }
    let log = std::fs::read_to_string(cluster.fleet.node(1).log_file()).unwrap();
    assert!(
        log.contains("different block layouts") && log.contains("Application startup complete"),
        "{log}"
    );
    for words in ["runs without --long-prefill", "0.32 or later", "gets no priorities"] {
        warns(&cluster, 2, words).await;
    }
    holds(&cluster, 2, &text, tokens).await;
    assert_eq!(
        (
            engine(&cluster, 2).await["kv_events"].take(),
            fault(&cluster, 2, json!({})).await["path"].take()
        ),
        (json!(true), json!("/v1/completions"))
    );
    holds(&cluster, 3, &text, tokens / 128 * 128).await;
}

#[tokio::test]
async fn a_stream_leaves_an_engine_that_aborts_it_or_hangs_while_healthy() {
    let mut node = node("vllm", "");
    node.config += "stall_s = 3\n";
    for trouble in ["abort", "hang"] {
        let cluster = Cluster::mixed(vec![node.clone(), node.clone()]).await;
        let (right, _) = chat(&cluster, "Hello", 600, json!({})).await.said().await;
        let mut stream = chat(&cluster, "Hello", 600, json!({})).await;
        stream.content().await;
        let serving = cluster.serving().await;
        let traces = traces(&engine(&cluster, serving).await["pid"]);
        fault(&cluster, serving, json!({trouble: true})).await;
        let (said, route) = stream.said().await;
        assert_eq!((said, &route["serving_node"]), (right, &json!(cluster.id(1 - serving))));
        if trouble == "hang" {
            are_gone(&traces).await;
            assert!(
                engine(&cluster, serving).await["last_failure"].to_string().contains("stall_s")
            );
        }
    }
}

#[tokio::test]
async fn silence_for_clients_that_gave_up_counts_against_no_other_but_leads_to_a_test_request() {
    let mut node = node("vllm", "");
    node.config += "stall_s = 3\n";
    let cluster = Cluster::mixed(vec![node]).await;
    compute(&cluster, 0, &words(1, 300)).await;
    fault(&cluster, 0, json!({"hang": true})).await;
    let failure = eventually("it is given up", async || {
        // The stream begins after a second without a token.
        drop(chat(&cluster, "Hello", 5, json!({})).await);
        let idle = async || (cluster.metric(0, "running_requests").await == 0).then_some(());
        eventually("the request is gone", idle).await;
        engine(&cluster, 0).await["last_failure"].as_str().map(str::to_owned)
    });
    assert!(failure.await.contains("a test request failed"));
}

/// A fake that the test has started.
pub(crate) struct Server(Child);

impl Server {
    pub(crate) async fn listening(command: &mut Command, port: u16) -> Self {
        let server = Self(command.stdout(Stdio::null()).spawn().unwrap());
        let connect = async || tokio::net::TcpStream::connect(("127.0.0.1", port)).await.ok();
        eventually("it listens", connect).await;
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

async fn serve(port: u16, flags: &[String]) -> Server {
    let mut command = Command::new(fake());
    command
        .arg("serve")
        .arg(tiny())
        .args(["--served-model-name", "m", "--port", &port.to_string()])
        .args(flags);
    command
        .env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../python"))
        .env("PYTHONDONTWRITEBYTECODE", "1");
    Server::listening(&mut command, port).await
}

#[tokio::test]
async fn an_attached_engine_is_told_what_it_lacks_and_shares_its_blocks_across_restarts() {
    let ((port, events), text) = (ports(), words(1, 300));
    let server = serve(port, &[]).await;
    let attached = with_config(&format!("{FETCHES}[engine]\nkind = \"vllm\"\nurl = \"{port}\"\n"));
    let mut cluster = Cluster::mixed(vec![attached]).await;
    let right = cluster.answer(&cluster.bound(0, &text, "s")).await;
    warns(&cluster, 0, "--kv-events-config").await;
    let warnings = engine(&cluster, 0).await["warnings"].clone();
    let advice = warnings
        .as_array()
        .unwrap()
        .iter()
        .find_map(|it| it.as_str()?.split_once("--kv-transfer-config '"));
    let connector = advice.unwrap().1.split('\'').next().unwrap();
    let events = json!({"endpoint": format!("tcp://127.0.0.1:{events}"), "replay_endpoint": format!("tcp://127.0.0.1:{}", events + 1)});
    let flags = ["--kv-transfer-config", connector, "--kv-events-config", &events.to_string()]
        .map(String::from);

    drop(server);
    let server = serve(port, &flags).await;
    let restart = async |cluster: &mut Cluster| {
        cluster.fleet.node(0).terminate().unwrap();
        cluster.fleet.node_mut(0).wait_exit(crate::kit::PATIENCE).await.unwrap();
        cluster.fleet.node_mut(0).restart().await.unwrap();
    };
    restart(&mut cluster).await;
    assert_eq!(engine(&cluster, 0).await["warnings"], json!([]));
    compute(&cluster, 0, &text).await;
    cluster.is_idle().await;

    restart(&mut cluster).await;
    let again = cluster.answer(&cluster.bound(0, &text, "s")).await;
    assert!(again.cached.nvme > 0 && again.token_ids == right.token_ids, "{again:?}");

    drop(server);
    let _server = serve(port, &flags).await;
    eventually("it is back", async || {
        let engine = engine(&cluster, 0).await;
        (engine["deaths"] == 1
            && cluster.view(0, &cluster.id(0)).await["engines"][0].is_object()
            && engine["state"] == "up")
            .then_some(())
    })
    .await;
    let again = cluster.answer(&cluster.bound(0, &text, "s")).await;
    assert!(again.cached.dram > 0 && again.token_ids == right.token_ids, "{again:?}");
}

#[tokio::test]
async fn a_node_runs_several_engines_and_models_and_goes_without_one_that_fails() {
    let engines = [
        section("vllm", ""),
        section("vllm", ""),
        "kind = \"mock\"\n".into(),
        section("sglang", "--fake-fail OutOfMemoryError:"),
    ];
    let config = format!("{FETCHES}[[engine]]\n{}", engines.join("[[engine]]\n"));
    let mut cluster = Cluster::mixed(vec![with_config(&config), with_config(&config)]).await;
    let status = cluster.get(0, "/admin/v1/status").await;
    let names: Vec<&Value> =
        status["engines"].as_array().unwrap().iter().map(|it| &it["name"]).collect();
    assert_eq!(names, ["vllm/0", "vllm/1", "mock/2"]);
    assert!(status["warnings"].to_string().contains("engine 3 did not start"), "{status}");
    let (models, text) =
        (cluster.client.models(cluster.fleet.node(0).http()).await.unwrap(), words(1, 300));
    assert_eq!(models.len(), 2);
    for model in &models {
        cluster.model.clone_from(model);
        let first = cluster.answer(&cluster.bound(0, &text, "s")).await;
        cluster.would_fetch((1, 1, 0), (&text, "s"), 0.8).await;
        let second = cluster.answer(&cluster.bound(1, &text, "s")).await;
        assert!(
            second.cached.peer > 0 && second.token_ids == first.token_ids,
            "{model}: {second:?}"
        );
    }
    cluster.fleet.node(1).terminate().unwrap();
    cluster.fleet.node(0).terminate().unwrap();
    cluster.fleet.node_mut(0).wait_exit(crate::kit::PATIENCE).await.unwrap();
    cluster.fleet.node_mut(0).restart().await.unwrap();
    for model in models {
        cluster.model = model;
        assert!(cluster.answer(&cluster.bound(0, &text, "s")).await.cached.nvme > 0);
    }
}

#[tokio::test]
async fn while_its_engine_loads_a_node_says_so_admits_others_and_forwards_to_them() {
    let (bench, (http, listen)) = (Bench::new(), ports());
    let loads = format!("--fake-load {}", bench.path("loaded").display());
    bench.file("a.toml", format!("[engine]\n{}", section("vllm", &loads)));
    let addresses = format!("--http 127.0.0.1:{http} --listen 127.0.0.1:{listen}");
    let first = bench.spawn(&format!("start --data-dir a --config a.toml {addresses}"));
    let url = |path| format!("http://127.0.0.1:{http}/v1/{path}");
    let models = async || crate::kit::http().get(url("models")).send().await.ok();
    assert_eq!(eventually("it answers", models).await.status(), 503);
    let status = bench.run(&format!("status --node {http}"));
    assert!(status.stdout.contains("engine vllm/0 here: loading"), "{status:?}");

    let flags = format!("--token-file a/join-token --data-dir b --engine mock {}", free_ports());
    let _second = bench.spawn(&format!("join 127.0.0.1:{listen} {flags}")).ready().await;
    let body = json!({"messages": [{"role": "user", "content": "Hello"}], "max_tokens": 2});
    eventually("it forwards", async || {
        let answer = crate::kit::http().post(url("chat/completions")).json(&body).send().await;
        (answer.unwrap().status() == 200).then_some(())
    })
    .await;
    assert_eq!(first.stdout(), "");
    bench.file("loaded", "");
    let _ready = first.ready().await;
    let listed: Value = models().await.unwrap().json().await.unwrap();
    assert_eq!(listed["data"].as_array().unwrap().len(), 2);
}

#[test]
fn an_engine_that_does_not_start_is_explained_with_a_remedy() {
    let (bench, taken) = (Bench::new(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let failing = |why: &str| {
        section("vllm", "").replace("args = []", &format!("args = [\"--fake-fail\", {why:?}]"))
    };
    for (config, flags, code, words) in [
        (section("vllm", "").replace("fake_engine.py", "absent"), "", 1, ["absent", "install"]),
        (failing("ImportError: No module named ray"), "", 1, ["named ray", "install that module"]),
        (section("vllm", ""), "-- --max-modl-len 9", 1, ["--max-modl-len", "--help"]),
        (section("vllm", ""), "-- --port=9", 1, ["--port", "engine.server.port"]),
        (
            failing("torch.OutOfMemoryError: CUDA out of memory"),
            "",
            1,
            ["CUDA out of memory", "--max-model-len"],
        ),
        (failing("OSError: [Errno 28] No space left on device"), "", 1, ["No space", "/dev/shm"]),
        (failing("ValueError: unknown architecture"), "", 1, ["unknown architecture", "log"]),
        (
            format!("{}port = {}", section("sglang", ""), taken.local_addr().unwrap().port()),
            "",
            1,
            ["in use", "engine.server.port"],
        ),
        (String::new(), "-- --max-model-len 9", 2, ["after `--`", "--engine vllm"]),
    ] {
        bench.file("node.toml", format!("[engine]\n{config}"));
        let ended =
            bench.run(&format!("start --data-dir d --config node.toml {} {flags}", free_ports()));
        let (message, help) = ended.stderr.rsplit_once("\nhelp: ").unwrap();
        let message = message.lines().last().unwrap();
        assert!(
            ended.code == Some(code) && message.contains(words[0]) && help.contains(words[1]),
            "{ended:?}"
        );
    }
}

#[tokio::test]
async fn an_answer_is_cut_at_its_limit_and_an_id_that_no_model_has_is_an_error() {
    let cluster = Cluster::mixed(vec![node("sglang", "")]).await;
    let mut call = cluster.call(0, "Hello");
    call.max_tokens = 3;
    fault(&cluster, 0, json!({"extra": 50})).await;
    let cut = cluster.answer(&call).await;
    assert_eq!((cut.completion_tokens, cut.token_ids.len()), (3, 3));
    fault(&cluster, 0, json!({"shift": 99_000_000})).await;
    let error = cluster.client.call(&call).await.error.unwrap();
    assert!(error.to_string().contains("as a token"), "{error}");
}
