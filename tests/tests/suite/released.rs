//! This build and the releases in `../shared/releases`: it opens their data folders, they open its
//! own, and they form one cluster.

use crate::architecture::root;
use crate::kit::{Cluster, PATIENCE, binary, entry_only, eventually, mock, with_config};
use crate::models::tiny;
use crate::prompts::text;
use crate::stream::chat;
use load::fleet::NodeOptions;
use protocol::wire::handshake::{VERSION, VERSION_MIN};
use serde_json::json;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

const ENGINES: [&str; 2] = ["mock", "embedded"];

struct Release {
    commit: &'static str,
    /// The newest wire version that it speaks.
    wire: u16,
}

const FIRST: Release = Release { commit: "7366b15", wire: 5 };
const LAST: Release = Release { commit: "833b202", wire: 6 };

impl Release {
    fn folder(&self) -> Option<PathBuf> {
        Some(skip::unless_shared("releases")?.join(self.commit))
    }

    /// Its binary, unpacked once into the target folder.
    fn binary(&self) -> Option<PathBuf> {
        let packed = self.folder()?.join("dynamo-node.xz");
        skip::unless_program("xz")?;
        let binary = Path::new(env!("CARGO_TARGET_TMPDIR")).join(self.commit);
        // Tests run at once, and `ln` never replaces a file that another of them has started.
        let unpack = r#"[ -e "$1" ] || {
            mkdir -p "${1%/*}" && xz -dc "$0" >"$1.$$" && chmod +x "$1.$$" && ln "$1.$$" "$1"; rm "$1.$$"; }"#;
        let said = Command::new("sh").args(["-c", unpack]).args([&packed, &binary]).output();
        assert!(binary.exists(), "{said:?}");
        Some(binary)
    }
}

/// Makes each function a test with each release, in a module named after the release.
macro_rules! with_each_release {
    ($($test:ident),* $(,)?) => {
        with_each_release!(first, FIRST: $($test),*);
        with_each_release!(last, LAST: $($test),*);
    };
    ($module:ident, $release:ident: $($test:ident),*) => {
        mod $module {$(
            #[tokio::test]
            async fn $test() {
                super::$test(&super::$release).await;
            }
        )*}
    };
}

with_each_release!(
    its_kept_data_folder_opens,
    upgrade_and_rollback_keep_identity_responses_and_blocks,
    old_and_new_nodes_join_each_other_and_share_requests_and_blocks,
    the_level_rises_when_the_last_old_node_is_gone_and_survives_a_restart,
    a_stream_of_an_old_entry_node_moves_off_a_draining_node_and_leaves_nothing_behind,
    a_stream_goes_on_when_an_old_serving_node_dies,
);

