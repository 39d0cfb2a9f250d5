//! `join --mirror`, and models that come from members. Each node has a hub cache of its own.

use super::fake::{COMMIT, Hub, Mood};
use super::{NAME, WEIGHTS, asked_for, environment, repository};
use crate::command::{Bench, Ended, Process, copy_folder, ports};
use crate::kit::{PATIENCE, eventually, http};
use crate::models::tiny;
use crate::prompts::words;
use crate::vllm::{FETCHES, fake};
use serde_json::{Value, json};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

const NO_HUB: &str = "http://127.0.0.1:1";
const MOCK: &str = "--engine mock --model tiny/Qwen3";

struct Machine {
    process: Process,
    url: String,
    address: String,
}

/// Runs a node in the folder `name`. A node that joins has the token of the node `a`.
fn launch(bench: &Bench, name: &str, hub: &str, command: &str, config: &str) -> Machine {
    let ((port, cluster), (command, flags)) =
        (ports(), command.split_once(" -- ").unwrap_or((command, "")));
    let file = bench.file(
        &format!("{name}.toml"),
        format!("[dram]\nmib = 64\n[nvme]\nmib = 0\n{FETCHES}{config}"),
    );
    let token = if command.starts_with("join") { "--token-file a/join-token" } else { "" };
    let address = format!("127.0.0.1:{cluster}");
    let words = format!(
        "{command} {token} --config {file} --data-dir {name} --http 127.0.0.1:{port} --listen {address} -- {flags}"
    );
    let mut env = environment(hub, &bench.path(&format!("{name}-cache")));
    env.push((
        "LD_LIBRARY_PATH".into(),
        bench.path(&format!("{name}-libraries")).display().to_string(),
    ));
    let env: Vec<_> = env.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let process = bench.spawn_with(&words.split_whitespace().collect::<Vec<_>>(), &env);
    Machine { process, url: format!("http://127.0.0.1:{port}"), address }
}

impl Machine {
    async fn ready(self) -> Self {
        Self { process: self.process.ready().await, ..self }
    }

    fn ended(self) -> Ended {
        self.process.ended(PATIENCE)
    }

    fn mirror(&self, bench: &Bench, name: &str, flags: &str, config: &str) -> Self {
        launch(bench, name, NO_HUB, &format!("join {} --mirror {flags}", self.address), config)
    }

    async fn post(&self, path: &str, text: &str) -> Value {
        let nvext = json!({"target": self.id(), "extra_fields": ["route"]});
        let body = json!({"messages": [{"role": "user", "content": text}], "max_tokens": 8, "temperature": 0, "nvext": nvext});
        http()
            .post(format!("{}{path}", self.url))
            .json(&body)
            .send()
            .await
            .unwrap()
            .json()
            .await
            .unwrap()
    }

    fn id(&self) -> String {
        self.process.stdout().split_once("node=").unwrap().1.split(' ').next().unwrap().to_owned()
    }

    async fn answer(&self, text: &str) -> Value {
        let answer = self.post("/v1/chat/completions", text).await;
        assert!(answer["choices"].is_array(), "{answer}");
        answer
    }

    /// Fails unless it answers a prompt as the other has, from that one's blocks.
    async fn shares_with(&self, other: &Self) {
        let text = words(1, 400);
        let theirs = other.answer(&text).await;
        eventually("the other's blocks are known", async || {
            let explained = self.post("/admin/v1/route/explain", &text).await;
            let own =
                explained["candidates"].as_array()?.iter().find(|it| it["node"] == self.id())?;
            (own["sources"][0]["end"].as_u64()? > 300 && own["wait_ms"].as_f64() <= Some(0.0))
                .then_some(())
        })
        .await;
        let own = self.answer(&text).await;
        assert_eq!([&own["choices"], &own["model"]], [&theirs["choices"], &theirs["model"]]);
        assert!(own["nvext"]["route"]["cached_tokens"]["peer"].as_u64() > Some(300), "{own}");
    }
}

fn repository_of(bench: &Bench, node: &str) -> PathBuf {
    bench.path(&format!("{node}-cache/hub/models--tiny--Qwen3"))
}

fn weights_of(bench: &Bench, node: &str) -> PathBuf {
    repository_of(bench, node).join("snapshots").join(COMMIT).join(WEIGHTS)
}

