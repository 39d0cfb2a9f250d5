//! Sites behind NAT, with Linux's own.

mod internet;

use super::Node;
use crate::kit::{eventually, http};
use crate::prompts::text;
use internet::{Home, Host, Nat, online};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

async fn serves(entry: &Node, target: &Node) {
    let what = format!("{} reaches {}", entry.log.display(), target.log.display());
    eventually(&what, async || entry.ask(target, "Hello", "salt").await.ok().then_some(())).await;
}

/// `reader` serves a prompt from the blocks of `holder`.
async fn fetches(reader: &Node, holder: &Node, seed: u64) {
    let (prompt, salt) = (text(seed, 600), format!("{:.8} {:.8}", reader.id, holder.id));
    assert!(holder.ask(holder, &prompt, &salt).await.ok());
    let body =
        json!({"messages": [{"role": "user", "content": prompt}], "nvext": {"cache_salt": salt}});
    eventually("the blocks of the other node are known", async || {
        let request = http().post(format!("{}/admin/v1/route/explain", reader.http));
        let answer = request.bearer_auth(reader.key.trim()).json(&body).send().await.unwrap();
        let plans: Value = answer.json().await.unwrap();
        let own = plans["candidates"].as_array()?.iter().find(|it| it["node"] == reader.id)?;
        (own["estimate"]["peer_tokens"].as_u64()? > 500 && own["wait_ms"].as_f64() <= Some(0.0))
            .then_some(())
    })
    .await;
    let outcome = reader.ask(reader, &prompt, &salt).await;
    assert!(outcome.cached.peer > 500, "{outcome:?}");
}

/// Each serves the requests of every other, and lends it blocks.
async fn are_one_cluster(nodes: &[&Node]) {
    let pairs =
        || nodes.iter().flat_map(|a| nodes.iter().filter(|b| a.id != b.id).map(move |b| (*a, *b)));
    futures::future::join_all(pairs().map(|(a, b)| serves(a, b))).await;
    futures::future::join_all(pairs().map(|(a, b)| fetches(a, b, 1))).await;
}

async fn goes(from: &Node, to: &Node, via: &str) {
    eventually(&format!("the path is {via}"), async || {
        serves(from, to).await;
        (from.via(to).await == via).then_some(())
    })
    .await;
}

/// Waits until requests pass both ways again, and prints how long that took.
async fn recover(a: &Node, b: &Node, fault: &str) {
    let begun = Instant::now();
    tokio::join!(serves(a, b), serves(b, a));
    println!("service again {:.1?} after {fault}", begun.elapsed());
}

async fn is_lost(at: &Node, other: &Node) {
    eventually("the other is lost", async || {
        (at.view(other).await["state"] == "dead").then_some(())
    })
    .await;
}

#[test]
fn homes_with_equal_addresses_punch_holes_and_neighbours_talk_directly() {
    online("homes_with_equal_addresses_punch_holes_and_neighbours_talk_directly", async |net| {
        let (public, homes) = (net.public_host(), [Nat::KeepsPorts; 2].map(|it| net.home(it)));
        let hosts = [0, 0, 1].map(|home| net.home_host(&homes[home], None));
        let hub = net.node(&public, "core", "").await;
        let (a1, a2) =
            (net.node(&hosts[0], "shop", "").await, net.node(&hosts[1], "shop", "").await);
        let b = net.node(&hosts[2], "lab", "").await;
        are_one_cluster(&[&hub, &a1, &a2, &b]).await;
        for (from, to, via) in
            [(&a1, &a2, "quic"), (&a1, &b, "punched"), (&b, &a1, "punched"), (&hub, &b, "relay")]
        {
            goes(from, to, via).await;
        }
        homes[1].renumber();
        recover(&a1, &b, "a new address at one end of a hole").await;
    });
}

