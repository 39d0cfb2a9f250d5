//! The steps of docs/security.md after a stolen machine, a leaked token and a leaked key, and of a restore.

use crate::command::{Bench, copy_folder};
use crate::isolation::Machine;
use crate::kit::{Cluster, PATIENCE, eventually, http, mock};
use crate::stream::chat;
use serde_json::{Value, json};

/// The status of a short request with a key.
async fn answer(machine: &Machine<'_>, key: &str) -> u16 {
    let body = json!({"messages": [{"role": "user", "content": "Hello"}], "max_tokens": 1});
    let request = http().post(machine.url() + "/v1/chat/completions").bearer_auth(key).json(&body);
    request.send().await.unwrap().status().as_u16()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().into()
}

fn id(machine: &Machine<'_>) -> String {
    text(&machine.report("status")["self"])
}

fn join(machine: &Machine<'_>, token: &str) -> String {
    format!("join {} --token-file {token}", machine.address())
}

fn token(issuer: &Machine<'_>, arguments: &str) {
    let ended = issuer.command(&format!("token --out {arguments}"));
    assert_eq!(ended.code, Some(0), "{ended:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stolen_issuer_opens_nothing_also_at_a_node_that_was_down() {
    let bench = Bench::new();
    let [stolen, first, away, puppet, new] =
        ["stolen", "first", "away", "puppet", "new"].map(|name| Machine::new(&bench, name));
    let running = stolen.run("start").await;
    let (at_first, at_away) = (first.run(&stolen.join()).await, away.run(&stolen.join()).await);
    first.meets(&away).await;
    let (stolen_id, key) = (id(&stolen), text(&stolen.report("keys add --tenant a")["key"]));
    drop((running, at_away));

    let removed = first.report(&format!("nodes remove {}", &stolen_id[..8]));
    assert!(removed["warnings"].to_string().contains("rotate"), "{removed}");
    assert_eq!(first.report("rotate")["warnings"], json!([]));
    drop(at_first);

    // Out of the cluster's reach, the thief makes a key, a member and new keys.
    let running = stolen.run("start").await;
    let forged = text(&stolen.report("keys add --tenant a")["key"]);
    let mut at_puppet = puppet.run(&stolen.join()).await;
    stolen.report("rotate");
    let _first = first.run(&stolen.join()).await;
    let _away = away.run(&stolen.join()).await;
    for machine in [&away, &first] {
        assert_eq!([answer(machine, &key).await, answer(machine, &forged).await], [200, 401]);
        let late = new.spawn(&join(machine, "stolen/join-token")).ended(PATIENCE);
        late.refused_with(1, &["made before `dynamo-node rotate`"]);
    }
    first.meets(&away).await;
    running.ended(PATIENCE).stderr.find("was removed from its cluster").unwrap();
    // Repeated, because a start that ends so late has threads that race with the exit.
    for _ in 0..10 {
        stolen.spawn("start").ended(PATIENCE).refused_with(2, &["was removed"]);
    }
    puppet.is_alone("does not list this one").await;
    assert!(!at_puppet.has_ended());

    token(&away, "fresh");
    let _new = new.run(&join(&first, "fresh")).await;
    new.meets(&away).await;
    assert_eq!(answer(&new, &key).await, 200);
    for machine in [&first, &away, &new] {
        assert_eq!(machine.report("status")["nodes"].as_array().unwrap().len(), 3);
        let log = machine.command("audit export").stdout;
        assert!(["removed", "rotated", "joined"].iter().all(|it| log.contains(it)), "{log}");
        assert!(!log.contains(&key));
    }
    assert!(first.command("audit export").stdout.contains("key_added"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leaked_token_admits_nobody_and_its_uses_count_for_the_cluster() {
    let bench = Bench::new();
    let [first, second, third, late] =
        ["first", "second", "third", "late"].map(|name| Machine::new(&bench, name));
    let running = first.run("start").await;
    let _second = second.run(&first.join()).await;
    first.meets(&second).await;
    token(&first, "once --uses 1");
    token(&first, "leaked --uses 7");
    first.command("token --out leaked").refused_with(1, &["cannot write"]);
    assert_eq!(first.report("token ls")["tokens"].as_array().unwrap().len(), 3);
    let _third = third.run(&join(&first, "once")).await;
    late.spawn(&join(&second, "once")).ended(PATIENCE).refused_with(1, &["used up"]);
    third.command("rotate").refused_with(1, &["no issuer"]);

    let tokens = second.report("token ls")["tokens"].clone();
    let leaked = tokens.as_array().unwrap().iter().find(|it| it["uses"] == 7).unwrap();
    first.command("token revoke 1234").refused_with(1, &["no token has this serial"]);
    first.report(&format!("token revoke {}", text(&leaked["serial"])));
    late.spawn(&join(&second, "leaked")).ended(PATIENCE).refused_with(1, &["revoked"]);

    drop(running);
    std::fs::rename(bench.path("first/join-token"), bench.path("replaced")).unwrap();
    let _first = first.run("start").await;
    late.spawn(&join(&first, "replaced")).ended(PATIENCE).refused_with(1, &["revoked"]);
    late.run(&first.join()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_key_stays_revoked_on_a_node_that_is_restored_from_a_backup() {
    let bench = Bench::new();
    let [first, second] = ["first", "second"].map(|name| Machine::new(&bench, name));
    let of_file = "a-key-of-the-key-file";
    bench.secret("keys.toml", format!("[[tenant]]\nname = 'a'\nkeys = ['{of_file}']"));
    bench.file("c.toml", "[http]\nkeys = 'keys.toml'");
    let with_file = format!("{} --config c.toml", first.join());
    let _first = first.run("start").await;
    let running = second.run(&with_file).await;
    first.meets(&second).await;
    assert_eq!(answer(&first, "any").await, 200);
    let added = first.command("keys add --tenant b");
    let key = added.stdout.trim();
    assert_eq!([answer(&first, "any").await, answer(&second, key).await], [401, 200]);
    drop(running);
    copy_folder(&bench.path("second"), &bench.path("backup"));

    let running = second.run(&with_file).await;
    second.meets(&first).await;
    let refused = first.command(&format!("keys revoke {key}"));
    assert!(!refused.refused(1).0.contains(key));
    for listed in second.report("keys ls")["keys"].as_array().unwrap() {
        assert_eq!(
            second.report(&format!("keys revoke {}", text(&listed["id"])))["pending"],
            json!([])
        );
    }
    assert_eq!([answer(&first, key).await, answer(&first, "any").await], [401, 401]);
    first.report("rotate");
    drop(running);
    std::fs::remove_dir_all(bench.path("second")).unwrap();
    std::fs::rename(bench.path("backup"), bench.path("second")).unwrap();
    let _second = second.run(&with_file).await;
    first.meets(&second).await;
    assert_eq!([answer(&second, key).await, answer(&second, of_file).await], [401, 401]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_issuer_recovers_from_an_old_backup_and_revokes_a_key_that_it_has_never_seen() {
    let bench = Bench::new();
    let [issuer, plain] = ["issuer", "plain"].map(|name| Machine::new(&bench, name));
    let key = "a-key-of-the-key-file";
    bench.secret("keys.toml", format!("[[tenant]]\nname = 'a'\nkeys = ['{key}']"));
    bench.file("c.toml", "[http]\nkeys = 'keys.toml'");
    let running = issuer.run("start").await;
    token(&issuer, "token");
    let _plain = plain.run(&format!("{} --config c.toml", join(&issuer, "token"))).await;
    issuer.meets(&plain).await;
    drop(running);
    copy_folder(&bench.path("issuer"), &bench.path("backup"));
    let running = issuer.run("start").await;
    issuer.report("rotate");
    issuer.meets(&plain).await;
    drop(running);
    std::fs::remove_dir_all(bench.path("issuer")).unwrap();
    std::fs::rename(bench.path("backup"), bench.path("issuer")).unwrap();
    let _issuer = issuer.run("start").await;
    let warnings = issuer.report("status")["warnings"].to_string();
    assert!(warnings.contains("run `dynamo-node rotate`"), "{warnings}");
    issuer.report("rotate");
    issuer.meets(&plain).await;
    token(&issuer, "next");

    let id = text(&plain.report("keys ls")["keys"][0]["id"]);
    let (error, _) = plain.command(&format!("keys revoke {id}")).refused(1);
    issuer.report(error.split('`').nth(1).unwrap().trim_start_matches("dynamo-node "));
    assert_eq!(answer(&plain, key).await, 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn rotations_and_a_removal_break_no_stream() {
    let mut cluster = Cluster::mixed(vec![crate::kit::entry_only(), mock(""), mock("")]).await;
    let mut stream = chat(&cluster, "Hello", 1500, json!({})).await;
    stream.content().await;
    let serving = cluster.serving().await;
    let rotate = |node| cluster.post(node, "/admin/v1/rotate", &Value::Null);
    let (one, other) = tokio::join!(rotate(1), rotate(2));
    assert_eq!([one.0, other.0], [200, 200]);
    cluster
        .command(0, &format!("nodes remove {}", cluster.id(0)))
        .refused_with(1, &["cannot remove itself"]);
    cluster.report(0, &format!("nodes remove {}", cluster.id(serving)));
    let (said, route) = stream.said().await;
    assert_eq!(
        (said.end, route["resumed"].as_array().unwrap().len()),
        (json!("length"), 1),
        "{route}"
    );
    assert_eq!(cluster.fleet.node_mut(serving).wait_exit(PATIENCE).await.unwrap().code(), Some(2));
    cluster.restart(3 - serving, false).await;
    cluster.answer(&cluster.call(0, "Hello")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sides_that_rotated_apart_find_each_other_again() {
    let bench = Bench::new();
    let [first, second, third] =
        ["first", "second", "third"].map(|name| Machine::new(&bench, name));
    let running = first.run("start").await;
    drop(second.run(&first.join()).await);
    first.report("rotate");
    drop(running);
    // Its keys win, and the first does not know its address.
    let second = Machine::new(&bench, "second");
    let _second = second.run("start").await;
    second.report("rotate");
    second.report("rotate");
    token(&second, "plain");
    let _third = third.run(&join(&second, "plain")).await;
    let _first = first.run("start").await;
    first.meets(&second).await;
    first.meets(&third).await;
    let key = |machine: &Machine<'_>| {
        machine.command("ticket").stdout.split('@').next().map(String::from)
    };
    assert_eq!(key(&first), key(&third));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joiner_that_cannot_run_is_not_admitted_and_the_last_issuer_cannot_leave() {
    let bench = Bench::new();
    let [first, second] = ["first", "second"].map(|name| Machine::new(&bench, name));
    let _first = first.run("start").await;
    token(&first, "once --uses 1");
    for port in [second.url().replace("http://", ""), second.address()] {
        let _taken = std::net::TcpListener::bind(port).unwrap();
        second.spawn(&join(&first, "once")).ended(PATIENCE).refused_with(1, &["in use"]);
    }
    assert_eq!(first.report("nodes ls")["nodes"].as_array().unwrap().len(), 1);
    let _second = second.run(&join(&first, "once")).await;
    first.command("leave").refused_with(1, &["last issuer"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_outlasts_all_nodes_that_counted_it() {
    let bench = Bench::new();
    let machines = ["a", "b", "c", "d"].map(|name| Machine::new(&bench, name));
    let mut running = machines[0].run("start").await;
    for (old, new) in machines.iter().zip(&machines[1..]) {
        assert_eq!(answer(old, "").await, 200);
        let next = new.run(&join(old, "a/join-token")).await;
        old.meets(new).await;
        assert_eq!(old.command("leave").code, Some(0));
        assert_eq!(std::mem::replace(&mut running, next).ended(PATIENCE).code, Some(0));
    }
    let usage = machines[3].report("usage --by-model");
    assert_eq!(
        (&usage["usage"][0]["requests"], &usage["pending"]),
        (&json!(3), &json!([])),
        "{usage}"
    );
    eventually("nobody is missed", async || {
        machines[3].report("status")["warnings"][0].is_null().then_some(())
    })
    .await;
}
