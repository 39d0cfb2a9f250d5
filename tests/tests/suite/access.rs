//! Which hosts and origins a node serves, and CORS.

use crate::command::{Bench, Running};
use crate::kit::http;
use reqwest::{Method, Response};
use serde_json::json;

const CHAT: &str = "POST /v1/chat/completions";
const PREFLIGHT: &str = "OPTIONS /v1/chat/completions";
const ADMIN: &str = "GET /admin/v1/status";

async fn ask(node: &Running, route: &str, headers: &[(&str, &str)]) -> Response {
    let (method, path) = route.split_once(' ').unwrap();
    let body =
        json!({"messages": [{"role": "user", "content": "hi"}], "max_tokens": 2, "stream": true});
    let request = http().request(
        method.parse::<Method>().unwrap(),
        format!("http://127.0.0.1:{}{path}", node.http),
    );
    let request =
        headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    request.json(&body).send().await.unwrap()
}

/// K5, O5
#[tokio::test]
async fn every_remedy_for_a_refused_host_works_and_none_opens_the_admin_routes() {
    let bench = Bench::new();
    let foreign = [("host", "Host.Docker.Internal:8000"), ("x-api-key", "a-key-of-the-tenant")];
    let node = bench.start("", "").await;
    assert_eq!(ask(&node, CHAT, &[("host", "LOCALHOST")]).await.status(), 200);
    let refused = ask(&node, CHAT, &foreign).await;
    assert_eq!(refused.status(), 403);
    let message = refused.text().await.unwrap();
    drop(node);
    bench.secret("keys", "[[tenant]]\nname = 'a'\nkeys = ['a-key-of-the-tenant']");
    for (flags, config, others) in [
        ("--allow-host host.docker.internal", "", 403),
        ("", "http.allowed_hosts = ['*.DOCKER.internal']", 403),
        ("", "http.keys = 'keys'", 401),
        ("--insecure-http", "", 200),
    ] {
        assert!(message.contains(flags) && message.contains(config.split(' ').next().unwrap()));
        let node = bench.start(flags, config).await;
        assert_eq!(ask(&node, CHAT, &foreign).await.status(), 200, "{flags}{config}");
        assert_eq!(ask(&node, ADMIN, &foreign).await.status(), 403);
        assert_eq!(ask(&node, CHAT, &[("host", "evil.example")]).await.status(), others);
        assert_eq!(ask(&node, CHAT, &[("origin", "https://evil.example")]).await.status(), 403);
    }
}

/// K6
#[tokio::test]
async fn configured_origins_get_cors_on_the_api_only() {
    let bench = Bench::new();
    let config = "http.allowed_origins = ['app://obsidian.md']";
    let node = bench.start("--allow-origin http://localhost:3000", config).await;
    let allowed =
        |response: &Response| response.headers().get("access-control-allow-origin").cloned();
    let sent = "authorization,x-api-key,anthropic-version,x-stainless-os";
    for origin in ["http://localhost:3000", "app://obsidian.md"] {
        let page = [("origin", origin), ("access-control-request-headers", sent)];
        assert_eq!(
            ask(&node, PREFLIGHT, &page).await.headers()["access-control-allow-headers"],
            sent
        );
        for (route, status) in
            [(PREFLIGHT, 204), (CHAT, 200), ("POST /v1/completions", 400), ("GET /none", 404)]
        {
            let response = ask(&node, route, &page).await;
            assert_eq!(response.status(), status, "{route}");
            assert_eq!(allowed(&response).unwrap(), origin);
            assert_eq!(response.headers()["vary"], "origin");
        }
        for route in [ADMIN, "OPTIONS /admin/v1/leave", "POST /admin/v1/leave"] {
            let response = ask(&node, route, &page).await;
            assert_eq!((response.status().as_u16(), allowed(&response)), (403, None), "{route}");
        }
    }
    let other = [("origin", "http://localhost:4000")];
    let served = ask(&node, CHAT, &other).await;
    assert_eq!((served.status().as_u16(), allowed(&served)), (200, None));
    let refused = ask(&node, PREFLIGHT, &other).await;
    assert_eq!((refused.status().as_u16(), allowed(&refused)), (403, None));
    assert!(refused.text().await.unwrap().contains("--allow-origin http://localhost:4000"));
}
