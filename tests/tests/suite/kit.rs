//! Clusters of real processes, and waiting for what they show.

use crate::command::{Bench, Ended};
use load::client::{Call, Client, Dialect, Outcome};
use load::fleet::{Fleet, FleetOptions, NodeOptions};
use load::talk::Conversation;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Longest wait for anything; the machine may be busy.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
/// The same for what may wait for a real engine to start.
fn patience() -> Duration {
    let real = ["DYNAMO_TEST_VLLM", "DYNAMO_TEST_SGLANG"].map(std::env::var_os);
    if real.iter().any(Option::is_some) { PATIENCE * 10 } else { PATIENCE }
}

/// Between two looks at a condition.
const POLL: Duration = Duration::from_millis(20);

/// The binary under test, built beside the test executable's folder.
pub(crate) fn binary() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let folder = test.parent().and_then(Path::parent).unwrap();
    let binary = folder.join("dynamo-node");
    assert!(binary.exists(), "{} is missing: run `./dev build` first", binary.display());
    binary
}

/// Looks again and again until `probe` finds something.
pub(crate) async fn eventually<T>(what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = probe().await {
            return found;
        }
        assert!(started.elapsed() < patience(), "{what}: not within {} s", patience().as_secs());
        tokio::time::sleep(POLL).await;
    }
}

/// A running cluster. When a test fails, the ends of its nodes' logs are printed.
pub(crate) struct Cluster {
    pub(crate) fleet: Fleet,
    pub(crate) client: Client,
    pub(crate) http: reqwest::Client,
    pub(crate) model: String,
}

impl Cluster {
    /// Starts one node per entry of `nodes`; `model` is a path.
    pub(crate) async fn start(model: &Path, nodes: Vec<NodeOptions>) -> Self {
        Self::of(Some(model), nodes).await
    }

    /// Starts nodes whose own options name their models.
    pub(crate) async fn mixed(nodes: Vec<NodeOptions>) -> Self {
        Self::of(None, nodes).await
    }

    async fn of(model: Option<&Path>, nodes: Vec<NodeOptions>) -> Self {
        let mut options = FleetOptions::new(binary(), nodes.len() as u32);
        options.model = model.map(|model| model.display().to_string());
        options.config = "[dram]\nmib = 160\n".into();
        options.per_node = nodes;
        options.ready_within = patience() * 2;
        let fleet = Fleet::start(options).await.unwrap();
        let client = Client::new(PATIENCE * 3).unwrap();
        let model = eventually("node 0 lists a model", async || {
            client.models(fleet.node(0).http()).await.ok()?.into_iter().next()
        });
        let model = model.await;
        Self { fleet, client, http: http(), model }
    }

    /// Starts so many nodes with one model and nothing special.
    pub(crate) async fn plain(model: &Path, nodes: usize) -> Self {
        Self::start(model, vec![NodeOptions::default(); nodes]).await
    }

    /// The node id at a position.
    pub(crate) fn id(&self, node: usize) -> String {
        self.fleet.node(node).node_id().to_owned()
    }

    /// An address of a node's HTTP listener.
    pub(crate) fn url(&self, node: usize, path: &str) -> String {
        format!("{}{path}", self.fleet.node(node).http())
    }

    /// A greedy call in the Chat dialect; nowhere bound.
    pub(crate) fn call(&self, entry: usize, text: &str) -> Call {
        self.conversation(entry, Dialect::Chat, Conversation::question(text))
    }

    /// A greedy call with a conversation.
    pub(crate) fn conversation(&self, entry: usize, dialect: Dialect, talk: Conversation) -> Call {
        Call::new(self.fleet.node(entry).http(), dialect, &self.model, talk)
    }

    /// A call that enters at a node and must be served there, under a salt.
    pub(crate) fn bound(&self, node: usize, text: &str, salt: &str) -> Call {
        let mut call = self.call(node, text);
        call.target = Some(self.id(node));
        call.cache_salt = Some(salt.to_owned());
        call
    }

    /// Makes a call that must succeed.
    pub(crate) async fn answer(&self, call: &Call) -> Outcome {
        let outcome = self.client.call(call).await;
        assert_eq!(outcome.error, None, "{outcome:?}");
        outcome
    }

    /// A JSON document of a node.
    pub(crate) async fn get(&self, node: usize, path: &str) -> Value {
        let response = self.http.get(self.url(node, path)).send().await.unwrap();
        assert_eq!(response.status(), 200, "{path}");
        response.json().await.unwrap()
    }

    /// Posts a body; returns status and body.
    pub(crate) async fn post(&self, node: usize, path: &str, body: &Value) -> (u16, Value) {
        let request = self.http.post(self.url(node, path)).json(body);
        let response = request.send().await.unwrap();
        (response.status().as_u16(), response.json().await.unwrap())
    }

