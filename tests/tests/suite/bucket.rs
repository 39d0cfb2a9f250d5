//! Object storage: a folder, a real S3 server, and servers that fail.

mod faults;

use crate::command::{Bench, free_ports, ports};
use crate::kit::{Cluster, eventually, http, storing};
use crate::prompts::text;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::process::Stdio;

const PASSWORD: &str = "only-for-this-test";

/// A new cluster of one node with the secret of this name.
async fn cluster(bench: &Bench, secret: &str, bucket: &str) -> Cluster {
    bench.secret(secret, secret.repeat(32));
    let config = format!("[cluster]\nsecret_file = {:?}\n[bucket]\n{bucket}", bench.path(secret));
    Cluster::mixed(vec![storing(&config)]).await
}

fn s3(port: u16, bucket: &str, password: &str) -> String {
    format!(
        "url = \"s3://{bucket}/kv\"\noptions = {{ endpoint = \"http://127.0.0.1:{port}\", \
         access_key_id = \"tester\", secret_access_key = \"{password}\" }}"
    )
}

async fn counted(cluster: &Cluster, what: &str, least: u64) {
    let name = format!("bucket_blocks_total{{result=\"{what}\"}}");
    eventually(&name, async || (cluster.metric(0, &name).await >= least).then_some(())).await;
}

/// Computes a prompt, and waits until its blocks are in the bucket; returns their number.
async fn written(cluster: &Cluster, session: &str, prompt: &str) -> u64 {
    let before = cluster.metric(0, "bucket_blocks_total{result=\"written\"}").await;
    let blocks = cluster.turn(0, session, prompt, json!({})).await.0 / 16;
    counted(cluster, "written", before + blocks).await;
    blocks
}

/// The node warns, and answers.
async fn goes_on_without(cluster: &Cluster, seed: u64) -> String {
    assert_eq!(cluster.turn(0, "s", &text(seed, 1500), json!({})).await.1, 0);
    eventually("a warning", async || {
        Some(cluster.get(0, "/admin/v1/status").await["warnings"][0].as_str()?.to_owned())
    })
    .await
}

fn objects(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let files = entries.flat_map(|path| if path.is_dir() { objects(&path) } else { vec![path] });
    files.filter(|path| path.file_name().unwrap().len() == 32).collect()
}

async fn outlives_all_nodes_but_not_a_purge(bench: &Bench, bucket: &str) {
    let (kept, purged) = (text(1, 1500), text(2, 1500));
    let first = cluster(bench, "a", bucket).await;
    let cold = first.answer(&first.bound(0, &kept, "salt")).await;
    counted(&first, "written", (cold.prompt_tokens + cold.completion_tokens - 1) / 16).await;
    let blocks = written(&first, "purged", &purged).await;
    first.report(0, "blocks purge --session purged");
    assert_eq!(first.turn(0, "purged", &purged, json!({"max_age_ms": 0})).await.1, 0);
    counted(&first, "deleted", blocks).await;
    drop(first);

    let second = cluster(bench, "a", bucket).await;
    let warm = second.answer(&second.bound(0, &kept, "salt")).await;
    assert_eq!(
        (warm.cached.peer, warm.token_ids),
        ((cold.prompt_tokens - 1) / 16 * 16, cold.token_ids)
    );
    assert_eq!(second.turn(0, "purged", &purged, json!({})).await.1, 0);
    assert_eq!(cluster(bench, "b", bucket).await.turn(0, "s", &kept, json!({})).await.1, 0);
}

#[tokio::test]
async fn blocks_in_a_folder_outlive_all_nodes_but_not_a_purge() {
    let bench = Bench::new();
    outlives_all_nodes_but_not_a_purge(&bench, &format!("url = {:?}", bench.path("bucket"))).await;
}

