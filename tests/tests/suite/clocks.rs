//! Certificates under moved clocks, with libfaketime.

use crate::command::{Bench, Process};
use crate::isolation::Machine;
use crate::kit::{PATIENCE, eventually, http};
use serde_json::json;

/// A machine whose clock follows [`set_day`].
fn machine<'a>(bench: &'a Bench, name: &'static str) -> Option<Machine<'a>> {
    let ask = ["-m", "-f", "+0", "printenv", "LD_PRELOAD"];
    let faketime = skip::unless_program("faketime")?;
    let library = std::process::Command::new(faketime).args(ask).output().unwrap();
    assert!(library.status.success(), "{library:?}");
    let mut machine = Machine::new(bench, name);
    machine.variables = vec![
        ("LD_PRELOAD", String::from_utf8_lossy(&library.stdout).trim().into()),
        ("FAKETIME_TIMESTAMP_FILE", bench.file("day", "+0d")),
        ("FAKETIME_NO_CACHE", "1".into()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
    ];
    Some(machine)
}

fn set_day(bench: &Bench, day: usize) {
    std::fs::rename(bench.file("next-day", format!("+{day}d")), bench.path("day")).unwrap();
}

/// Joins with a token that does not hand over the issuing key.
async fn join_plainly(bench: &Bench, member: &Machine<'_>, issuer: &Machine<'_>) -> Process {
    let _ = std::fs::remove_file(bench.path("plain"));
    assert_eq!(bench.run(&format!("token --node {} --out plain", issuer.url())).code, Some(0));
    member.run(&format!("join {} --token-file plain", issuer.address())).await
}

#[tokio::test]
async fn a_member_that_never_confirmed_a_purge_stays_pending_until_it_is_removed() {
    let bench = Bench::new();
    let (Some(first), dead) = (machine(&bench, "first"), Machine::new(&bench, "dead")) else {
        return;
    };
    let running = first.run("start").await;
    let other = dead.run(&first.join()).await;
    first.meets(&dead).await;
    drop(other);
    let pending = first.report("blocks purge --session s")["pending"][0]["node"].clone();
    drop(running);
    set_day(&bench, 8);
    let _first = first.run("start").await;
    assert_eq!(first.report("blocks purges")["purges"][0]["pending"][0]["node"], pending);
    first.report(&format!("nodes remove {}", pending.as_str().unwrap()));
    assert!(first.report("blocks purges")["purges"][0]["pending"][0].is_null());
}

/// Case O9.
#[tokio::test]
async fn a_clock_that_is_ahead_is_named_as_the_cause() {
    let bench = Bench::new();
    let (a, Some(b)) = (Machine::new(&bench, "a"), machine(&bench, "b")) else { return };
    let _a = a.run("start").await;
    set_day(&bench, 8);
    b.spawn(&a.join()).ended(PATIENCE).refused_with(1, &["clock is 8 days ahead"]);
    set_day(&bench, 40);
    b.spawn(&a.join()).ended(PATIENCE).refused_with(1, &["10 days ago by this machine's clock"]);
    set_day(&bench, 0);
    drop(join_plainly(&bench, &b, &a).await);
    set_day(&bench, 8);
    let _b = b.run("start").await;
    b.is_alone("its clock and this machine's are 8 days apart").await;
    let issuer = machine(&bench, "issuer").unwrap();
    drop(issuer.run(&a.join()).await);
    set_day(&bench, 400);
    let _issuer = issuer.run("start").await;
    issuer.is_alone("400 days apart").await;
}

#[tokio::test]
async fn a_member_without_the_issuing_key_stays_beyond_seven_days() {
    let bench = Bench::new();
    let (Some(a), Some(b)) = (machine(&bench, "a"), machine(&bench, "b")) else { return };
    let _a = a.run("start").await;
    let member = join_plainly(&bench, &b, &a).await;
    a.meets(&b).await;
    for renewals in 1..=3 {
        set_day(&bench, 4 * renewals);
        let count = || member.stderr().matches("certificate was renewed").count();
        eventually("a renewal", async || (count() == renewals).then_some(())).await;
    }
    drop(member);
    let _b = b.run("start").await;
    b.meets(&a).await;
    let target = a.get("/admin/v1/status").await.unwrap()["self"].clone();
    let body = json!({"prompt": "Hello", "max_tokens": 2, "nvext": {"target": target}});
    let answer = http().post(b.url() + "/v1/completions").json(&body).send().await.unwrap();
    assert_eq!(answer.status(), 200);
}

#[tokio::test]
async fn after_two_weeks_offline_issuers_return_by_themselves_and_others_with_a_token() {
    let bench = Bench::new();
    let [Some(a), Some(b), Some(c)] = ["a", "b", "c"].map(|name| machine(&bench, name)) else {
        return;
    };
    let running =
        (a.run("start").await, b.run(&a.join()).await, join_plainly(&bench, &c, &a).await);
    a.meets(&b).await;
    drop(running);
    set_day(&bench, 14);
    let _issuers = (a.run("start").await, b.run(&a.join()).await);
    a.meets(&b).await;
    let expired = c.run("start").await;
    c.is_alone("the certificate of this node has expired").await;
    drop(expired);
    let _c = join_plainly(&bench, &c, &a).await;
    c.meets(&b).await;
}

#[tokio::test]
async fn a_pin_keeps_its_length_on_a_node_whose_clock_is_days_ahead() {
    let bench = Bench::new();
    let (a, Some(b)) = (Machine::new(&bench, "a"), machine(&bench, "b")) else { return };
    set_day(&bench, 2);
    let config = bench.file("slow.toml", crate::kit::storing("").config);
    let _a = a.run(&format!("start --config {config}")).await;
    let _b = b.run(&format!("{} --config {config}", a.join())).await;
    a.meets(&b).await;
    let entries =
        async |it: &Machine<'_>| it.get("/admin/v1/status").await?["index"]["entries"].as_u64();
    for (machine, mut nvext) in
        [(&a, json!({"cache_control": {"type": "ephemeral"}})), (&b, json!({}))]
    {
        nvext["target"] = machine.get("/admin/v1/status").await.unwrap()["self"].take();
        let body =
            json!({"prompt": crate::prompts::text(1, 3000), "max_tokens": 1, "nvext": nvext});
        http().post(machine.url() + "/v1/completions").json(&body).send().await.unwrap();
        eventually("both know the blocks", async || {
            (entries(&a).await.filter(|it| *it > 0)? == entries(&b).await?).then_some(())
        })
        .await;
    }
    let own = b.get("/admin/v1/status").await.unwrap()["self"].take();
    let listed = b.get("/admin/v1/blocks").await.unwrap();
    let mut rows = listed["rows"].as_array().unwrap().iter();
    let row = rows.find(|row| row["node"] == own && row["pinned"] != 0).expect("b has a pin");
    assert!((200..=300).contains(&row["pin_s"].as_u64().unwrap()), "{row}");
}
