//! `reload`, SIGHUP and `config check`.

use crate::command::Bench;
use crate::engines::section;
use crate::kit::{Cluster, PATIENCE, eventually, with_config};
use crate::prompts::words;
use crate::stream::{body, chat};
use load::fleet::NodeOptions;
use serde_json::{Value, json};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

const NONE: &str = "[engine]\nkind = 'none'\n";

/// A mock engine that serves `name`, with more keys of `[engine.mock]`.
fn engine(name: &str, keys: &str) -> String {
    format!(
        "[[engine]]\nkind = 'mock'\nserved_name = '{name}'\n[engine.mock]\nanswer_tokens = 0\n{keys}\n"
    )
}

fn config_file(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.fleet.node(node).log_file().with_file_name("config.toml")
}

/// Replaces a node's file, keeping the size of its DRAM tier.
fn edit(cluster: &Cluster, node: usize, text: &str) {
    std::fs::write(config_file(cluster, node), format!("[dram]\nmib = 160\n{text}")).unwrap();
}

fn reload(cluster: &Cluster, node: usize, text: &str) -> Value {
    edit(cluster, node, text);
    cluster.report(node, "reload")
}

async fn engines(cluster: &Cluster, node: usize) -> Vec<String> {
    let status = cluster.get(node, "/admin/v1/status").await;
    let line =
        |it: &Value| format!("{} {}", it["name"].as_str().unwrap(), it["state"].as_str().unwrap());
    status["engines"].as_array().unwrap().iter().map(line).collect()
}

async fn warnings(cluster: &Cluster, node: usize) -> String {
    cluster.get(node, "/admin/v1/status").await["warnings"].to_string()
}

