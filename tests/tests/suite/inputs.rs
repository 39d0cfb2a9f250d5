//! Files, paths and addresses as people save and type them.

use crate::command::{Bench, free_ports, ports, utf16};
use crate::kit::http;
use serde_json::json;

/// F1
#[tokio::test]
async fn a_log_level_is_understood_or_refused() {
    let bench = Bench::new();
    assert!(bench.start("", "log.level = 'info '").await.process.stderr().contains("INFO"));
    bench.file("loud", "log.level = 'loud'");
    bench.run("start --config loud --data-dir data").refused_with(2, &["unknown level \"loud\""]);
}

/// F2
#[tokio::test]
async fn a_tilde_is_the_home_folder_unless_a_node_already_lives_in_a_folder_of_that_name() {
    let bench = Bench::new();
    let home = bench.path("home").display().to_string();
    let start = async |flags: &str| {
        let command = format!("start --engine mock {flags} {}", free_ports());
        let node = bench.spawn_with(&command.split(' ').collect::<Vec<_>>(), &[("HOME", &home)]);
        let node = node.ready().await;
        (node.stdout().split_once("node=").unwrap().1.to_owned(), node.stderr())
    };
    std::fs::create_dir(&home).unwrap();
    std::os::unix::fs::symlink(crate::models::tiny(), bench.path("home/model")).unwrap();
    bench.file("home/c", "node.data_dir = '~/a'\nnvme.dir = '$HOME/kv'\nengine.model = '~/model'");
    let (identity, _) = start("--config=~/c").await;
    assert!(bench.path("home/a/node.key").exists() && bench.path("home/kv").exists());
    assert_eq!(start("--data-dir=~/a --model=~/model").await.0, identity);
    assert!(!bench.path("~").exists());
    // Where release 7366b15 put it.
    std::fs::rename(&home, bench.path("~")).unwrap();
    let (kept, log) = start("--data-dir=~/a").await;
    assert_eq!(kept, identity);
    assert!(log.contains("node.data_dir is not expanded"), "{log}");
    bench.run("start --data-dir=~other/a").refused_with(2, &["cannot expand ~other/a"]);
}

/// F5, F10, O8
#[tokio::test]
async fn files_saved_on_windows_are_read() {
    for save in [utf16, |text: &str| format!("\u{feff}{text}\r\n").into_bytes()] {
        let bench = Bench::new();
        std::fs::create_dir(bench.path("data")).unwrap();
        bench.secret("data/admin-key", save("\"the-admin-key\" "));
        bench.secret("keys", save("[[tenant]]\nname = 'a'\nkeys = ['a-key-of-the-tenant ']"));
        bench.file("answers.JSONL", save(r#"{"chunks": ["Grüße"]}"#));
        let node =
            bench.start("", save("http.keys = 'keys'\nengine.mock.script = 'answers.JSONL'")).await;
        let post = |path| http().post(format!("http://127.0.0.1:{}{path}", node.http));
        let body = json!({"messages": [{"role": "user", "content": "hi"}]});
        let chat = post("/v1/chat/completions").bearer_auth("a-key-of-the-tenant").json(&body);
        let answer = chat.send().await.unwrap();
        let id = answer.headers()["x-request-id"].to_str().unwrap().to_owned();
        assert!(answer.text().await.unwrap().contains("Grüße"));

        let explain =
            post("/admin/v1/route/explain").header("via", "1.1 proxy").bearer_auth("the-admin-key");
        let explain =
            explain.header("content-type", "application/json").body(save(&body.to_string()));
        assert_eq!(explain.send().await.unwrap().status(), 200);
        bench.file("body", save(&body.to_string()));
        bench.file("key", save("'a-key-of-the-tenant'"));
        for command in ["route explain body", &format!("why-miss {id} --api-key-file key")] {
            assert_eq!(bench.run(&format!("{command} --node {}", node.http)).stderr, "");
        }

        let token = std::fs::read_to_string(bench.path("data/join-token")).unwrap();
        bench.file("token", save(&format!("\"{}\n{}\"", &token[..80], token[80..].trim())));
        let join =
            format!("join {} --token-file token --engine none --data-dir second", node.cluster);
        bench.spawn(&format!("{join} {}", free_ports())).ready().await;
    }
}

/// F6
#[tokio::test]
async fn addresses_are_names_ports_or_urls() {
    let bench = Bench::new();
    let (port, cluster) = ports();
    bench.file("c", format!("http.listen = {port}\ncluster.advertise = 'localhost:{cluster}'"));
    let start = format!("start --engine none --config c --data-dir a --listen :{cluster}");
    let _first = bench.spawn(&start).ready().await;
    for node in [format!("localhost:{port}"), format!("http://localhost:{port}/v1/")] {
        let ticket = bench.run(&format!("ticket --node {node}"));
        assert!(ticket.stdout.ends_with(&format!("@127.0.0.1:{cluster}\n")), "{ticket:?}");
    }
    let join = |peer: &str, folder: usize| {
        let (port, cluster) = ports();
        format!(
            "join {peer} --token-file a/join-token --engine none --data-dir {folder} \
             --http localhost:{port} --listen {cluster}"
        )
    };
    bench
        .run(&join(&format!("http://localhost:{port}"), 0))
        .refused_with(1, &["HTTP port", "cluster port"]);
    bench.spawn(&join(&format!("http://localhost:{cluster}/"), 1)).ready().await;
    bench.spawn(&join(&format!("/dns4/localhost/tcp/{cluster}"), 2)).ready().await;
}

#[test]
fn slips_name_their_cause_and_show_no_secret() {
    let bench = Bench::new();
    let start = "start --engine mock --config c.toml";
    for (config, arguments, words) in [
        ("node.data_dir = ''", start.to_owned(), "node.data_dir is empty"),
        ("node.data_dir = 'x/$NO_SUCH_VARIABLE/y'", start.to_owned(), "cannot expand"),
        ("http.tls_cert = ''", start.to_owned(), "http.tls_cert is empty"),
        (
            "http.keys = 'sk-hunter2'",
            format!("{start} --data-dir d {}", crate::command::free_ports()),
            "the secret itself",
        ),
        ("kv_tokens = 1", start.to_owned(), "help: `dynamo-node config`"),
        ("", format!("{start} --http 7601 --listen 7600"), "are both 127.0.0.1:7601"),
        ("", format!("{start} --allow-host 10.0.0.0/8"), "is a range"),
        ("", "join 127.0.0.1:1 --data-dir d --token-file dn1-hunter2".into(), "the secret itself"),
        ("", "token --out -".into(), "is not printed"),
    ] {
        bench.file("c.toml", config);
        let ended = bench.run(&arguments);
        assert!(ended.stderr.contains(words) && !ended.stderr.contains("hunter2"), "{ended:?}");
    }
}

#[tokio::test]
async fn empty_variables_are_not_set_and_others_are_expanded_within_a_name() {
    let bench = Bench::new();
    let line =
        format!("start --engine mock --data-dir d-${{WHO}} {}", crate::command::free_ports());
    let empty = ["DYNAMO_CONFIG", "DYNAMO_ADMIN", "DYNAMO_ALLOW_HOST", "DYNAMO_SITE"]
        .map(|name| (name, ""));
    let variables = [&empty[..], &[("WHO", "me")]].concat();
    let _node =
        bench.spawn_with(&line.split_whitespace().collect::<Vec<_>>(), &variables).ready().await;
    assert!(bench.path("d-me/node.key").exists());
}