    /// What a node says about a member: its entry in the status.
    pub(crate) async fn view(&self, node: usize, member: &str) -> Value {
        let status = self.get(node, "/admin/v1/status").await;
        let nodes = status["nodes"].as_array().unwrap();
        nodes.iter().find(|n| n["id"] == member).cloned().unwrap_or_default()
    }

    /// Waits until a node sees a member in a state.
    pub(crate) async fn sees(&self, node: usize, member: &str, state: &str) {
        let what = format!("n{node} sees {member} {state}");
        eventually(&what, async || (self.view(node, member).await["state"] == state).then_some(()))
            .await;
    }

    /// A node's metrics: name with labels → value.
    pub(crate) async fn metrics(&self, node: usize) -> BTreeMap<String, f64> {
        let response = self.http.get(self.url(node, "/metrics")).send().await.unwrap();
        let text = response.text().await.unwrap();
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        lines
            .filter_map(|line| {
                let (name, value) = line.rsplit_once(' ')?;
                Some((name.to_owned(), value.parse().ok()?))
            })
            .collect()
    }

    /// One of them, without its prefix.
    pub(crate) async fn metric(&self, node: usize, name: &str) -> u64 {
        self.metrics(node).await[&format!("dynamo_node_{name}")] as u64
    }

    /// Ends a node, in order or by SIGKILL, and starts it again.
    pub(crate) async fn restart(&mut self, node: usize, orderly: bool) {
        let running = self.fleet.node_mut(node);
        if orderly {
            running.terminate().unwrap();
            assert!(running.wait_exit(PATIENCE).await.unwrap().success());
        } else {
            running.kill9().await.unwrap();
        }
        running.restart().await.unwrap();
        self.fleet.wait_whole(PATIENCE).await.unwrap();
    }

    /// Runs a command of the binary against a node.
    pub(crate) fn command(&self, node: usize, arguments: &str) -> Ended {
        Bench::new().run(&format!("{arguments} --node {}", self.fleet.node(node).http()))
    }

    /// What such a command prints with `--json`.
    pub(crate) fn report(&self, node: usize, arguments: &str) -> Value {
        let ended = self.command(node, &format!("{arguments} --json"));
        assert_eq!(ended.code, Some(0), "{ended:?}");
        serde_json::from_str(&ended.stdout).unwrap()
    }

    /// The sum of a column over the blocks of a session that a node has in a tier.
    pub(crate) async fn held(&self, node: usize, tier: &str, session: &str, column: &str) -> u64 {
        let listed = self.get(node, &format!("/admin/v1/blocks?session={session}")).await;
        let rows = listed["rows"].as_array().unwrap().iter();
        let rows = rows.filter(|row| row["node"] == self.id(node) && row["tier"] == tier);
        rows.filter_map(|row| row[column].as_u64()).sum()
    }

    /// A session's turn on a node; returns its prompt tokens and how many of them were cached.
    pub(crate) async fn turn(
        &self,
        node: usize,
        session: &str,
        text: &str,
        mut nvext: Value,
    ) -> (u64, u64) {
        (nvext["target"], nvext["cache_salt"]) = (self.id(node).into(), "salt".into());
        let body = json!({"messages": [{"role": "user", "content": text}], "max_tokens": 1, "nvext": nvext});
        let request = self.http.post(self.url(node, "/v1/chat/completions")).json(&body);
        let response = request.header("x-dynamo-session-id", session).send().await.unwrap();
        let answer: Value = response.json().await.unwrap();
        let count = |path| answer.pointer(path).and_then(Value::as_u64);
        let counts =
            count("/usage/prompt_tokens").zip(count("/usage/prompt_tokens_details/cached_tokens"));
        counts.unwrap_or_else(|| panic!("{answer}"))
    }

    /// A first turn, and the wait until its blocks are on the node's disk; returns their number.
    pub(crate) async fn stored(&self, node: usize, session: &str, text: &str, nvext: Value) -> u64 {
        let blocks = self.turn(node, session, text, nvext).await.0 / 16;
        eventually("the prompt is on disk", async || {
            (self.held(node, "nvme", session, "blocks").await >= blocks).then_some(blocks)
        })
        .await
    }

    /// Leases on a node's slots.
    pub(crate) async fn leases(&self, node: usize) -> f64 {
        self.metrics(node).await["dynamo_node_leases"]
    }

    /// Waits until a node runs or queues a request; returns its position.
    pub(crate) async fn serving(&self) -> usize {
        eventually("a node serves a request", async || {
            for node in self.fleet.nodes().iter().filter(|node| node.running()) {
                if self.metrics(node.index()).await["dynamo_node_running_requests"] > 0.0 {
                    return Some(node.index());
                }
            }
            None
        })
        .await
    }

