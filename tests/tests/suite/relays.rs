//! Members that can dial out, but cannot be dialled.

use crate::kit::{Cluster, eventually, storing};
use crate::models::tiny;
use crate::prompts::text;
use load::fleet::NodeOptions;

/// Without it, a hole would soon replace the relay.
const NO_UDP: &str = "[transfer]\nudp = false";

/// Nothing listens at the address that it tells.
fn hidden(site: &str, more: &str) -> NodeOptions {
    let args = ["--site", site, "--advertise", "127.0.0.1:1"].map(String::from).to_vec();
    NodeOptions { args, ..storing(more) }
}

/// Waits until requests from one node are served by another, and returns the relay.
async fn reaches(cluster: &Cluster, from: usize, to: usize) -> Option<String> {
    let mut call = cluster.call(from, "Hello");
    call.target = Some(cluster.id(to));
    let what = format!("n{from} reaches n{to}");
    eventually(&what, async || cluster.client.call(&call).await.ok().then_some(())).await;
    cluster.view(from, &cluster.id(to)).await["path"]["relay"].as_str().map(String::from)
}

#[tokio::test]
async fn they_serve_lend_blocks_and_purge_also_without_udp() {
    let nodes = vec![storing(""), hidden("a", ""), hidden("b", NO_UDP)];
    let cluster = Cluster::start(&tiny(), nodes).await;
    for (from, to) in [(0, 1), (0, 2), (1, 2), (2, 1)] {
        assert_eq!(reaches(&cluster, from, to).await, Some(cluster.id(0)));
        let (prompt, salt) = (text(1, 3000), format!("{from} {to}"));
        cluster.answer(&cluster.bound(to, &prompt, &salt)).await;
        cluster.would_fetch((from, from, to), (&prompt, &salt), 0.8).await;
        assert!(cluster.answer(&cluster.bound(from, &prompt, &salt)).await.cached.peer > 0);
    }
    assert_eq!(reaches(&cluster, 1, 0).await, None);
    let line = format!("path to {:.8}: through {:.8}", cluster.id(2), cluster.id(0));
    assert!(cluster.command(1, "status").stdout.contains(&line));
    let receipt = cluster.report(1, "blocks purge --session s");
    assert_eq!(receipt["pending"], serde_json::json!([]), "{receipt}");
}

#[tokio::test]
async fn the_second_relay_takes_over() {
    let nodes = vec![storing(""), storing(""), hidden("a", ""), hidden("b", NO_UDP)];
    let mut cluster = Cluster::start(&tiny(), nodes).await;
    let relay = reaches(&cluster, 2, 3).await;
    let first = usize::from(relay != Some(cluster.id(0)));
    let dead = cluster.id(first);
    cluster.fleet.node_mut(first).kill9().await.unwrap();
    for (from, to) in [(2, 3), (3, 2)] {
        cluster.sees(from, &dead, "dead").await;
        assert_eq!(reaches(&cluster, from, to).await, Some(cluster.id(1 - first)));
    }
}