#[test]
fn a_symmetric_router_and_one_without_udp_use_the_relay_also_with_a_small_mtu() {
    online(
        "a_symmetric_router_and_one_without_udp_use_the_relay_also_with_a_small_mtu",
        async |net| {
            let (public, homes) =
                (net.public_host(), [Nat::Symmetric, Nat::OnlyTcp].map(|it| net.home(it)));
            homes.iter().for_each(|home| home.swallow("meta length > 1280"));
            let hosts = homes.each_ref().map(|home| net.home_host(home, None));
            let hub = net.node(&public, "core", "").await;
            let (a, b) =
                (net.node(&hosts[0], "shop", "").await, net.node(&hosts[1], "lab", "").await);
            are_one_cluster(&[&hub, &a, &b]).await;
            for (from, to, via) in
                [(&a, &b, "relay"), (&b, &a, "relay"), (&a, &hub, "quic"), (&b, &hub, "tls-tcp")]
            {
                goes(from, to, via).await;
            }
        },
    );
}

#[test]
fn neighbours_that_tell_only_forwarded_ports_meet_at_the_hub_and_outlast_a_new_address() {
    online(
        "neighbours_that_tell_only_forwarded_ports_meet_at_the_hub_and_outlast_a_new_address",
        async |net| {
            let (public, home) = (net.public_host(), net.home(Nat::Symmetric));
            let hosts = [17_600, 17_610].map(|port| net.home_host(&home, Some(port)));
            let hub = net.node(&public, "core", "").await;
            let a = net.node(&hosts[0], "shop", &home.advertise(0, 17_600)).await;
            let b = net.node(&hosts[1], "shop", &home.advertise(1, 17_610)).await;
            are_one_cluster(&[&hub, &a, &b]).await;
            goes(&hub, &a, "quic").await;
            goes(&a, &b, "relay").await;
            home.renumber();
            recover(&hub, &a, "a new address with forwarded ports").await;
        },
    );
}

#[test]
fn a_site_serves_while_its_link_is_cut_or_the_hub_is_dead_and_comes_back() {
    online("a_site_serves_while_its_link_is_cut_or_the_hub_is_dead_and_comes_back", async |net| {
        let (public, home) = (net.public_host(), net.home(Nat::Symmetric));
        let host = net.home_host(&home, None);
        let (hub, edge) = (net.node(&public, "core", "").await, net.node(&host, "shop", "").await);
        are_one_cluster(&[&hub, &edge]).await;
        home.renumber();
        recover(&hub, &edge, "a new address").await;

        home.swallow("");
        tokio::join!(is_lost(&hub, &edge), is_lost(&edge, &hub));
        tokio::join!(serves(&hub, &hub), serves(&edge, &edge));
        home.mend();
        recover(&hub, &edge, "a cut").await;

        drop(hub);
        serves(&edge, &edge).await;
        let hub = net.node(&public, "core", "").await;
        recover(&hub, &edge, "the hub's return").await;
    });
}

#[test]
fn homes_go_on_through_a_second_hub_when_the_first_dies() {
    online("homes_go_on_through_a_second_hub_when_the_first_dies", async |net| {
        let public = [net.public_host(), net.public_host()];
        let homes = [Nat::Symmetric; 2].map(|it| net.home(it));
        let hosts = homes.each_ref().map(|home| net.home_host(home, None));
        let first = net.node(&public[0], "core", "").await;
        let second = net.node(&public[1], "lab1", "").await;
        let (a, b) = (net.node(&hosts[0], "shop", "").await, net.node(&hosts[1], "lab", "").await);
        are_one_cluster(&[&first, &second, &a, &b]).await;
        drop(first);
        recover(&a, &b, "the first hub's death").await;
        goes(&a, &b, "relay").await;
    });
}