    /// Waits until no running node holds a batch slot or a lease, or is believed to have load.
    pub(crate) async fn is_idle(&self) {
        for node in self.fleet.nodes().iter().filter(|node| node.running()).map(|n| n.index()) {
            eventually(&format!("n{node} is idle"), async || {
                let metrics = self.metrics(node).await;
                let held = metrics["dynamo_node_running_requests"] + metrics["dynamo_node_leases"];
                let own = self.view(node, &self.id(node)).await;
                let load =
                    ["running", "waiting"].map(|key| own["engines"][0]["load"][key].as_f64());
                (held + load.into_iter().flatten().sum::<f64>() == 0.0).then_some(())
            })
            .await;
        }
    }

    /// Where a prompt would go, as a node sees it.
    pub(crate) async fn explain(&self, entry: usize, text: &str, salt: &str) -> Value {
        let body = json!({
            "model": self.model,
            "messages": [{ "role": "user", "content": text }],
            "nvext": { "cache_salt": salt },
        });
        let (status, explanation) = self.post(entry, "/admin/v1/route/explain", &body).await;
        assert_eq!(status, 200, "{explanation}");
        explanation
    }

    /// Waits until node `at` would have node `by` fetch at least `share` of the prompt from
    /// node `from`: the index has arrived.
    pub(crate) async fn would_fetch(
        &self,
        (at, by, from): (usize, usize, usize),
        (text, salt): (&str, &str),
        share: f64,
    ) {
        let (by, from) = (self.id(by), self.id(from));
        eventually("the prefix of another node is known", async || {
            let explanation = self.explain(at, text, salt).await;
            let tokens = explanation["tokens"].as_f64()?;
            let candidates = explanation["candidates"].as_array()?;
            let candidate = candidates.iter().find(|c| c["node"] == by.as_str())?;
            let sources = candidate["sources"].as_array()?.iter();
            let sources = sources.filter(|source| source["node"] == from.as_str());
            let fetched: f64 =
                sources.filter_map(|s| Some(s["end"].as_f64()? - s["start"].as_f64()?)).sum();
            // Until then the plan may be to wait for a prefill that was announced.
            (fetched >= share * tokens && candidate["wait_ms"].as_f64() <= Some(0.0)).then_some(())
        })
        .await;
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in self.fleet.nodes() {
                eprintln!("the end of n{}'s log:\n{}", node.index(), node.log_tail());
            }
        }
    }
}

/// A node with TOML text after the common one.
pub(crate) fn with_config(config: &str) -> NodeOptions {
    NodeOptions { config: config.into(), ..NodeOptions::default() }
}

/// A node without an engine: it only takes requests.
pub(crate) fn entry_only() -> NodeOptions {
    NodeOptions {
        args: vec!["--engine".into(), "none".into()],
        serving: false,
        ..NodeOptions::default()
    }
}

/// An HTTP client that takes no proxy from the environment.
pub(crate) fn http() -> reqwest::Client {
    common::http::plain().timeout(PATIENCE).build().unwrap()
}

/// Threads that keep cores busy until dropped.
pub(crate) struct Spinners {
    go: std::sync::Arc<std::sync::atomic::AtomicBool>,
    threads: Vec<std::thread::JoinHandle<()>>,
}

impl Spinners {
    pub(crate) fn start(count: usize) -> Self {
        let go = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(true));
        let spin = |go: std::sync::Arc<std::sync::atomic::AtomicBool>| {
            move || {
                while go.load(std::sync::atomic::Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            }
        };
        let threads = (0..count).map(|_| std::thread::spawn(spin(go.clone()))).collect();
        Self { go, threads }
    }
}

impl Drop for Spinners {
    fn drop(&mut self) {
        self.go.store(false, std::sync::atomic::Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// A node with the mock engine, whose answers end only at their limit; `settings` go into its section.
pub(crate) fn mock(settings: &str) -> NodeOptions {
    with_config(&format!(
        "[engine]\nkind = \"mock\"\n[engine.mock]\nanswer_tokens = 0\n{settings}\n"
    ))
}

/// The same with a disk. It is so slow that it prefers reading and fetching; `more` are further sections.
pub(crate) fn storing(more: &str) -> NodeOptions {
    mock(&format!(
        "speedup = 0.2\n[nvme]\nmib = 64\n\
         [placement]\nassume_prefill_tokens_s = 100.0\nassume_bandwidth_mb_s = 1000.0\n{more}"
    ))
}

pub(crate) fn in_site(site: &str, mut node: NodeOptions) -> NodeOptions {
    node.args.extend(["--site".into(), site.into()]);
    node
}