/// Bytes of memory that a node's DRAM pools take.
fn dram_bytes(cluster: &Cluster, node: usize) -> u64 {
    let files = std::fs::read_dir(format!("/proc/{}/fd", cluster.fleet.node(node).pid()))
        .unwrap()
        .flatten();
    let is_pool = |path: &PathBuf| {
        path.read_link().is_ok_and(|to| to.to_string_lossy().contains("dynamo-node-pool"))
    };
    files
        .map(|it| it.path())
        .filter(is_pool)
        .filter_map(|it| it.metadata().ok())
        .map(|it| it.blocks() * 512)
        .sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_streams_of_a_removed_engine_move_with_their_blocks_and_it_can_come_back() {
    let slow = engine("m", "[engine.mock.timing]\nprefill_linear_ms = 2.0");
    let serving = format!("[placement]\nassume_bandwidth_mb_s = 1000.0\n{slow}");
    let entry = NodeOptions { serving: false, ..with_config(NONE) };
    let cluster = Cluster::mixed(vec![entry, with_config(&serving), with_config(&serving)]).await;
    let text = words(1, 400);
    let (whole, _) =
        chat(&cluster, &text, 500, json!({"cache_salt": "reference"})).await.said().await;
    cluster.is_idle().await;
    let mut stream = chat(&cluster, &text, 500, json!({"cache_salt": "moved"})).await;
    stream.content().await;
    let removed = cluster.serving().await;
    cluster.would_fetch((0, 3 - removed, removed), (&text, "moved"), 0.5).await;
    assert_eq!(reload(&cluster, removed, NONE)["stopping"], json!(["mock/0"]));
    assert_eq!(
        cluster.answer(&cluster.call(removed, "Hello")).await.serving_node,
        cluster.id(3 - removed)
    );
    let (moved, route) = stream.said().await;
    assert_eq!(moved, whole);
    assert_eq!(route["resumed"][0]["cause"], "node_drained", "{route}");
    assert!(route["resumed"][0]["cached_tokens"]["peer"].as_u64() > Some(0), "{route}");
    eventually("its memory is free", async || (dram_bytes(&cluster, removed) == 0).then_some(()))
        .await;

    reload(&cluster, removed, &serving);
    assert!(cluster.answer(&cluster.bound(removed, &text, "moved")).await.cached.nvme > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_engine_finishes_its_stream_and_its_successor_finds_its_blocks_in_dram() {
    let cluster = Cluster::mixed(vec![with_config(&engine("m", ""))]).await;
    let text = words(1, 100);
    let mut stream = chat(&cluster, &text, 300, json!({"cache_salt": "s"})).await;
    stream.content().await;
    edit(&cluster, 0, &engine("m", "max_batch = 7"));
    assert_eq!(cluster.post(0, "/admin/v1/reload", &json!({})).await.0, 200);
    let call = cluster.bound(0, &text, "s");
    let ((said, route), next) = tokio::join!(stream.said(), cluster.answer(&call));
    assert_eq!((said.end, &route["resumed"][0]), (json!("length"), &Value::Null));
    assert!(next.cached.dram > 0, "{next:?}");
    assert_eq!(engines(&cluster, 0).await, ["mock/1 up"]);
    assert_eq!(cluster.view(0, &cluster.id(0)).await["engines"][0]["load"]["seats"], 7);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_block_layout_takes_half_of_the_tiers_and_gives_it_back() {
    let first = format!("[nvme]\nmib = 200\n{}", engine("a", "block_kib = 1024\nspeedup = 100.0"));
    let mut cluster = Cluster::mixed(vec![with_config(&first)]).await;
    let fill = async |cluster: &Cluster, seed, bytes: u64| {
        cluster.answer(&cluster.bound(0, &words(seed, 700), "s")).await;
        eventually("DRAM is full", async || (dram_bytes(cluster, 0) == bytes).then_some(())).await;
    };
    let nvme = async |cluster: &Cluster| cluster.get(0, "/admin/v1/status").await["nvme"].clone();
    fill(&cluster, 1, 160 << 20).await;
    let both = format!("{first}{}", engine("b", "block_kib = 512\nspeedup = 100.0"));
    assert_eq!(reload(&cluster, 0, &both)["starting"], json!(["mock/1"]));
    eventually("DRAM has shrunk", async || (dram_bytes(&cluster, 0) == 80 << 20).then_some(()))
        .await;
    assert_eq!(nvme(&cluster).await["limit_bytes"], 200 << 20);
    assert!(nvme(&cluster).await["bytes"].as_u64() <= Some(100 << 20));
    cluster.model = "b".into();
    fill(&cluster, 2, 160 << 20).await;

    assert_eq!(reload(&cluster, 0, &first)["stopping"], json!(["mock/1"]));
    assert_eq!(cluster.client.models(cluster.fleet.node(0).http()).await.unwrap(), ["a"]);
    eventually("the disk is whole", async || (nvme(&cluster).await["slots"] == 199).then_some(()))
        .await;
    cluster.model = "a".into();
    fill(&cluster, 3, 160 << 20).await;
    assert_eq!(engines(&cluster, 0).await, ["mock/0 up"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_reaches_the_disk_of_an_engine_that_was_away() {
    let cluster = Cluster::mixed(vec![with_config(&engine("m", ""))]).await;
    let texts = [("purged", words(1, 100)), ("kept", words(2, 100))];
    for (session, text) in &texts {
        cluster.stored(0, session, text, json!({})).await;
    }
    reload(&cluster, 0, NONE);
    let closed = async || cluster.get(0, "/admin/v1/status").await["nvme"].is_null().then_some(());
    eventually("the disk is closed", closed).await;
    cluster.report(0, "blocks purge --session purged");
    reload(&cluster, 0, &engine("m", ""));
    assert_eq!(cluster.held(0, "nvme", "purged", "blocks").await, 0);
    assert!(cluster.turn(0, "kept", &texts[1].1, json!({})).await.1 > 100);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_engine_serves_when_it_has_loaded_and_one_that_loads_or_failed_can_be_replaced() {
    let (bench, first) = (Bench::new(), engine("m", ""));
    let mut cluster = Cluster::mixed(vec![with_config(&first)]).await;
    let server = |args: &str| format!("[[engine]]\n{}", section("vllm", args));
    let never = server(&format!("--fake-load {}", bench.path("never").display()));
    edit(&cluster, 0, &format!("{never}{first}{}", engine("n", "")));
    assert_eq!(
        cluster.post(0, "/admin/v1/reload", &json!({})).await.1["starting"],
        json!(["vllm/1", "mock/2"])
    );
    let expected = ["mock/0 up", "vllm/1 loading", "mock/2 up"];
    eventually("one is up", async || (engines(&cluster, 0).await == expected).then_some(())).await;
    cluster.model = "n".into();
    cluster.answer(&cluster.call(0, "Hello")).await;
    let pid = eventually("the server has started", async || {
        let log = std::fs::read_to_string(cluster.fleet.node(0).log_file()).unwrap();
        Some(PathBuf::from("/proc").join(log.split_once(" pid=")?.1.split_whitespace().next()?))
    });
    let pid = pid.await;
    assert!(pid.exists());

    edit(&cluster, 0, &format!("{first}{}", server("--no-such-flag")));
    let failed = cluster.command(0, "reload");
    assert!(failed.code == Some(1) && failed.stderr.contains("vllm/3 did not start"), "{failed:?}");
    assert!(warnings(&cluster, 0).await.contains("--no-such-flag") && !pid.exists());
    assert_eq!(cluster.command(0, "reload").code, Some(1));
    reload(&cluster, 0, &format!("{first}{}", server("")));
    assert_eq!(engines(&cluster, 0).await, ["mock/0 up", "vllm/5 up"]);
    assert_eq!(warnings(&cluster, 0).await, "[]");

    edit(&cluster, 0, &never);
    cluster.post(0, "/admin/v1/reload", &json!({})).await;
    cluster.fleet.node(0).terminate().unwrap();
    assert!(cluster.fleet.node_mut(0).wait_exit(PATIENCE).await.unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn sighup_applies_the_settings_that_can_change_and_names_the_others() {
    let (bench, first) = (Bench::new(), engine("m", ""));
    let cluster = Cluster::mixed(vec![with_config(&first), with_config(&first)]).await;
    let mut stream = chat(&cluster, "Hello", 200, json!({})).await;
    stream.content().await;
    bench.secret("keys", "[[tenant]]\nname = 'a'\nkeys = ['0123456789abcdef']");
    let settings = format!(
        "[node]\nlabels = ['h100']\nsite = 'b'\n[http]\nkeys = {:?}\n[placement]\npolicy = 'session'\n\
         [gossip]\nbatch_ms = 20\n[kv.tenants]\na = {{ max_age_s = 9 }}\n[log]\nlevel = 'error'\n{}",
        bench.path("keys"),
        first.replace("served_name", "role = 'decode'\nserved_name")
    );
    edit(&cluster, 0, &settings);
    let pid = cluster.fleet.node(0).pid().to_string();
    assert!(
        std::process::Command::new("sh")
            .args(["-c", "kill -HUP $0", &pid])
            .status()
            .unwrap()
            .success()
    );
    assert_eq!(stream.said().await.0.end, "length");
    let seen = eventually("the other node sees the label", async || {
        Some(cluster.view(1, &cluster.id(0)).await).filter(|it| it["labels"] == json!(["h100"]))
    });
    let seen = seen.await;
    assert_eq!(
        [&seen["engines"][0]["name"], &seen["engines"][0]["role"], &seen["site"]],
        ["mock/0", "decode", "default"]
    );
    assert_eq!(
        cluster.report(0, "reload"),
        json!({"applied": [], "need_restart": ["node.site"], "starting": [], "stopping": []})
    );
    assert!(
        warnings(&cluster, 0).await.contains("restart the node to apply the change of node.site")
    );
    assert_eq!(
        cluster.post(0, "/v1/chat/completions", &body(&cluster, "Hello", 1, false)).await.0,
        401
    );
    assert_eq!(cluster.explain(0, "Hello", "s").await["policy"], "session");
    assert!(!cluster.fleet.node(0).log_tail().contains("configuration reloaded"));
    let audit = cluster.command(0, "audit export").stdout;
    assert!(audit.contains(r#""max_age_s":{"a":9}"#) && audit.contains("keys_reloaded"), "{audit}");

    reload(&cluster, 0, &first);
    cluster.answer(&cluster.call(0, "Hello")).await;
    assert_eq!(warnings(&cluster, 0).await, "[]");
}

/// Files that are refused, and a word of the reason.
const BROKEN: [(&str, &str); 9] = [
    ("[node\n", "line"),
    ("[node]\nlables = []", "labels"),
    ("[log]\nlevel = 'loud'", "log.level"),
    ("[http]\nkeys = '/absent/keys'", "/absent/keys"),
    ("[placement]\npolicy = 'best'", "best"),
    ("[engine]\nmodel = '/absent/model'", "/absent/model"),
    ("[engine]\nkind = 'mock'\nmock = { script = '/absent/script' }", "/absent/script"),
    ("[engine]\nkind = 'vllm'\nserver = { command = ['absent-program'] }", "absent-program"),
    ("[engine]\nkind = 'openai'\nurl = '1'\nserver = { key_file = '/absent/key' }", "key"),
];

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_file_changes_nothing_and_status_says_so() {
    let cluster = Cluster::mixed(vec![with_config(&engine("m", ""))]).await;
    let python = ("[placement]\npolicy = 'python:absent.Class'\n[engine]\nkind = 'none'", "absent");
    for (text, word) in BROKEN.into_iter().chain([python]) {
        edit(&cluster, 0, text);
        cluster.command(0, "reload").refused_with(1, &[word]);
        let warnings = warnings(&cluster, 0).await;
        assert!(
            warnings.contains("the last reload failed") && warnings.contains(word),
            "{warnings}"
        );
        assert_eq!(cluster.metric(0, "config_outdated{part=\"file\"}").await, 1);
        assert_eq!(engines(&cluster, 0).await, ["mock/0 up"]);
    }
    reload(&cluster, 0, &engine("m", ""));
    assert_eq!(cluster.metric(0, "config_outdated{part=\"file\"}").await, 0);
    cluster.answer(&cluster.call(0, "Hello")).await;
}

#[tokio::test]
async fn the_keys_of_an_exposed_listener_stay_until_it_has_moved() {
    let (bench, (http, cluster)) = (Bench::new(), crate::command::ports());
    bench.secret("keys", "[[tenant]]\nname = 'a'\nkeys = ['0123456789abcdef']");
    bench.file("a.toml", format!("[http]\nlisten = '0.0.0.0:{http}'\nkeys = 'keys'\n{NONE}"));
    let _node = bench
        .spawn(&format!("start --data-dir a --config a.toml --listen {cluster}"))
        .ready()
        .await;
    bench.file("a.toml", format!("[http]\nlisten = '127.0.0.1:{http}'\n{NONE}"));
    bench.run(&format!("reload --node {http}")).refused_with(1, &["no API keys", "http.listen"]);

    bench.file("keys", "[[tenant]]\nname = 'a'\nkeys = ['short']");
    let warns = async || {
        bench.run(&format!("status --node {http}")).stdout.contains("previous keys").then_some(())
    };
    eventually("status warns of the key file", warns).await;
}

#[test]
fn config_check_finds_what_a_reload_refuses_and_creates_nothing() {
    let bench = Bench::new();
    for (text, word) in BROKEN.into_iter().chain([("[bucket]\nurl = 'ftp://b'", "bucket")]) {
        bench.file("a.toml", text);
        let ended = bench.run("config check a.toml");
        assert!(ended.code > Some(0) && ended.stderr.contains(word), "{ended:?}");
    }
    bench.file("a.toml", "[node]\ndata_dir = 'd'\n[nvme]\ndir = 'n'\n[bucket]\nurl = 'b'\n[http]\nlisten = '0.0.0.0:1'");
    bench.run("config check a.toml").refused_with(2, &["no API keys"]);
    assert_eq!(bench.run("config check a.toml --insecure-http").code, Some(0));
    assert!(["d", "n", "b"].iter().all(|folder| !bench.path(folder).exists()));
}