#[test]
fn small_fetches_take_the_faster_of_two_networks_although_it_is_named_last() {
    online(
        "small_fetches_take_the_faster_of_two_networks_although_it_is_named_last",
        async |net| {
            let (public, hosts) = (net.public_host(), [net.public_host(), net.public_host()]);
            let flags = Host::add_fast_wire(&hosts);
            let hub = net.node(&public, "core", "").await;
            let a = net.node(&hosts[0], "shop", &flags[0]).await;
            let b = net.node(&hosts[1], "shop", &flags[1]).await;
            are_one_cluster(&[&hub, &a, &b]).await;
            eventually("the fast wire is in use", async || {
                let blocks = a.view(&b).await["path"]["blocks"].clone();
                let is_fast = blocks["address"].as_str()?.starts_with("10.9.");
                (is_fast && blocks["connections"] == 1).then_some(())
            })
            .await;
            let before = hosts[0].received();
            fetches(&a, &b, 2).await;
            let [slow, fast] = [0, 1].map(|wire| hosts[0].received()[wire] - before[wire]);
            assert!(fast > 500e3 && slow < fast, "{slow} and {fast}");
        },
    );
}

/// With `DYNAMO_TEST_FULL=1` there are 20 sites, and the traffic is counted for a minute.
#[test]
fn an_idle_site_sends_and_receives_less_than_two_kilobytes_a_second() {
    online("an_idle_site_sends_and_receives_less_than_two_kilobytes_a_second", async |net| {
        let is_full = std::env::var_os("DYNAMO_TEST_FULL").is_some();
        let (sites, window) = if is_full { (20, 60) } else { (4, 10) };
        let public = [net.public_host(), net.public_host()];
        let homes: Vec<_> = (0..sites).map(|_| net.home(Nat::KeepsPorts)).collect();
        let hosts: Vec<_> = homes.iter().map(|home| net.home_host(home, None)).collect();
        let mut nodes = vec![net.node(&public[0], "core", "").await];
        nodes.push(net.node(&public[1], "lab", "").await);
        for (number, host) in hosts.iter().enumerate() {
            nodes.push(net.node(host, &format!("shop{number}"), "").await);
        }
        serves(&nodes[2], &nodes[sites + 1]).await;
        // The first windows hold the joins and that request.
        let (window, mut rates) = (Duration::from_secs(window), Vec::new());
        for _ in 0..12 {
            let (before, begun) =
                (homes.iter().map(Home::traffic).collect::<Vec<_>>(), Instant::now());
            tokio::time::sleep(window).await;
            let rate = |(home, before): (&Home, [f64; 2])| {
                [0, 1]
                    .map(|way| (home.traffic()[way] - before[way]) / begun.elapsed().as_secs_f64())
            };
            rates = homes.iter().zip(before).map(rate).collect();
            println!("bytes a second, in and out: {rates:.0?}");
            if rates.iter().flatten().all(|rate| *rate < 2000.0) {
                return serves(&nodes[sites + 1], &nodes[3]).await;
            }
        }
        panic!("{rates:.0?}");
    });
}

#[test]
fn blocks_that_fill_a_slow_relayed_link_put_no_member_in_doubt() {
    online("blocks_that_fill_a_slow_relayed_link_put_no_member_in_doubt", async |net| {
        let (public, homes) = (net.public_host(), [Nat::Symmetric; 2].map(|it| net.home(it)));
        homes.iter().for_each(|home| home.narrow("5mbit"));
        let hosts = homes.each_ref().map(|home| net.home_host(home, None));
        let hub = net.node(&public, "core", "").await;
        let (a, b) = (net.node(&hosts[0], "shop", "").await, net.node(&hosts[1], "lab", "").await);
        are_one_cluster(&[&hub, &a, &b]).await;
        let before = homes[0].traffic()[0];
        let fetching = async {
            // The doctor fetches blocks from each peer as fast as they come.
            while homes[0].traffic()[0] - before < 8e6 {
                let request = http().post(format!("{}/admin/v1/doctor", a.http));
                let answer = request.bearer_auth(a.key.trim()).json(&json!({})).send().await;
                assert_eq!(answer.unwrap().status(), 200);
            }
        };
        let watching = async {
            loop {
                for (at, other) in [(&a, &b), (&b, &a), (&hub, &a), (&hub, &b), (&a, &hub)] {
                    assert_eq!(at.view(other).await["state"], "alive");
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let begun = Instant::now();
        tokio::select! { () = fetching => {}, () = watching => {} }
        println!("8 MB in {:.1?}", begun.elapsed());
    });
}
