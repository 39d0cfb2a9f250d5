//! How HTTP connections end: early answers arrive, and clients know when to reconnect.

use crate::command::{Bench, Running};
use crate::kit::PATIENCE;
use std::io::{Read, Write};

/// Writes a whole request, and only then reads until the node closes the connection.
fn exchange(node: &Running, path: &str, headers: &str, body: &str) -> String {
    let mut stream = std::net::TcpStream::connect(("127.0.0.1", node.http)).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let length = body.len();
    let head = format!(
        "POST {path} HTTP/1.1\r\nhost: localhost\r\n{headers}content-length: {length}\r\n\r\n"
    );
    stream.write_all((head + body).as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

/// F7
#[tokio::test]
async fn early_answers_reach_a_client_that_writes_before_it_reads() {
    let bench = Bench::new();
    let node = bench.start("", "").await;
    let body = " ".repeat(50 << 20);
    for (path, headers, status) in [
        ("/tokenize", "", 413),
        ("/v1/messages/count_tokens", "", 413),
        ("/v1/chat/completions", "", 413),
        ("/v1/messages", "content-encoding: gzip\r\n", 400),
        ("/v1/messages", "origin: https://evil.example\r\n", 403),
        ("/none", "", 404),
        ("/tokenize", &format!("cookie: {}\r\n", "x".repeat(1 << 20)), 431),
    ] {
        let answer = exchange(&node, path, headers, &body);
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{path}: {answer}");
        assert!(answer.contains("connection: close"), "{path}: {answer}");
    }
}

#[tokio::test]
async fn an_idle_connection_is_closed_cleanly_after_an_announced_time() {
    let bench = Bench::new();
    let node = bench.start("", "http.idle_s = 1").await;
    let answer = exchange(&node, "/tokenize", "", r#"{"prompt": "hi"}"#);
    assert!(answer.contains("keep-alive: timeout=1\r\n"), "{answer}");
}

/// F8
#[tokio::test]
async fn route_explain_tells_the_limit_that_a_body_exceeds() {
    let bench = Bench::new();
    let node = bench.start("", "http.max_body_mib = 6").await;
    let explain = |mib: usize| {
        let body = serde_json::json!({"prompt": "hi", "padding": "x".repeat(mib << 20)});
        bench.file("body", body.to_string());
        bench.run(&format!("route explain body --node http://127.0.0.1:{}", node.http))
    };
    assert_eq!(explain(5).stderr, "");
    explain(7).refused_with(1, &["limit of 6 MiB", "http.max_body_mib"]);
}
