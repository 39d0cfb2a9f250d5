//! Members that lose each other: they say so, and they find each other again.

use crate::command::{Bench, Process, copy_folder, ports};
use crate::kit::{PATIENCE, eventually, http};
use serde_json::Value;

/// A machine whose node is started and stopped by hand. It runs the mock engine.
pub(crate) struct Machine<'a> {
    bench: &'a Bench,
    name: &'static str,
    ports: (u16, u16),
    pub(crate) variables: Vec<(&'static str, String)>,
}

impl<'a> Machine<'a> {
    /// `name` is its data folder. Each call gives other addresses.
    pub(crate) fn new(bench: &'a Bench, name: &'static str) -> Self {
        Self { bench, name, ports: ports(), variables: Vec::new() }
    }

    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.ports.1)
    }

    pub(crate) fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.ports.0)
    }

    /// The command with which others join it.
    pub(crate) fn join(&self) -> String {
        format!("join {} --token-file {}/join-token", self.address(), self.name)
    }

    pub(crate) fn spawn(&self, command: &str) -> Process {
        let (name, http, address) = (self.name, self.ports.0, self.address());
        let line = format!(
            "{command} --engine mock --data-dir {name} --http 127.0.0.1:{http} --listen {address}"
        );
        let variables: Vec<_> =
            self.variables.iter().map(|(name, v)| (*name, v.as_str())).collect();
        self.bench.spawn_with(&line.split(' ').collect::<Vec<_>>(), &variables)
    }

    /// Runs `start` or `join` until it is ready.
    pub(crate) async fn run(&self, command: &str) -> Process {
        let mut process = self.spawn(command);
        eventually("the node is ready", async || {
            assert!(!process.has_ended(), "{}", process.stderr());
            process.stdout().starts_with("ready ").then_some(())
        })
        .await;
        process
    }

    pub(crate) async fn get(&self, path: &str) -> Option<Value> {
        http().get(self.url() + path).send().await.ok()?.json().await.ok()
    }

    /// Runs a command of the binary against this node.
    pub(crate) fn command(&self, arguments: &str) -> crate::command::Ended {
        self.bench.run(&format!("{arguments} --node {}", self.url()))
    }

    /// What such a command prints with `--json`.
    pub(crate) fn report(&self, arguments: &str) -> Value {
        let ended = self.command(&format!("{arguments} --json"));
        assert_eq!(ended.code, Some(0), "{ended:?}");
        serde_json::from_str(&ended.stdout).unwrap()
    }

    /// Waits until each sees the other serve at its address, and neither warns.
    pub(crate) async fn meets(&self, other: &Self) {
        for (at, of) in [(self, other), (other, self)] {
            eventually(&format!("{} sees {}", at.name, of.name), async || {
                let status = at.get("/admin/v1/status").await?;
                let view =
                    status["nodes"].as_array()?.iter().find(|n| n["address"] == of.address())?;
                let serves = view["state"] == "alive" && view["engines"][0].is_object();
                (serves && status["warnings"][0].is_null()).then_some(())
            })
            .await;
        }
    }

    /// Waits until its status says that it is alone, with these words.
    pub(crate) async fn is_alone(&self, words: &str) {
        eventually(&format!("{} is alone: {words}", self.name), async || {
            let status = self.get("/admin/v1/status").await?;
            (status["alone"] == true && status["warnings"].to_string().contains(words))
                .then_some(())
        })
        .await;
    }
}