/// A hub whose model has weights of several ranges, and those.
fn large_model() -> (Hub, Vec<u8>) {
    let (mut files, small) = (repository(), super::weights());
    let (length, rest) = small.split_first_chunk().unwrap();
    let (header, data) = rest.split_at(u64::from_le_bytes(*length) as usize);
    let mut header: Value = serde_json::from_slice(header).unwrap();
    header["__metadata__"] =
        json!({"filler": (0..1_500_000).map(|it| it.to_string()).collect::<String>()});
    let mut header = header.to_string().into_bytes();
    header.resize(header.len().next_multiple_of(8), b' ');
    let bytes = [&(header.len() as u64).to_le_bytes(), &header[..], data].concat();
    files.insert(WEIGHTS.into(), bytes.clone());
    (Hub::start(NAME, files, Mood::default()), bytes)
}

fn fake_command() -> String {
    format!("[engine.server]\ncommand = [{:?}]\n", fake())
}

#[tokio::test]
async fn a_machine_without_the_hub_serves_its_peers_model_shares_its_blocks_and_remembers_it() {
    let (bench, hub) = (Bench::new(), Hub::start(NAME, repository(), Mood::default()));
    let a = launch(&bench, "a", &hub.endpoint, &format!("start --model {NAME}"), "").ready().await;
    let b = a.mirror(&bench, "b", "", "").ready().await;
    assert!(b.process.stderr().contains(&format!("{NAME}@{COMMIT}")), "{}", b.process.stderr());
    b.shares_with(&a).await;
    assert_eq!(std::fs::read(weights_of(&bench, "b")).unwrap(), super::weights());
    assert_eq!(
        std::fs::read_to_string(repository_of(&bench, "b").join("refs/main")).unwrap(),
        COMMIT
    );

    drop((a, b));
    let again = launch(&bench, "b", NO_HUB, "start", "").ready().await;
    assert_eq!(again.answer("Hello").await["model"], NAME);
}

#[tokio::test]
async fn a_folders_model_and_harmless_flags_are_taken_and_no_other_file_or_flag() {
    let bench = Bench::new();
    copy_folder(&tiny(), &bench.path("model"));
    bench.file("model/notes.json", "private");
    let command = "start --engine vllm --model ./model -- --block-size 32 --log-level-http hunter2";
    let a = launch(&bench, "a", NO_HUB, command, &fake_command()).ready().await;
    let b = a.mirror(&bench, "b", "", &fake_command()).ready().await;
    b.shares_with(&a).await;
    let log = b.process.stderr();
    let named = log.lines().find(|it| it.contains("were not taken"));
    assert!(
        named.is_some_and(|it| it.contains("--log-level-http")) && !log.contains("hunter2"),
        "{log}"
    );
    let found = std::process::Command::new("grep")
        .arg("-r")
        .arg("private")
        .arg(bench.path("b-cache"))
        .output()
        .unwrap();
    assert_eq!(found.status.code(), Some(1), "{found:?}");

    // The copy is offered in turn, and the command is never taken.
    drop(a);
    let c = b.mirror(&bench, "c", "", "[engine.server]\ncommand = [\"/no/such/vllm\"]\n");
    c.ended().refused_with(1, &["/no/such/vllm"]);
}

#[tokio::test]
async fn nodes_of_a_site_that_start_together_download_a_model_once() {
    let (bench, (hub, bytes)) = (Bench::new(), large_model());
    let a = launch(&bench, "a", NO_HUB, "start --engine none", "").ready().await;
    let join = format!("join {} {MOCK}", a.address);
    let all = ["b", "c", "d"].map(|name| launch(&bench, name, &hub.endpoint, &join, "").ready());
    let _all = futures::future::join_all(all).await;
    assert_eq!(asked_for(&hub.asked(), "GET /store/model.safetensors"), 1);
    assert!(
        ["b", "c", "d"].iter().all(|it| std::fs::read(weights_of(&bench, it)).unwrap() == bytes)
    );
}

#[tokio::test]
async fn a_holder_with_wrong_bytes_is_gone_around_or_named_and_they_are_never_used() {
    let (bench, (hub, bytes)) = (Bench::new(), large_model());
    let a = launch(&bench, "a", &hub.endpoint, &format!("start {MOCK}"), "").ready().await;
    let b = a.mirror(&bench, "b", "", "").ready().await;
    let file = std::fs::File::options().write(true).open(weights_of(&bench, "a")).unwrap();
    (0..9).for_each(|mib| file.write_all_at(b"wrong", mib << 20).unwrap());
    let c = a.mirror(&bench, "c", "", "").ready().await;
    assert!(std::fs::read(weights_of(&bench, "c")).unwrap() == bytes);

    drop((b, c));
    let refused = a.mirror(&bench, "d", "", "").ended();
    refused.refused_with(1, &["wrong SHA-256"]);
    bench.file("e-cache", "no folder");
    assert!(a.mirror(&bench, "e", "", "").ended().refused(1).1.contains("HF_HOME"));
    assert!(!weights_of(&bench, "d").exists());
}

