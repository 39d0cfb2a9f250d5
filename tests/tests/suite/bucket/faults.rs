//! MinIO behind a proxy that throttles and denies.

use super::{PASSWORD, cluster, counted, minio, s3, written};
use crate::command::Bench;
use crate::kit::{Cluster, eventually};
use crate::prompts::text;
use serde_json::json;
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

const SLOW_DOWN: &str = "503 Slow Down";

/// The next `count` requests whose first line has `words` get `status`.
#[derive(Default)]
struct Faults {
    words: &'static str,
    status: &'static str,
    count: usize,
    /// The first lines of the requests that were passed on.
    passed: Vec<String>,
}

struct Store {
    bench: Bench,
    faults: Arc<Mutex<Faults>>,
    /// Of MinIO, and of the proxy.
    ports: [u16; 2],
    _server: tokio::process::Child,
}

async fn relay(client: TcpStream, port: u16, faults: Arc<Mutex<Faults>>) -> std::io::Result<()> {
    let (mut client, mut head) = (BufReader::new(client), String::new());
    while client.read_line(&mut head).await? > 2 {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    client.read_exact(&mut body).await?;
    let Some((first, rest)) = head.split_once("\r\n") else { return Ok(()) };
    let refusal = {
        let mut faults = faults.lock().unwrap();
        let refused = faults.count > 0 && first.contains(faults.words);
        faults.count -= usize::from(refused);
        faults.passed.extend((!refused).then(|| first.to_owned()));
        refused.then_some(faults.status)
    };
    if let Some(status) = refusal {
        return client
            .write_all(
                format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")
                    .as_bytes(),
            )
            .await;
    }
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    server
        .write_all(&[format!("{first}\r\nconnection: close\r\n{rest}").as_bytes(), &body].concat())
        .await?;
    tokio::io::copy(&mut server, &mut client).await.map(drop)
}

impl Store {
    async fn start() -> Option<Self> {
        let (program, bench) = (skip::unless_program("minio")?, Bench::new());
        let (_server, port) = minio(program.as_ref(), &bench).await;
        let (listener, faults) =
            (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::<Mutex<Faults>>::default());
        let (ports, shared) = ([port, listener.local_addr().unwrap().port()], faults.clone());
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(relay(client, port, shared.clone()));
            }
        });
        Some(Self { bench, faults, ports, _server })
    }

    fn refuse(&self, words: &'static str, status: &'static str, count: usize) {
        *self.faults.lock().unwrap() = Faults { words, status, count, passed: Vec::new() };
    }

    async fn node(&self) -> Cluster {
        cluster(&self.bench, "a", &s3(self.ports[1], "blocks", PASSWORD)).await
    }
}

/// Waits until the node has a warning with these words, or none at all.
async fn warns(node: &Cluster, words: Option<&str>) {
    eventually(&format!("the warning is {words:?}"), async || {
        let warnings = node.get(0, "/admin/v1/status").await["warnings"].to_string();
        words.map_or(warnings == "[]", |words| warnings.contains(words)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_burst_of_throttling_loses_no_block_and_an_idle_node_recovers() {
    let Some(store) = Store::start().await else { return };
    let (first, prompt) = (store.node().await, text(1, 3000));
    store.refuse("PUT", SLOW_DOWN, 40);
    let blocks = written(&first, "s", &prompt).await;
    assert_eq!(store.faults.lock().unwrap().count, 0);

    // This one writes nothing: blocks with a maximum age are not uploaded.
    let second = store.node().await;
    store.refuse("", SLOW_DOWN, usize::MAX);
    second.turn(0, "t", &text(2, 1500), json!({"max_age_ms": 0})).await;
    warns(&second, Some("the bucket fails")).await;
    store.refuse("", "", 0);
    warns(&second, None).await;
    assert!(second.turn(0, "s", &prompt, json!({})).await.1 >= (blocks - 1) * 16);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_is_pending_while_deleting_is_denied_and_blocks_are_still_read() {
    let Some(store) = Store::start().await else { return };
    store.refuse("?delete", "403 Forbidden", usize::MAX);
    let (node, kept) = (store.node().await, text(1, 1500));
    warns(&node, Some("objects stay in the bucket")).await;
    let blocks = written(&node, "purged", &text(2, 1500)).await;
    let before = store.faults.lock().unwrap().count;
    let receipt = node.report(0, "blocks purge --session purged");
    assert_eq!(receipt["bucket"], "pending");
    assert!(receipt["warnings"].to_string().contains("403"), "{receipt}");
    eventually("the sweep is denied", async || {
        (store.faults.lock().unwrap().count <= before - 2).then_some(())
    })
    .await;
    let shared = written(&node, "kept", &kept).await;
    warns(&node, Some("objects stay in the bucket")).await;
    let other = store.node().await;
    warns(&other, Some("objects stay in the bucket")).await;
    assert!(other.turn(0, "kept", &kept, json!({})).await.1 >= (shared - 1) * 16);
    drop(other);
    assert!(node.command(0, "blocks purges").stdout.contains("bucket: pending"));

    store.refuse("list-type", SLOW_DOWN, 3);
    counted(&node, "deleted", blocks).await;
    eventually("the bucket confirms", async || {
        (node.get(0, "/admin/v1/purges").await["purges"][0]["bucket"] == "confirmed").then_some(())
    })
    .await;
    warns(&node, None).await;
    let faults = store.faults.lock().unwrap();
    assert_eq!(
        faults.passed.iter().filter(|it| it.contains("?delete")).count(),
        2,
        "the check, and all blocks"
    );
}

#[tokio::test]
async fn a_bucket_that_takes_no_writes_is_still_read() {
    let Some(store) = Store::start().await else { return };
    let prompt = text(1, 1500);
    let blocks = written(&store.node().await, "s", &prompt).await;
    store.refuse("PUT", "403 Forbidden", usize::MAX);
    let node = store.node().await;
    warns(&node, Some("no blocks are written: 403 Forbidden; allow")).await;
    assert!(node.turn(0, "s", &prompt, json!({})).await.1 >= (blocks - 1) * 16);
}

#[tokio::test]
async fn a_bucket_that_keeps_versions_is_named() {
    let Some(store) = Store::start().await else { return };
    let Some(curl) = skip::unless_program("curl") else { return };
    let enabled = std::process::Command::new(curl)
        .args([
            "-sS",
            "--fail-with-body",
            "--noproxy",
            "*",
            "-X",
            "PUT",
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
        ])
        .args(["-u", &format!("tester:{PASSWORD}"), "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"])
        .args(["-d", "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"])
        .arg(format!("http://127.0.0.1:{}/blocks?versioning=", store.ports[0]))
        .output()
        .unwrap();
    assert!(enabled.status.success(), "{enabled:?}");
    warns(&store.node().await, Some("keeps versions")).await;
}