/// Case O1, for copies whose boot counter is behind, equal and ahead of the original's.
#[tokio::test]
async fn a_copy_stays_out_however_often_it_is_restarted() {
    let bench = Bench::new();
    let [first, original] = ["first", "original"].map(|name| Machine::new(&bench, name));
    let copy = |name| copy_folder(&bench.path("original"), &bench.path(name));
    let _first = first.run("start").await;
    for name in ["behind", "equal"] {
        drop(original.run(&first.join()).await);
        copy(name);
    }
    let mut running = original.run(&first.join()).await;
    first.meets(&original).await;
    copy("ahead");
    for name in ["behind", "equal", "ahead"] {
        let copy = Machine::new(&bench, name);
        let ended = copy.spawn(&first.join()).ended(PATIENCE);
        assert_eq!(ended.code, Some(1), "{ended:?}");
        for _ in 0..2 {
            let again = copy.spawn(&first.join()).ended(PATIENCE);
            again.refused_with(1, &["has this node's identity", &original.address()]);
        }
        first.meets(&original).await;
        assert!(!running.has_ended(), "{}", running.stderr());
    }
    let copy = Machine::new(&bench, "equal");
    drop(copy.run(&format!("{} --new-identity", first.join())).await);
    let _copy = copy.run("start").await;
    copy.meets(&original).await;
}

/// Makes a data folder one that another machine wrote.
fn from_another_machine(folder: &std::path::Path) {
    let key = std::fs::read_to_string(folder.join("node.key")).unwrap();
    let other = "7".repeat(64);
    let mut lines: Vec<&str> = key.lines().collect();
    lines[2] = &other;
    std::fs::write(folder.join("node.key"), lines.join("\n")).unwrap();
}

#[tokio::test]
async fn a_moved_folder_goes_on_as_its_node_unless_the_original_lives() {
    let bench = Bench::new();
    let [first, original, early, moved] =
        ["first", "original", "early", "moved"].map(|name| Machine::new(&bench, name));
    bench.file("c.toml", "[nvme]\nmib = 64\n[placement]\nassume_prefill_tokens_s = 100.0\n");
    let _first = first.run("start").await;
    let mut running = original.run(&format!("{} --config c.toml", first.join())).await;
    first.meets(&original).await;
    let id = original.get("/admin/v1/status").await.unwrap()["self"].clone();
    let ask = async |machine: &Machine<'_>| -> Value {
        let nvext = serde_json::json!({"target": id, "extra_fields": ["route"]});
        let body = serde_json::json!({"input": "word ".repeat(400), "nvext": nvext});
        let response = http().post(machine.url() + "/v1/responses").json(&body).send().await;
        response.unwrap().json().await.unwrap()
    };
    let stored = ask(&original).await;
    running.terminate();
    assert_eq!(running.ended(PATIENCE).code, Some(0));
    for name in ["early", "moved"] {
        copy_folder(&bench.path("original"), &bench.path(name));
        from_another_machine(&bench.path(name));
    }
    moved.spawn("start").ended(PATIENCE).refused_with(1, &["another machine"]);

    // The original was only rebooting.
    let mistaken = early.run("start --moved").await;
    running = original.run("start").await;
    let ended = mistaken.ended(PATIENCE);
    assert!(ended.stderr.contains("has this node's identity"), "{ended:?}");
    first.meets(&original).await;
    assert!(!running.has_ended(), "{}", running.stderr());
    drop(running);

    let running = moved.run("start --moved --config c.toml").await;
    first.meets(&moved).await;
    let path = format!("/v1/responses/{}", stored["id"].as_str().unwrap());
    assert_eq!(moved.get(&path).await.unwrap()["output"], stored["output"]);
    let again = ask(&moved).await;
    assert_eq!(again["nvext"]["route"]["serving_node"], id);
    assert!(
        again["usage"]["input_tokens_details"]["cached_tokens"].as_u64() > Some(1900),
        "{again}"
    );
    drop(running);
    let _running = moved.run("start").await;
    first.meets(&moved).await;
}