/// A MinIO with the bucket `blocks`, and its port.
async fn minio(program: &Path, bench: &Bench) -> (tokio::process::Child, u16) {
    let (port, console) = ports();
    std::fs::create_dir_all(bench.path("s3/blocks")).unwrap();
    let server = tokio::process::Command::new(program)
        .args(["server", "--address", &format!("127.0.0.1:{port}")])
        .args(["--console-address", &format!("127.0.0.1:{console}")])
        .arg(bench.path("s3"))
        .envs([("MINIO_ROOT_USER", "tester"), ("MINIO_ROOT_PASSWORD", PASSWORD)])
        .envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")])
        .env("HOME", bench.path(""))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    eventually("minio is ready", async || {
        let health = http().get(format!("http://127.0.0.1:{port}/minio/health/cluster"));
        health.send().await.ok()?.error_for_status().ok()
    })
    .await;
    (server, port)
}

#[tokio::test]
async fn so_do_blocks_on_an_s3_server_and_missing_rights_are_named() {
    let Some(program) = skip::unless_program("minio") else { return };
    let bench = Bench::new();
    let (_server, port) = minio(program.as_ref(), &bench).await;
    outlives_all_nodes_but_not_a_purge(&bench, &s3(port, "blocks", PASSWORD)).await;
    for (bucket, password, cause) in [
        ("blocks", "wrong", "; check the credentials"),
        ("absent", PASSWORD, "; create the bucket"),
    ] {
        let warning =
            goes_on_without(&cluster(&bench, "a", &s3(port, bucket, password)).await, 3).await;
        assert!(warning.contains(cause) && !warning.contains(['<', '>']), "{warning}");
        assert!(!warning.contains(PASSWORD));
    }
}

#[tokio::test]
async fn so_do_blocks_on_azures_emulator() {
    /// In Base64.
    const KEY: &str = "b25seS1mb3ItdGhpcy10ZXN0";
    const MAKE_CONTAINER: &str = r#"
        const [url, key] = process.argv.slice(1);
        const headers = {"x-ms-date": new Date().toUTCString(), "x-ms-version": "2023-11-03"};
        const lines = ["PUT", ...Array(11).fill(""), ...Object.entries(headers).map(it => it.join(":"))];
        const signed = [...lines, "/tester/tester/blocks", "restype:container"].join("\n");
        const hmac = require("crypto").createHmac("sha256", Buffer.from(key, "base64")).update(signed);
        headers.authorization = `SharedKey tester:${hmac.digest("base64")}`;
        fetch(`${url}/blocks?restype=container`, {method: "PUT", headers}).then(it => process.exit(+!it.ok));"#;
    let Some(program) = skip::unless_program("azurite-blob") else { return };
    let (bench, (port, _)) = (Bench::new(), ports());
    let _server = tokio::process::Command::new(program)
        .args(["--blobHost", "127.0.0.1", "--blobPort", &port.to_string(), "--silent"])
        .args(["--inMemoryPersistence", "--disableTelemetry", "--skipApiVersionCheck"])
        .env("AZURITE_ACCOUNTS", format!("tester:{KEY}"))
        .current_dir(bench.path(""))
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let url = format!("http://127.0.0.1:{port}/tester");
    eventually("azurite is ready", async || http().get(&url).send().await.ok()).await;
    let made = std::process::Command::new("node").args(["-e", MAKE_CONTAINER, &url, KEY]).status();
    assert!(made.unwrap().success());
    let options = format!("account_name = \"tester\", account_key = {KEY:?}, endpoint = {url:?}");
    let bucket = format!("url = \"az://blocks/kv\"\noptions = {{ {options} }}");
    outlives_all_nodes_but_not_a_purge(&bench, &bucket).await;
}

#[tokio::test]
async fn a_purge_leaves_the_objects_that_another_session_sent_too() {
    let (bench, head) = (Bench::new(), text(1, 1500));
    let bucket = format!("url = {:?}", bench.path("bucket"));
    let first = cluster(&bench, "a", &bucket).await;
    let blocks = written(&first, "purged", &(head.clone() + &text(2, 500))).await;
    let kept = head + &text(3, 500);
    let (tokens, cached) = first.turn(0, "kept", &kept, json!({})).await;
    counted(&first, "written", blocks + (tokens - cached) / 16).await;
    first.report(0, "blocks purge --session purged");
    counted(&first, "written", blocks + tokens / 16).await;
    counted(&first, "deleted", 20).await;
    let second = cluster(&bench, "a", &bucket).await;
    assert_eq!(second.turn(0, "kept", &kept, json!({})).await.1, (tokens - 1) / 16 * 16);
}

