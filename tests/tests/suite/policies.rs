//! Placement policies in Python, good and bad.

use crate::command::{Bench, free_ports};
use crate::kit::{eventually, http};
use serde_json::{Value, json};

/// Its priority tells it what to do with a request.
const POLICY: &str = "
import os, threading
class Moody:
    def choose(self, request, candidates):
        print('choosing')
        if request.priority == 1: raise ZeroDivisionError('oops')
        if request.priority == 2: return 'the best one'
        if request.priority == 3: os._exit(1)
        if request.priority == 4: threading.Event().wait()
        return max(candidates, key=lambda it: it.engine)
    def observe(self, outcome):
        print('observed', outcome.output_tokens)
";
const ENGINES: &str =
    "[placement]\npython_timeout_ms = 500\n[[engine]]\nkind = 'mock'\n[[engine]]\nkind = 'mock'\n";

#[tokio::test]
async fn a_policy_decides_and_when_it_fails_the_node_does_and_says_so_once() {
    let bench = Bench::new();
    bench.file("moody.py", POLICY);
    let node = bench.start("--policy python:moody.Moody", ENGINES).await;
    let post = async |path: &str, priority: i32| {
        let nvext = json!({"agent_hints": {"priority": priority}, "extra_fields": ["route"]});
        let body = json!({"messages": [{"role": "user", "content": "hi"}], "max_tokens": 3, "nvext": nvext});
        let answer = http()
            .post(format!("http://127.0.0.1:{}{path}", node.http))
            .json(&body)
            .send()
            .await
            .unwrap();
        answer.error_for_status().unwrap().json::<Value>().await.unwrap()
    };
    let placed_by = async |priority| {
        let answer = post("/v1/chat/completions", priority).await;
        answer["nvext"]["route"]["outcome"].as_str().unwrap().split(':').next().unwrap().to_owned()
    };
    for fault in [1, 2, 3, 4, 1] {
        eventually("it decides", async || (placed_by(0).await == "python").then_some(())).await;
        assert_eq!(placed_by(fault).await, "kv");
    }
    assert_eq!(post("/admin/v1/route/explain", 0).await["winner"], 1);
    let log = node.process.stderr();
    for once in ["raises an error", "moody.py:6", "is restarted", "is too slow"] {
        assert_eq!(log.matches(once).count(), 1, "{once}: {log}");
    }
    assert!(log.contains("choosing") && log.contains("observed 3"), "{log}");
}

#[test]
fn a_policy_that_cannot_start_is_refused_with_the_reason() {
    let bench = Bench::new();
    bench.file("empty.py", "class Empty: pass\n");
    for (name, word) in [
        ("absent.Policy", "absent"),
        ("empty.Other", "Other"),
        ("empty.Empty", "choose"),
        ("Empty", "module"),
    ] {
        let start =
            format!("start --engine mock --data-dir data {} --policy python:{name}", free_ports());
        bench.run(&start).refused_with(2, &[word]);
    }
}