/// Case O3.
#[tokio::test]
async fn nodes_that_all_moved_say_what_they_tried_until_one_is_told_a_new_address() {
    let bench = Bench::new();
    let [old_a, old_b, a, b] = ["a", "b", "a", "b"].map(|name| Machine::new(&bench, name));
    let running = (old_a.run("start").await, old_b.run(&old_a.join()).await);
    old_a.meets(&old_b).await;
    assert_eq!(old_a.get("/health").await.unwrap().to_string(), r#"{"status":"ready"}"#);
    drop(running);

    let _a = a.run("start").await;
    let lost = b.run("join gone.invalid:7600").await;
    a.is_alone(&old_b.address()).await;
    b.is_alone("cannot look up gone.invalid").await;
    assert!(b.get("/health").await.unwrap()["alone"].is_string());
    let tried = format!("at {}, TCP port {} fails", old_a.address(), old_a.ports.1);
    assert!(lost.stderr().contains(&tried), "{}", lost.stderr());
    drop(lost);

    let _b = b.run(&a.join()).await;
    a.meets(&b).await;
    assert!(a.get("/health").await.unwrap()["alone"].is_null());
}

/// Case O4.
#[tokio::test]
async fn a_member_that_a_restored_backup_does_not_know_gets_back_in() {
    let bench = Bench::new();
    let [a, b] = ["a", "b"].map(|name| Machine::new(&bench, name));
    drop(a.run("start").await);
    copy_folder(&bench.path("a"), &bench.path("backup"));
    let before = a.run("start").await;
    let _b = b.run(&a.join()).await;
    a.meets(&b).await;
    drop(before);
    std::fs::remove_dir_all(bench.path("a")).unwrap();
    std::fs::rename(bench.path("backup"), bench.path("a")).unwrap();

    b.is_alone(&a.address()).await;
    let _a = a.run("start").await;
    b.meets(&a).await;
}

#[tokio::test]
async fn a_copy_that_joins_or_advertises_the_original_needs_no_third_member_to_stop() {
    let bench = Bench::new();
    let a = Machine::new(&bench, "a");
    drop(a.run("start").await);
    let copies = [("b", a.join()), ("c", format!("start --advertise {}", a.address()))];
    for (name, _) in &copies {
        copy_folder(&bench.path("a"), &bench.path(name));
    }
    let mut original = a.run(&copies[1].1).await;
    for (name, command) in copies {
        let copy = Machine::new(&bench, name);
        assert_eq!(copy.spawn(&command).ended(PATIENCE).code, Some(1));
        copy.spawn(&command).ended(PATIENCE).refused_with(1, &["has this node's identity"]);
    }
    assert!(!original.has_ended());
}

#[tokio::test]
async fn a_member_that_left_is_not_missed_after_a_restart() {
    let bench = Bench::new();
    let [a, left, killed] = ["a", "left", "killed"].map(|name| Machine::new(&bench, name));
    let running = (a.run("start").await, killed.run(&a.join()).await);
    let leaving = left.run(&a.join()).await;
    a.meets(&left).await;
    a.meets(&killed).await;
    bench.run(&format!("leave --node {}", left.url()));
    leaving.ended(PATIENCE);
    drop(running);
    let _a = a.run("start").await;
    a.is_alone(&killed.address()).await;
    let warnings = a.get("/admin/v1/status").await.unwrap()["warnings"].to_string();
    assert_eq!(warnings.matches("cannot reach member").count(), 1, "{warnings}");
    let _back = killed.run("start").await;
    eventually("it is back", async || a.get("/health").await?["alone"].is_null().then_some(()))
        .await;
}

#[tokio::test]
async fn a_node_looks_for_missing_members_again_after_a_cancelled_drain() {
    let bench = Bench::new();
    let [a, b] = ["a", "b"].map(|name| Machine::new(&bench, name));
    let _a = a.run("start").await;
    let killed = b.run(&a.join()).await;
    a.meets(&b).await;
    assert_eq!(bench.run(&format!("drain --node {}", a.url())).code, Some(0));
    drop(killed);
    eventually("b is dead", async || {
        a.get("/admin/v1/status").await?["nodes"].to_string().contains("\"dead\"").then_some(())
    })
    .await;
    assert_eq!(bench.run(&format!("drain --cancel --node {}", a.url())).code, Some(0));
    a.is_alone(&b.address()).await;
    let jobs = &a.get("/admin/v1/status").await.unwrap()["jobs"];
    let job = serde_json::json!({ "name": "reconnect", "restarts": 0 });
    assert!(jobs.as_array().unwrap().contains(&job), "{jobs}");
    let log = bench.run(&format!("audit export --node {}", a.url())).stdout;
    assert_eq!(log.matches("\"event\":\"admitted\"").count(), 1, "{log}");
}