#[tokio::test]
async fn a_receipt_waits_for_the_bucket_of_every_member() {
    let bench = Bench::new();
    let node = |name| storing(&format!("[bucket]\nurl = {:?}", bench.path(name)));
    let cluster = Cluster::mixed(vec![node("used"), node("other"), storing("")]).await;
    let here = json!({ "target": cluster.fleet.node(0).node_id() });
    let blocks = cluster.turn(0, "s", &text(1, 1500), here).await.0 / 16;
    counted(&cluster, "written", blocks).await;
    assert_eq!(cluster.report(2, "blocks purge --session s")["bucket"], "pending");
    eventually("the buckets confirm", async || {
        let receipts = cluster.get(1, "/admin/v1/purges").await;
        (receipts["purges"][0]["bucket"] == "confirmed").then_some(())
    })
    .await;
    assert_eq!(objects(&bench.path("used")), Vec::<PathBuf>::new());
}

#[tokio::test]
async fn old_objects_are_deleted_and_young_ones_stay() {
    let bench = Bench::new();
    let node = cluster(&bench, "a", &format!("url = {:?}", bench.path("bucket"))).await;
    let blocks = written(&node, "s", &text(1, 1500)).await as usize;
    let last_month = std::time::SystemTime::now() - std::time::Duration::from_secs(30 * 86_400);
    for path in &objects(&bench.path("bucket"))[..10] {
        std::fs::File::open(path).unwrap().set_modified(last_month).unwrap();
    }
    counted(&node, "deleted", 10).await;
    assert_eq!(objects(&bench.path("bucket")).len(), blocks - 10);
}

#[test]
fn a_url_or_endpoint_that_cannot_work_is_refused_at_the_start() {
    let bench = Bench::new();
    for (right, wrong, words) in [
        ("http://", "", "must begin with http"),
        ("http://", "http://me:hidden@", "has a password"),
        ("http://", "http:/", "must begin with http"),
        (":1", ":90000", "host or port"),
        (":1", ":1/a b", "has a space"),
        ("s3://", "s3:/", "a scheme and ://"),
        ("s3://", "s3//", "a scheme and ://"),
        ("s3://", "", "a scheme and ://"),
    ] {
        bench
            .file("node.toml", format!("[bucket]\n{}", s3(1, "b", PASSWORD).replace(right, wrong)));
        let ended = bench.run(&format!(
            "start --engine mock --config node.toml --data-dir data {}",
            free_ports()
        ));
        ended.refused_with(2, &[words]);
        assert!(!ended.stderr.contains("hidden"));
    }
}

#[tokio::test]
async fn damaged_objects_are_computed_again() {
    let (bench, prompt) = (Bench::new(), text(1, 1500));
    let bucket = format!("url = {:?}", bench.path("bucket"));
    let damages: [fn(&mut Vec<u8>); 3] =
        [|it| it[9000] ^= 1, |it| it[40] ^= 1, |it| it.truncate(5000)];
    let mut node = cluster(&bench, "a", &bucket).await;
    let blocks = written(&node, "s", &prompt).await;
    for damage in damages {
        for path in objects(&bench.path("bucket")) {
            let mut bytes = std::fs::read(&path).unwrap();
            damage(&mut bytes);
            std::fs::write(path, bytes).unwrap();
        }
        node = cluster(&bench, "a", &bucket).await;
        assert_eq!(node.turn(0, "s", &prompt, json!({})).await.1, 0);
        counted(&node, "corrupt", 1).await;
        counted(&node, "written", blocks).await;
    }
}

#[tokio::test]
async fn requests_do_not_wait_for_a_bucket_that_is_silent_or_gone() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let bench = Bench::new();
    let node =
        cluster(&bench, "a", &s3(silent.local_addr().unwrap().port(), "blocks", PASSWORD)).await;
    for seed in 0..3 {
        assert_eq!(node.turn(0, "s", &text(seed, 1500), json!({})).await.1, 0);
    }
    drop(silent);
    assert!(goes_on_without(&node, 3).await.contains("the bucket fails"));
}
