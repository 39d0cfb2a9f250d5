//! Tenants that are bound to sites.

use crate::command::Bench;
use crate::kit::{Cluster, eventually, in_site, storing};
use crate::prompts::text;
use load::fleet::NodeOptions;
use serde_json::json;

fn node(site: &str, more: &str) -> NodeOptions {
    in_site(site, storing(more))
}

/// Two nodes in `eu`, then two in `us`.
async fn two_sites(more: &str) -> Cluster {
    Cluster::mixed(["eu", "eu", "us", "us"].map(|site| node(site, more)).into()).await
}

#[tokio::test]
async fn requests_enter_and_run_only_in_the_tenants_sites() {
    let mut cluster = two_sites("").await;
    let receipt = cluster.report(0, "tenants set local --sites eu,mars");
    assert!(receipt["warnings"].to_string().contains("mars"), "{receipt}");
    assert!(cluster.command(3, "tenants ls").stdout.contains("sites=eu,mars"));
    let mut body = json!({"model": cluster.model, "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 2});
    for (path, field, kind) in [
        ("/v1/chat/completions", "code", "wrong_site"),
        ("/v1/messages", "type", "permission_error"),
    ] {
        let (status, error) = cluster.post(2, path, &body).await;
        assert_eq!((status, &error["error"][field]), (403, &json!(kind)), "{error}");
    }
    body["nvext"] = json!({"target": cluster.id(2)});
    let (status, error) = cluster.post(0, "/v1/chat/completions", &body).await;
    assert!(status == 400 && error.to_string().contains("tenant's sites"), "{error}");

    // Each would go to an idle engine, if it could.
    let calls: Vec<_> = (0..8).map(|seed| cluster.call(0, &text(seed, 600))).collect();
    for outcome in futures::future::join_all(calls.iter().map(|it| cluster.answer(it))).await {
        assert!([cluster.id(0), cluster.id(1)].contains(&outcome.serving_node));
    }
    cluster.restart(2, false).await;
    assert_eq!(cluster.post(2, "/v1/chat/completions", &body).await.0, 403);
    cluster.report(0, "tenants set local --sites none");
    cluster.answer(&cluster.bound(3, "Hi", "salt")).await;
}

#[tokio::test]
async fn blocks_go_to_no_bucket() {
    let bench = Bench::new();
    let cluster = two_sites(&format!("[bucket]\nurl = {:?}", bench.path("bucket"))).await;
    cluster.report(0, "tenants set local --sites eu");
    cluster.answer(&cluster.bound(0, &text(1, 3000), "bound")).await;
    cluster.would_fetch((1, 1, 0), (&text(1, 3000), "bound"), 0.8).await;
    assert!(cluster.answer(&cluster.bound(1, &text(1, 3000), "bound")).await.cached.peer > 0);
    cluster.is_idle().await;

    // Uploads go in order, so the earlier blocks have had their turn when these are written.
    cluster.report(0, "tenants set local --sites none");
    let free = cluster.answer(&cluster.bound(0, &text(2, 500), "free")).await;
    let blocks = (free.prompt_tokens + free.completion_tokens - 1) / 16;
    let written = async || cluster.metric(0, "bucket_blocks_total{result=\"written\"}").await;
    eventually("the free blocks are written", async || (written().await >= blocks).then_some(()))
        .await;
    assert_eq!(written().await, blocks);
}

#[tokio::test]
async fn stored_responses_stay_in_their_site_and_outlast_the_binding() {
    let cluster = two_sites("").await;
    cluster.report(0, "tenants set local --sites eu");
    let mut ids = Vec::new();
    for entry in [0, 1, 0, 1, 0, 1] {
        let body = json!({"model": cluster.model, "input": "Hi", "max_output_tokens": 2, "previous_response_id": ids.last()});
        let (status, response) = cluster.post(entry, "/v1/responses", &body).await;
        assert_eq!(status, 200, "{response}");
        ids.push(response["id"].as_str().unwrap().to_owned());
    }
    let held = async |node| cluster.metric(node, "records").await;
    assert_eq!([held(0).await, held(1).await, held(2).await, held(3).await], [6, 6, 0, 0]);
    cluster.report(0, "tenants set local --sites none");
    for id in ids {
        assert_eq!(cluster.get(3, &format!("/v1/responses/{id}")).await["id"], id);
    }
}

#[tokio::test]
async fn a_response_is_unavailable_while_its_site_is_down_and_absent_when_that_is_removed() {
    let mut cluster = Cluster::mixed(["eu", "us"].map(|site| node(site, "")).into()).await;
    cluster.report(0, "tenants set local --sites eu,us");
    let body = json!({"model": cluster.model, "input": "Hi", "max_output_tokens": 2});
    let response = cluster.post(0, "/v1/responses", &body).await.1;
    let url = cluster.url(1, &format!("/v1/responses/{}", response["id"].as_str().unwrap()));
    let dead = cluster.id(0);
    cluster.fleet.node_mut(0).kill9().await.unwrap();
    cluster.sees(1, &dead, "dead").await;
    for request in [cluster.http.get(&url), cluster.http.delete(&url)] {
        assert_eq!(request.send().await.unwrap().status(), 503);
    }
    cluster.report(1, &format!("nodes remove {dead}"));
    let is_absent =
        async || (cluster.http.get(&url).send().await.unwrap().status() == 404).then_some(());
    eventually("the response is absent", is_absent).await;
}

#[tokio::test]
async fn a_site_keeps_its_responses_when_the_others_are_lost_and_names_them() {
    let mut cluster = two_sites("").await;
    let says = async |cluster: &Cluster, words: &str| {
        let probe = async || cluster.command(0, "status").stdout.contains(words).then_some(());
        eventually(words, probe).await;
    };
    says(&cluster, "site us: gateways").await;
    let mut paths = Vec::new();
    for entry in [0, 0, 0, 0] {
        let body = json!({"model": cluster.model, "input": "Hi", "max_output_tokens": 2});
        let response = cluster.post(entry, "/v1/responses", &body).await.1;
        paths.push(format!("/v1/responses/{}", response["id"].as_str().unwrap()));
        assert_eq!(cluster.get(3, paths.last().unwrap()).await, response);
    }
    assert_eq!([cluster.metric(2, "records").await, cluster.metric(3, "records").await], [0, 0]);
    for node in [2, 3] {
        cluster.fleet.node_mut(node).kill9().await.unwrap();
    }
    says(&cluster, "no member of site \"us\" is heard").await;
    for path in paths {
        cluster.get(1, &path).await;
    }
}
