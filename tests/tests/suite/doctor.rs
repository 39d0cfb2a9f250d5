//! `dynamo-node doctor`, with and without a node.

use crate::command::{Bench, Ended};
use crate::kit::{Cluster, binary, eventually, mock};
use serde_json::Value;
use std::os::unix::fs::PermissionsExt;

/// The check whose name begins so. Each is fine or has a remedy, and the exit code says whether any has.
fn check(ended: &Ended, name: &str) -> Value {
    let diagnosis: Value =
        serde_json::from_str(&ended.stdout).unwrap_or_else(|_| panic!("{ended:?}"));
    let checks = diagnosis["checks"].as_array().unwrap();
    assert!(checks.iter().all(|it| it["ok"] == it["remedy"].is_null()), "{diagnosis}");
    let fine = checks.iter().all(|it| it["ok"] == true);
    assert_eq!((&diagnosis["ok"], ended.code), (&fine.into(), Some((!fine).into())));
    checks
        .iter()
        .find(|it| it["name"].as_str().unwrap().starts_with(name))
        .unwrap_or_else(|| panic!("{diagnosis}"))
        .clone()
}

fn says(check: &Value, field: &str, words: &str) {
    assert!(check[field].as_str().is_some_and(|text| text.contains(words)), "{check}");
}

#[test]
fn a_machine_is_checked_for_a_configuration() {
    let bench = Bench::new();
    // Each of `programs` is a shell script on PATH.
    let doctor = |config: &str, programs: &[(&str, &str)]| {
        let folder = tempfile::tempdir().unwrap();
        for (name, script) in programs {
            std::fs::write(folder.path().join(name), format!("#!/bin/sh\n{script}")).unwrap();
            std::fs::set_permissions(folder.path().join(name), PermissionsExt::from_mode(0o755))
                .unwrap();
        }
        std::fs::write(bench.path("node.toml"), config).unwrap();
        let mut command = std::process::Command::new(binary());
        let ran = command
            .args(["doctor", "--json", "--config"])
            .arg(bench.path("node.toml"))
            .env("PATH", folder.path())
            .env("DYNAMO_DATA_DIR", bench.path("data"))
            .output()
            .unwrap();
        let [stdout, stderr] = [ran.stdout, ran.stderr].map(|it| String::from_utf8(it).unwrap());
        Ended { code: ran.status.code(), stdout, stderr }
    };
    let plain = doctor("", &[]);
    for name in ["gpus", "rdma", "locked memory", "memory", "clock", "engine"] {
        assert_eq!(check(&plain, name)["ok"], true, "{name}");
    }
    says(&check(&plain, "disk"), "found", "MB/s");
    says(&check(&plain, "disk"), "found", bench.path("data").to_str().unwrap());
    assert!(!bench.path("data").exists());

    let vllm = "engine.kind = 'vllm'\nengine.model = 'builtin'";
    let bare = doctor(vllm, &[]);
    says(&check(&bare, "gpus"), "remedy", "install NVIDIA's driver");
    says(&check(&bare, "engine"), "remedy", "install the engine");
    let cards = "echo '535.1, NVIDIA H100, 81559 MiB'; echo '535.1, NVIDIA H100, 81559 MiB'";
    let old =
        doctor(vllm, &[("nvidia-smi", cards), ("vllm", "echo 0.32.0"), ("timedatectl", "echo no")]);
    says(&check(&old, "gpus"), "found", "2 × NVIDIA H100");
    says(&check(&old, "gpus"), "remedy", "driver 550");
    says(&check(&old, "engine"), "found", "vllm 0.32.0");
    says(&check(&old, "clock"), "remedy", "set-ntp");

    let much = "dram.mib = 900000000\nnvme.mib = 900000000\ntransfer = { rdma = true, rdma_devices = ['none'] }";
    let greedy = doctor(much, &[("nvidia-smi", "echo 'Driver/library version mismatch'; exit 18")]);
    says(&check(&greedy, "gpus"), "found", "version mismatch");
    says(&check(&greedy, "memory"), "remedy", "lower dram.mib");
    says(&check(&greedy, "disk"), "remedy", "lower nvme.mib");
    assert_eq!(check(&greedy, "rdma")["ok"], false);
    says(&check(&doctor("cluster.listen = '192.0.2.1:7600'", &[]), "ports"), "found", "192.0.2.1");
    let foreign =
        doctor(&format!("{vllm}\nengine.server.nixl = '192.0.2.1:5600'"), &[("vllm", "")]);
    says(&check(&foreign, "engine"), "found", "not an address of this machine");
    doctor(&format!("{vllm}\nengine.server.nixl = 7601"), &[]).refused_with(2, &["has that port"]);
    doctor("transfer.rdma_devices = ['a,b']", &[]).refused_with(2, &["transfer.rdma_devices"]);
    doctor("transfer.connections = 65", &[]).refused_with(2, &["transfer.connections"]);
    doctor("engine.server.nixl = 5600", &[]).refused_with(2, &["engine.server.nixl"]);
}

#[tokio::test]
async fn a_node_measures_each_peer_and_tells_why_a_path_is_slower() {
    let plain = || mock("[transfer]\nplain_tcp = true\nconnections = 3");
    let mut cluster = Cluster::mixed(vec![plain(), plain(), mock("")]).await;
    let peer = |ended: &Ended, id: &str| check(ended, &format!("peer {}", &id[..8]));
    let (ended, ids) = (cluster.command(0, "doctor --json"), [cluster.id(1), cluster.id(2)]);
    says(&peer(&ended, &ids[0]), "found", "MB/s verified, plain-tcp with 3 connections");
    assert_eq!(peer(&ended, &ids[0])["ok"], true);
    says(&peer(&ended, &ids[1]), "found", "encrypted-tcp");
    says(&peer(&ended, &ids[1]), "remedy", "set it on both");
    let status = cluster.command(0, "status").stdout;
    assert!(
        status.contains(&format!("blocks from {:.8}: encrypted-tcp, because the peer", ids[1])),
        "{status}"
    );
    assert_eq!(cluster.metric(0, "bulk_paths{via=\"plain-tcp\"}").await, 1);
    cluster.fleet.node_mut(2).kill9().await.unwrap();
    eventually("it is missed", async || {
        (cluster.view(0, &ids[1]).await["state"] != "alive").then_some(())
    })
    .await;
    says(&peer(&cluster.command(0, "doctor --json"), &ids[1]), "remedy", "check that it runs");
}
