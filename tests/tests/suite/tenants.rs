//! Two tenants on one cluster: what each has used, and that neither can tell what the other has sent.

use crate::command::Bench;
use crate::kit::{binary, eventually, http, mock};
use crate::prompts::words;
use load::fleet::{Fleet, FleetOptions};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

struct Tenants {
    fleet: Fleet,
    http: reqwest::Client,
    bench: Bench,
}

impl Tenants {
    async fn start(nodes: u32, settings: &str) -> Self {
        let bench = Bench::new();
        let tenant = |name| {
            format!("[[tenant]]\nname = \"{name}\"\nkeys = [\"the-key-of-tenant-{name}\"]\n")
        };
        bench.secret("keys.toml", ["a", "b"].map(tenant).concat());
        let mut options = FleetOptions::new(binary(), nodes);
        options.config = format!("[http]\nkeys = {:?}\n", bench.path("keys.toml"));
        options.per_node = vec![mock(settings); nodes as usize];
        Self { fleet: Fleet::start(options).await.unwrap(), http: http(), bench }
    }

    /// Returns prompt, cached and generated tokens, and the time that it took.
    async fn ask(&self, node: usize, tenant: &str, text: &str) -> ([u64; 3], Duration) {
        let node = self.fleet.node(node);
        let body = json!({
            "messages": [{"role": "user", "content": text}], "max_tokens": 1,
            "nvext": {"target": node.node_id()},
        });
        let request = self.http.post(format!("{}/v1/chat/completions", node.http())).json(&body);
        let began = Instant::now();
        let response = request.bearer_auth(format!("the-key-of-tenant-{tenant}")).send().await;
        let answer: Value = response.unwrap().json().await.unwrap();
        let paths = ["prompt_tokens", "prompt_tokens_details/cached_tokens", "completion_tokens"];
        let count = |path| answer.pointer(&format!("/usage/{path}")).and_then(Value::as_u64);
        (paths.map(|path| count(path).unwrap_or_else(|| panic!("{answer}"))), began.elapsed())
    }
}

#[tokio::test]
async fn rules_for_a_tenant_without_a_key_give_a_warning() {
    let rules = "[placement]\nshares = { a = 10, c = 10 }\n[kv.tenants]\nB = { max_age_s = 60 }";
    let tenants = Tenants::start(1, rules).await;
    let log = std::fs::read_to_string(tenants.fleet.node(0).log_file()).unwrap();
    let named = ["a", "B", "c"].map(|name| log.contains(&format!("names the tenant {name:?}")));
    assert_eq!(named, [false, true, true], "{log}");
}

#[tokio::test]
async fn usage_is_summed_over_all_nodes_also_dead_ones() {
    let mut tenants = Tenants::start(3, "speedup = 20.0").await;
    let mut expected = Vec::new();
    for (tenant, nodes) in [("a", &[0, 1, 1, 2][..]), ("b", &[1])] {
        let mut sums = [0; 3];
        for node in nodes {
            let counts = tenants.ask(*node, tenant, &words(1, 200)).await.0;
            sums = std::array::from_fn(|at| sums[at] + counts[at]);
        }
        let [prompt, cached, generated] = sums;
        expected.push(format!(
            "{tenant},{},{prompt},{cached},{},{generated}",
            nodes.len(),
            prompt - cached
        ));
    }
    let command = format!("usage --csv --node {}", tenants.fleet.node(0).http());
    let report = |tenants: &Tenants| {
        let csv = tenants.bench.run(&command).stdout;
        assert!(csv.starts_with("day,tenant,key,requests,") && !csv.contains("the-key"), "{csv}");
        let rows = csv.lines().skip(1).map(|line| line.split(',').collect::<Vec<_>>());
        rows.map(|row| [&row[1..2], &row[3..]].concat().join(",")).collect::<Vec<_>>()
    };
    assert_eq!(report(&tenants), expected);
    // A node that stops keeps its counts; one that dies has copied all but its last seconds.
    let node = tenants.fleet.node_mut(1);
    node.terminate().unwrap();
    node.wait_exit(crate::kit::PATIENCE).await.unwrap();
    assert_eq!(report(&tenants)[1], expected[1]);
    tenants.fleet.node_mut(1).restart().await.unwrap();
    eventually("nothing is lost or doubled", async || (report(&tenants) == expected).then_some(()))
        .await;
}

/// The chance that a time of `these` is shorter than one of `those`.
fn auc(these: &[Duration], those: &[Duration]) -> f64 {
    let shorter: usize = these.iter().map(|a| those.iter().filter(|b| a < *b).count()).sum();
    shorter as f64 / (these.len() * those.len()) as f64
}

/// Ranks are compared, never a time with a limit. With 2,000 pairs, 0.55 is five standard errors.
#[tokio::test]
async fn timing_tells_nothing_about_another_tenants_prompts() {
    let timing = "[engine.mock.timing]\nprefill_base_ms = 0.0\nprefill_linear_ms = 0.5\ndecode_base_ms = 0.0";
    let tenants = &Tenants::start(8, timing).await;
    let lane = async |node: usize| {
        let mut times = Vec::new();
        for pair in 0..250 {
            let [sent, new] = [0, 1].map(|n| format!("{n}{node}{pair:03} {}", "x y ".repeat(60)));
            let cold = tenants.ask(node, "a", &sent).await.1;
            let mut probes = [Duration::ZERO; 2];
            for at in [pair % 2, 1 - pair % 2] {
                let ([_, cached, _], time) = tenants.ask(node, "b", [&sent, &new][at]).await;
                assert_eq!(cached, 0);
                probes[at] = time;
            }
            times.push([probes[0], probes[1], tenants.ask(node, "a", &sent).await.1, cold]);
        }
        times
    };
    let times = futures::future::join_all((0..8).map(lane)).await.concat();
    let [sent, new, warm, cold] =
        [0, 1, 2, 3].map(|at| times.iter().map(|it| it[at]).collect::<Vec<_>>());
    let (across, own) = (auc(&sent, &new), auc(&warm, &cold));
    println!("AUC across tenants {across:.3}, within one {own:.3}");
    assert!((0.45..=0.55).contains(&across) && own >= 0.95, "{across} {own}");
}
