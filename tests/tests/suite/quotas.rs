//! Keys and settings of tenants for the whole cluster.

use crate::kit::{Cluster, eventually, in_site, mock};
use crate::prompts::words;
use reqwest::Response;
use serde_json::{Value, json};

fn add_key(cluster: &Cluster, arguments: &str) -> String {
    cluster.report(0, &format!("keys add {arguments}"))["key"].as_str().unwrap().into()
}

async fn send(cluster: &Cluster, node: usize, key: &str, more: Value) -> Response {
    let mut body = json!({"model": cluster.model, "messages": [{"role": "user", "content": "Hello"}], "max_tokens": 1});
    more.as_object().unwrap().iter().for_each(|(name, value)| body[name] = value.clone());
    let request = cluster.http.post(cluster.url(node, "/v1/chat/completions")).bearer_auth(key);
    request.header("x-dynamo-session-id", "s").json(&body).send().await.unwrap()
}

fn header(response: &Response, name: &str) -> u64 {
    response.headers()[name].to_str().unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn what_one_node_has_served_counts_on_the_others() {
    is_counted_on_both(Cluster::mixed(vec![mock(""); 2]).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_one_site_has_served_counts_in_the_others() {
    let nodes = ["eu", "us", "us", "eu"].map(|site| in_site(site, mock("")));
    is_counted_on_both(Cluster::mixed(nodes.into()).await).await;
}

async fn is_counted_on_both(cluster: Cluster) {
    let [running, generating, computing] =
        ["a", "b", "c"].map(|name| add_key(&cluster, &format!("--tenant {name}")));
    cluster.report(1, "tenants set a --concurrency 1");
    cluster
        .report(1, "tenants set b --generated-tokens-per-minute 20 --requests-per-minute 100000");
    cluster.report(1, "tenants set c --computed-tokens-per-minute 100000");
    let status = async |key: &str, status: u16| {
        let probe = async || {
            Some(send(&cluster, 1, key, json!({})).await).filter(|it| it.status() == status)
        };
        eventually(&format!("the other node answers {status}"), probe).await
    };

    let stream = send(&cluster, 0, &running, json!({"stream": true, "max_tokens": 8000})).await;
    assert_eq!(send(&cluster, 0, &running, json!({})).await.status(), 429);
    status(&running, 429).await;
    drop(stream);
    status(&running, 200).await;

    let first = send(&cluster, 0, &generating, json!({"max_tokens": 30})).await;
    assert_eq!(header(&first, "x-ratelimit-remaining-requests"), 99_999);
    let refused = status(&generating, 429).await;
    assert_eq!(header(&refused, "anthropic-ratelimit-output-tokens-remaining"), 0);
    assert!((1..=60).contains(&header(&refused, "retry-after")));
    cluster.report(0, "tenants set b --generated-tokens-per-minute none");
    assert_eq!(send(&cluster, 1, &generating, json!({})).await.status(), 200);

    let long = json!({"messages": [{"role": "user", "content": words(1, 500)}], "nvext": {"target": cluster.id(0)}});
    let mut left = Vec::new();
    for _ in 0..3 {
        left.push(header(
            &send(&cluster, 0, &computing, long.clone()).await,
            "x-ratelimit-remaining-tokens",
        ));
    }
    assert!(
        left[0] - left[1] >= 500 && left[1] - left[2] <= 64,
        "cached tokens are free: {left:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_have_roles_and_models_and_tenants_have_ceilings_and_rules() {
    let cluster = Cluster::mixed(vec![mock(""); 2]).await;
    let [key, other_model, metrics, admin] =
        ["--tenant a", "--tenant a --model other", "--role metrics", "--role admin"]
            .map(|it| add_key(&cluster, it));
    let through_proxy = async |path: &str, key: &str| {
        let request = cluster.http.get(cluster.url(1, path)).header("x-forwarded-for", "192.0.2.1");
        request.bearer_auth(key).send().await.unwrap().status().as_u16()
    };
    for (key, expected) in
        [(&key, [403, 403, 200]), (&metrics, [200, 403, 401]), (&admin, [200, 200, 401])]
    {
        for (path, expected) in
            ["/metrics", "/admin/v1/status", "/v1/models"].into_iter().zip(expected)
        {
            assert_eq!(through_proxy(path, key).await, expected, "{path}");
        }
    }
    assert_eq!(send(&cluster, 0, &other_model, json!({})).await.status(), 404);

    cluster.report(0, "tenants set a --priority -3 --max-priority 2 --kv-max-age-s 600");
    let hints = json!({"nvext": {"agent_hints": {"priority": 9}, "extra_fields": ["hints"]}});
    let answer = send(&cluster, 1, &key, hints).await.text().await.unwrap();
    assert!(answer.contains("clipped") && answer.contains("ceiling is 2"), "{answer}");
    eventually("the maximum age is in force", async || {
        (cluster.report(1, "audit retention")["tenants"][0]["max_age_s"] == 600).then_some(())
    })
    .await;
    assert_eq!(
        cluster.report(1, "tenants ls")["tenants"],
        json!([{"name": "a", "priority": -3, "max_priority": 2, "kv_max_age_s": 600}])
    );
    for (wrong, words) in [
        ("tenants set a --priority 3", "above max_priority"),
        ("tenants set a --share 91", "from 0 to 90"),
        ("tenants set a/b", "not a valid tenant name"),
        ("tenants set a", "no setting"),
        ("keys add", "name the key's tenant"),
        ("keys add --role admin --tenant a", "name no tenant"),
    ] {
        cluster.command(0, wrong).refused_with(1, &[words]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_takes_quoted_prompts_and_names_what_it_cannot_reach() {
    let cluster = Cluster::mixed(vec![mock("")]).await;
    let keys = ["a", "b"].map(|name| add_key(&cluster, &format!("--tenant {name}")));
    let mut why_miss = Vec::new();
    for key in &keys {
        let response = send(&cluster, 0, key, json!({})).await;
        let id = response.headers()["x-request-id"].to_str().unwrap();
        why_miss.push(
            cluster
                .http
                .get(cluster.url(0, &format!("/v1/requests/{id}/why-miss")))
                .bearer_auth(key),
        );
    }
    let store = cluster.http.post(cluster.url(0, "/v1/responses")).bearer_auth(&keys[0]);
    assert_eq!(
        store
            .json(&json!({"input": "Hello", "max_output_tokens": 16}))
            .send()
            .await
            .unwrap()
            .status(),
        200
    );
    assert!(cluster.command(0, "blocks purge --tenant A").stdout.contains("check its spelling"));
    let receipt = cluster.command(0, "blocks purge --tenant a").stdout;
    assert!(
        receipt.contains("not covered: stored responses") && !receipt.contains("warning"),
        "{receipt}"
    );
    for (request, status) in why_miss.into_iter().zip([404, 200]) {
        assert_eq!(request.send().await.unwrap().status(), status);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_whose_key_files_differ_are_named() {
    let bench = crate::command::Bench::new();
    let write = |name: &str, key: &str| {
        bench.secret(name, format!("[[tenant]]\nname = 'a'\nkeys = ['{key:k<16}']"));
    };
    let nodes = [("0", "old"), ("1", "new")].map(|(name, key)| {
        write(name, key);
        mock(&format!("[http]\nkeys = '{}'", bench.path(name).display()))
    });
    let mut options = load::fleet::FleetOptions::new(crate::kit::binary(), 2);
    options.per_node = nodes.into();
    let fleet = load::fleet::Fleet::start(options).await.unwrap();
    let names_other = async || {
        let status = crate::kit::http()
            .get(format!("{}/admin/v1/status", fleet.node(0).http()))
            .send()
            .await;
        let status: Value = status.unwrap().json().await.unwrap();
        status["warnings"].to_string().contains(&fleet.node(1).node_id()[..8])
    };
    eventually("the other node is named", async || names_other().await.then_some(())).await;
    write("1", "old");
    eventually("the warning is gone", async || (!names_other().await).then_some(())).await;
}