#[tokio::test]
async fn a_fetch_whose_holder_dies_uses_nothing_and_resumes_later() {
    let (bench, (hub, bytes)) = (Bench::new(), large_model());
    let slow = "[transfer]\nthrottle_mb_s = 1.0\n";
    let a = launch(&bench, "a", &hub.endpoint, &format!("start {MOCK}"), slow).ready().await;
    let b = a.mirror(&bench, "b", "", "");
    let draft =
        repository_of(&bench, "b").join(format!("blobs/{}.ranges", super::fake::sha256(&bytes)));
    eventually("the first range has come", async || {
        std::fs::read(&draft).ok()?.starts_with(&bytes[..1 << 20]).then_some(())
    })
    .await;
    drop(a);
    b.ended().refused_with(1, &["member", WEIGHTS]);
    assert!(!weights_of(&bench, "b").exists());

    let a = launch(&bench, "a", NO_HUB, &format!("start {MOCK}"), "").ready().await;
    let _b = a.mirror(&bench, "b", "", "").ready().await;
    assert!(std::fs::read(weights_of(&bench, "b")).unwrap() == bytes && !draft.exists());
}

#[tokio::test]
async fn a_peer_with_several_models_or_none_is_named_and_a_plain_join_says_what_it_serves() {
    let bench = Bench::new();
    let two =
        ["one", "two"].map(|name| format!("[[engine]]\nkind = \"mock\"\nserved_name = {name:?}\n"));
    let a = launch(&bench, "a", NO_HUB, "start", &two.concat()).ready().await;
    a.mirror(&bench, "b", "", "").ended().refused_with(2, &["one, two"]);
    a.mirror(&bench, "b", "--engine mock", "").ended().refused_with(2, &["--mirror"]);
    let b = a.mirror(&bench, "b", "--model two", "").ready().await;
    assert!(b.process.stderr().contains("name=\"two\""), "{}", b.process.stderr());

    let join = |name, engine| {
        launch(&bench, name, NO_HUB, &format!("join {} --engine {engine}", a.address), "").ready()
    };
    let (none, other) = (join("c", "none").await, join("d", "mock").await);
    none.mirror(&bench, "e", "", "").ended().refused_with(2, &["serves no model"]);
    eventually("the plain join says so", async || {
        other.process.stderr().contains("serves builtin, and the others one, two").then_some(())
    })
    .await;
}

/// NVML on a machine with one GPU, of which 1 GiB and a byte are free.
const NVML: &str = r#"
int nvmlInit_v2(void) { return 0; }
int nvmlShutdown(void) { return 0; }
int nvmlDeviceGetCount_v2(unsigned *count) { *count = 1; return 0; }
int nvmlDeviceGetHandleByIndex_v2(unsigned index, void **device) { *device = 0; return index; }
int nvmlDeviceGetMemoryInfo(void *device, unsigned long long *bytes) { bytes[1] = (1 << 30) + 1; return 0; }
int nvmlDeviceGetUUID(void *device, char *uuid, unsigned length) { uuid[0] = 0; return 0; }
"#;

#[tokio::test]
async fn a_model_that_does_not_fit_the_gpus_is_refused_before_it_is_fetched() {
    let bench = Bench::new();
    std::fs::create_dir(bench.path("b-libraries")).unwrap();
    let mut compiler = std::process::Command::new("cc");
    compiler
        .args(["-shared", "-fPIC", &bench.file("nvml.c", NVML), "-o"])
        .arg(bench.path("b-libraries/libnvidia-ml.so.1"));
    assert!(compiler.status().unwrap().success());
    let command = format!("start --engine vllm --model {}", tiny().display());
    let a = launch(&bench, "a", NO_HUB, &command, &fake_command()).ready().await;
    a.mirror(&bench, "b", "", &fake_command()).ended().refused_with(1, &["does not fit", "GPU"]);
    assert!(!bench.path("b-cache").exists() && !bench.path("b/mirror.toml").exists());
}