/// `open.sh` listens on fixed ports, so it gets a network of its own. The responses in the kept
/// folders expire in January 2027, so it also gets a clock that is set to before then.
async fn its_kept_data_folder_opens(release: &Release) {
    let Some(folder) = release.folder() else { return };
    let Some(_) =
        ["ip", "xz", "faketime"].iter().try_for_each(|it| skip::unless_program(it).map(drop))
    else {
        return;
    };
    let Some(mut unshare) = skip::unless_namespaces() else { return };
    unshare
        .args(["sh", "-c", r#"ip link set lo up && exec faketime -m 2026-12-28 bash "$0" "$1""#])
        .args([folder.join("open.sh"), root().join("tests/fixtures/slow_mock.sh")])
        .env("NODE_BINARY", binary())
        .envs([("FAKETIME_DONT_FAKE_MONOTONIC", "1"), ("NO_FAKE_STAT", "1")]);
    let output = tokio::process::Command::from(unshare).output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// A node that prefers reading and fetching to computing.
fn node(binary: &Path, engine: &str) -> NodeOptions {
    let config = format!(
        "[engine]\nkind = \"{engine}\"\n[engine.mock]\nspeedup = 0.2\n[nvme]\nmib = 64\n\
         [placement]\nassume_prefill_tokens_s = 100.0\nassume_bandwidth_mb_s = 1000.0\n"
    );
    NodeOptions { binary: Some(binary.to_owned()), ..with_config(&config) }
}

async fn upgrade_and_rollback_keep_identity_responses_and_blocks(release: &Release) {
    let Some(old) = release.binary() else { return };
    for engine in ENGINES {
        let folder = tempfile::tempdir().unwrap();
        let installed = folder.path().join("dynamo-node");
        symlink(old.canonicalize().unwrap(), &installed).unwrap();
        let mut cluster = Cluster::start(&tiny(), vec![node(&installed, engine)]).await;
        let id = cluster.id(0);
        for (salt, next) in [("upgrade", &binary()), ("rollback", &old)] {
            let call = cluster.bound(0, &text(1, 1500), salt);
            let cold = cluster.answer(&call).await;
            let body = json!({"input": salt, "max_output_tokens": 8});
            let (_, stored) = cluster.post(0, "/v1/responses", &body).await;

            let node = cluster.fleet.node_mut(0);
            node.terminate().unwrap();
            assert!(node.wait_exit(PATIENCE).await.unwrap().success());
            std::fs::remove_file(&installed).unwrap();
            symlink(next.canonicalize().unwrap(), &installed).unwrap();
            node.restart().await.unwrap();

            assert_eq!(cluster.id(0), id);
            let path = format!("/v1/responses/{}", stored["id"].as_str().unwrap());
            assert_eq!(cluster.get(0, &path).await, stored, "{engine}, {salt}");
            let warm = cluster.answer(&call).await;
            assert_eq!(warm.cached.nvme, (cold.prompt_tokens - 1) / 16 * 16, "{engine}, {salt}");
            assert_eq!(warm.token_ids, cold.token_ids, "{engine}, {salt}");
        }
    }
}

async fn old_and_new_nodes_join_each_other_and_share_requests_and_blocks(release: &Release) {
    let Some(old) = release.binary() else { return };
    for engine in ENGINES {
        for order in [[&old, &binary()], [&binary(), &old]] {
            let cluster = Cluster::start(&tiny(), order.map(|b| node(b, engine)).to_vec()).await;
            let new = usize::from(*order[0] == old);
            assert_eq!(cluster.view(new, &cluster.id(1 - new)).await["wire"], release.wire);
            assert_eq!(wire(&cluster, new).await["level"], 5);
            shares(&cluster, 0, 1).await;
        }
    }
}

/// A request that enters at `other` is served at `holder`; then `other` fetches its blocks.
async fn shares(cluster: &Cluster, holder: usize, other: usize) {
    let prompt = text(2 + holder as u64, 1500);
    let mut forwarded = cluster.bound(other, &prompt, "salt");
    forwarded.target = Some(cluster.id(holder));
    let cold = cluster.answer(&forwarded).await;
    cluster.would_fetch((other, other, holder), (&prompt, "salt"), 0.9).await;
    let fetched = cluster.answer(&cluster.bound(other, &prompt, "salt")).await;
    assert!(fetched.cached.peer > cold.prompt_tokens / 2, "{fetched:?}");
    assert_eq!(fetched.token_ids, cold.token_ids);
}

async fn wire(cluster: &Cluster, node: usize) -> serde_json::Value {
    cluster.get(node, "/admin/v1/status").await["wire"].clone()
}

async fn level_is(cluster: &Cluster, node: usize, level: u16) {
    eventually(&format!("level {level} at node {node}"), async || {
        (wire(cluster, node).await["level"] == level).then_some(())
    })
    .await;
}

#[tokio::test]
async fn the_last_release_shares_requests_and_blocks_at_its_higher_level_too() {
    let Some(old) = LAST.binary() else { return };
    for engine in ENGINES {
        let mut nodes = vec![node(&old, engine), node(&binary(), engine)];
        for node in &mut nodes {
            node.config += "[gossip]\nlevel_after_s = 0\n";
        }
        let cluster = Cluster::start(&tiny(), nodes).await;
        for node in [0, 1] {
            level_is(&cluster, node, LAST.wire).await;
        }
        shares(&cluster, 0, 1).await;
        shares(&cluster, 1, 0).await;
    }
}

#[tokio::test]
async fn nothing_is_withdrawn_beside_the_last_release_and_one_that_was_down_is_kept_out() {
    let Some(old) = LAST.binary() else { return };
    let mut cluster = Cluster::mixed(vec![node(&old, "mock"), node(&binary(), "mock")]).await;
    let older = cluster.id(0);
    for command in ["rotate", "keys add --tenant a", "tenants set a --priority 1"] {
        cluster.command(1, command).refused_with(1, &[&older[..8], "older release"]);
    }
    cluster.answer(&cluster.call(0, "Hello")).await;
    cluster.answer(&cluster.call(1, "Hello")).await;
    for node in 0..2 {
        let usage = cluster.get(node, "/admin/v1/usage").await;
        assert_eq!((&usage["usage"][0]["requests"], &usage["usage"][1]), (&json!(2), &json!(null)));
    }
    let by_model = cluster.report(1, "usage --by-model")["usage"].clone();
    assert_eq!([&by_model[0]["model"], &by_model[1]["model"]], [&json!(""), &json!(cluster.model)]);

    cluster.fleet.node_mut(0).kill9().await.unwrap();
    cluster.sees(1, &older, "dead").await;
    let pending = &cluster.report(1, "keys add --tenant a")["pending"][0];
    assert!(pending["node"] == older && pending.to_string().contains("older release"), "{pending}");
    cluster.fleet.node_mut(0).restart().await.unwrap();
    eventually("the older release is named", async || {
        cluster.get(1, "/admin/v1/status").await["warnings"]
            .to_string()
            .contains("upgrade")
            .then_some(())
    })
    .await;
    assert_eq!(cluster.view(1, &older).await["state"], "dead");
}

#[tokio::test]
async fn purges_cross_between_this_build_and_the_last_release() {
    let Some(old) = LAST.binary() else { return };
    let cluster = Cluster::mixed(vec![node(&binary(), "mock"), node(&old, "mock")]).await;
    for (asked, holder) in [(0, 1), (1, 0)] {
        let (session, prompt) = (format!("s{holder}"), text(holder as u64, 1500));
        cluster.turn(holder, &session, &prompt, json!({})).await;
        assert!(cluster.turn(holder, &session, &prompt, json!({})).await.1 > 0);
        let receipt = cluster.report(asked, &format!("blocks purge --session {session}"));
        assert_eq!(receipt["pending"], json!([]), "{receipt}");
        assert_eq!(cluster.turn(holder, &session, &prompt, json!({})).await.1, 0);
    }
}

#[tokio::test]
async fn a_purge_waits_for_the_first_release_and_reaches_its_disk_with_the_upgrade() {
    let Some(old) = FIRST.binary() else { return };
    let folder = tempfile::tempdir().unwrap();
    let installed = folder.path().join("dynamo-node");
    symlink(old.canonicalize().unwrap(), &installed).unwrap();
    let nodes = vec![node(&binary(), "mock"), node(&installed, "mock")];
    let (mut cluster, prompt) = (Cluster::mixed(nodes).await, text(1, 1500));
    cluster.turn(1, "s", &prompt, json!({})).await;
    cluster.would_fetch((0, 0, 1), (&prompt, "salt"), 0.9).await;
    let receipt = cluster.report(0, "blocks purge --session s");
    assert_eq!(receipt["pending"][0]["reason"], "it runs an older release");
    assert_eq!(cluster.turn(0, "s", &prompt, json!({"max_age_ms": 0})).await.1, 0);
    std::fs::remove_file(&installed).unwrap();
    symlink(binary(), &installed).unwrap();
    cluster.restart(1, true).await;
    assert_eq!(cluster.turn(1, "s", &prompt, json!({})).await.1, 0);
}

#[tokio::test]
async fn penalties_go_to_new_nodes_and_are_not_reported_where_only_the_first_release_serves() {
    let Some(old) = FIRST.binary() else { return };
    let nodes = vec![node(&old, "embedded"), node(&binary(), "embedded"), entry_only()];
    let mut cluster = Cluster::start(&tiny(), nodes).await;
    let body = json!({
        "input": "Hello", "max_output_tokens": 8, "frequency_penalty": 1.5, "store": false,
        "nvext": {"extra_fields": ["route"]},
    });
    for (server, applied) in [(1, 1.5), (0, 0.0)] {
        for _ in 0..4 {
            let (_, response) = cluster.post(2, "/v1/responses", &body).await;
            assert_eq!(
                response["nvext"]["route"]["serving_node"],
                cluster.id(server),
                "{response}"
            );
            assert_eq!(response["frequency_penalty"], applied);
        }
        cluster.fleet.node_mut(server).kill9().await.unwrap();
    }
}

async fn the_level_rises_when_the_last_old_node_is_gone_and_survives_a_restart(release: &Release) {
    let Some(old) = release.binary() else { return };
    let new = with_config("[gossip]\nlevel_after_s = 0\n");
    let mut cluster = Cluster::start(&tiny(), vec![node(&old, "embedded"), new]).await;
    level_is(&cluster, 1, release.wire).await;
    let expected = json!({"version": VERSION, "min": VERSION_MIN, "level": release.wire});
    assert_eq!(wire(&cluster, 1).await, expected);
    cluster.fleet.node(0).terminate().unwrap();
    assert!(cluster.fleet.node_mut(0).wait_exit(PATIENCE).await.unwrap().success());
    level_is(&cluster, 1, VERSION).await;
    cluster.fleet.node_mut(0).restart().await.unwrap();
    cluster.fleet.node_mut(1).restart().await.unwrap();
    cluster.sees(1, &cluster.id(0), "alive").await;
    assert_eq!(wire(&cluster, 1).await["level"], VERSION);
}

async fn a_stream_of_an_old_entry_node_moves_off_a_draining_node_and_leaves_nothing_behind(
    release: &Release,
) {
    let Some(old) = release.binary() else { return };
    let entry = NodeOptions { binary: Some(old), ..entry_only() };
    let cluster = Cluster::mixed(vec![entry, mock(""), mock("")]).await;
    let (whole, _) = chat(&cluster, "Hello", 400, json!({})).await.said().await;
    for reads_on in [true, false] {
        let mut stream =
            chat(&cluster, "Hello", if reads_on { 400 } else { 50_000 }, json!({})).await;
        stream.content().await;
        let first = serving(&cluster).await;
        cluster.post(first, "/admin/v1/drain", &json!({})).await;
        eventually("it moved", async || (cluster.leases(3 - first).await == 1.0).then_some(()))
            .await;
        if reads_on {
            assert_eq!(stream.said().await.0, whole);
        } else {
            drop(stream);
        }
        for node in [1, 2] {
            eventually("its lease ends", async || {
                (cluster.leases(node).await == 0.0).then_some(())
            })
            .await;
        }
        cluster.http.delete(cluster.url(first, "/admin/v1/drain")).send().await.unwrap();
        cluster.fleet.wait_whole(PATIENCE).await.unwrap();
    }
}

/// Which of the nodes 1 and 2 holds a lease. 7366b15 has no other metric for it.
async fn serving(cluster: &Cluster) -> usize {
    if cluster.leases(1).await > 0.0 { 1 } else { 2 }
}

async fn a_stream_goes_on_when_an_old_serving_node_dies(release: &Release) {
    let Some(old) = release.binary() else { return };
    let old = NodeOptions { binary: Some(old), ..mock("") };
    let mut cluster = Cluster::mixed(vec![entry_only(), old.clone(), old]).await;
    let (whole, _) = chat(&cluster, "Hello", 400, json!({})).await.said().await;
    let mut stream = chat(&cluster, "Hello", 400, json!({})).await;
    stream.content().await;
    let victim = serving(&cluster).await;
    cluster.fleet.node_mut(victim).kill9().await.unwrap();
    let (said, route) = stream.said().await;
    assert_eq!((said, &route["resumed"][0]["cause"]), (whole, &json!("node_lost")));
}
