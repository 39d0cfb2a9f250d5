//! `dynamo-node sim`: same seed, same digest, in every process.

use crate::command::{Bench, utf16};
use crate::kit::binary;
use serde_json::Value;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

fn digest(bench: &Bench, seed: u32) -> String {
    let ended = bench.run(&format!("sim --nodes 3 --seconds 3 --seed {seed} --json"));
    assert_eq!(ended.code, Some(0), "{ended:?}");
    let report: Value = serde_json::from_str(&ended.stdout).unwrap();
    for key in ["seed", "digest", "events", "virtual_s", "nodes", "violations", "figures"] {
        assert!(!report[key].is_null(), "{key} is missing");
    }
    assert_eq!(report["seed"], seed);
    report["digest"].as_str().unwrap().to_owned()
}

#[test]
fn a_seed_has_one_digest_in_all_processes() {
    let bench = Bench::new();
    let first = digest(&bench, 5);
    assert_eq!(first, digest(&bench, 5));
    assert_ne!(first, digest(&bench, 6));
}

/// F3
#[test]
fn a_trace_may_count_from_1970_and_what_is_left_out_is_told() {
    let bench = Bench::new();
    bench.file("scenario", utf16("nodes = 1"));
    let run = |start_s: u64, per_s: u64, seconds: u32| {
        let line = |n| {
            let time = (start_s + n) * per_s;
            format!(r#"{{"timestamp":{time},"input_length":9,"output_length":2,"hash_ids":[1]}}"#)
        };
        bench.file("trace", utf16(&(0..10).map(line).collect::<Vec<_>>().join("\n")));
        let ended =
            bench.run(&format!("sim --scenario scenario --trace trace --seconds {seconds} --json"));
        let report: Value = serde_json::from_str(&ended.stdout).expect(&ended.stderr);
        let figure = |name: &str| report["figures"][name].as_f64().unwrap();
        // The simulator adds one request to see that the node is alive.
        assert_eq!(figure("requests_asked") + figure("trace_requests_left_out"), 11.0);
        ended.stderr
    };
    let now = 1_790_000_000;
    for (start_s, per_s) in
        [(0, 1000), (now, 1), (now, 1000), (now, 1_000_000), (now, 1_000_000_000)]
    {
        let told = run(start_s, per_s, 5);
        assert!(told.contains("6 of the trace's 10 requests were left out"), "{told}");
        assert!(told.contains("--seconds 11"), "{told}");
    }
    assert_eq!(run(0, 1000, 11), "");
}

#[test]
fn wrong_files_and_flags_are_refused_in_words() {
    let bench = Bench::new();
    std::fs::write(bench.path("wrong.toml"), "nodez = 3\n").unwrap();
    std::fs::write(bench.path("wrong.jsonl"), "no json\n").unwrap();
    std::fs::write(bench.path("endless.toml"), "[faults]\nfreeze_max_ms = 99999999\n").unwrap();
    for (flags, word) in [
        ("--scenario wrong.toml", "nodez"),
        ("--scenario absent.toml", "absent.toml"),
        ("--trace wrong.jsonl", "line 1"),
        ("--nodes 0", "nodes is 0"),
        ("--policy best", "best"),
        ("--seed 18446744073709551615", "seed"),
        ("--scenario endless.toml", "freeze_max_ms"),
    ] {
        let ended = bench.run(&format!("sim {flags}"));
        assert_eq!(ended.code, Some(2), "{flags}: {ended:?}");
        assert!(ended.stderr.contains(word), "{flags}: {ended:?}");
    }
}

#[test]
fn a_reader_that_has_seen_enough_ends_it_quietly() {
    let mut child = Command::new(binary())
        .args(["sim", "--nodes", "2", "--seconds", "1", "--seeds", "100000"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut first = String::new();
    // The reader, and with it the pipe, is closed after a line.
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut first).unwrap();
    assert!(first.contains("seed"), "{first}");
    let ended = child.wait_with_output().unwrap();
    assert_eq!((ended.status.code(), ended.stderr.as_slice()), (Some(0), &b""[..]));
}
