//! The last lines of `./dev test`, which `tests/count.sh` makes from the logs of the test runners.

use crate::architecture::root;
use crate::command::Bench;
use std::process::Command;

/// Whether the run passes, and its last lines. `count` may read the files `log` and `skips`.
fn report(bench: &Bench, ci: &str, count: &str) -> (bool, String) {
    bench.file("allowed", "p listed: it is absent\n");
    let output = Command::new("sh")
        .args(["-euc", &format!(". \"$0\"; {{ {count}; }} >counts; report allowed counts")])
        .arg(root().join("tests/count.sh"))
        .current_dir(bench.path(""))
        .env("CI", ci)
        .output()
        .unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    (output.status.success(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn a_test_that_skips_itself_is_named_and_not_counted_as_passed() {
    let (bench, test) = (Bench::new(), "crashes::a_rolling_restart_behind_nginx_fails_no_request");
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", test])
        .envs([("PATH", ""), ("CARGO_PKG_NAME", "e2e")])
        .env("DYNAMO_TEST_SKIPS", bench.path("skips"))
        .output()
        .unwrap();
    bench.file("log", output.stdout);
    let skip = format!("e2e {test}: nginx is not on PATH");
    assert_eq!(
        report(&bench, "", "count_cargo log skips 0"),
        (true, format!("SKIPPED {skip}\n0 passed, 0 failed, 1 skipped\n"))
    );
    assert_eq!(
        report(&bench, "true", "count_cargo log skips 0"),
        (
            false,
            format!("FAILED {skip} (this skip is not in allowed)\n0 passed, 1 failed, 0 skipped\n")
        )
    );
}

#[test]
fn the_parts_of_a_run_add_up_and_ci_allows_a_listed_skip() {
    let bench = Bench::new();
    bench.file("skips", "SKIPPED p listed: it is absent\n".repeat(2));
    bench.file("log", "     Summary [ 1.0s] 9 tests run: 9 passed (1 slow), 700 skipped\n");
    bench.file("outside", "ok a (1 s)\n1 passed, 0 failed, 0 skipped\n");
    assert_eq!(
        report(&bench, "true", "count_cargo log skips 0; count_outside outside 0"),
        (true, "SKIPPED p listed: it is absent\n9 passed, 0 failed, 1 skipped\n".into())
    );
    bench.file("log", "a (m.A.a) ... ok\nb (m.A.b) ... skipped 'no torch'\n");
    assert_eq!(
        report(&bench, "", "count_unittest log 0"),
        (true, "SKIPPED m.A.b: no torch\n1 passed, 0 failed, 1 skipped\n".into())
    );
}

#[test]
fn a_runner_that_fails_breaks_off_or_runs_nothing_fails_the_run() {
    let bench = Bench::new();
    bench.file("skips", "");
    let nested = "test result: FAILED. 0 passed; 1 failed; 0 ignored\n\
        Summary [ 1.0s] 5 tests run: 3 passed, 1 failed, 1 timed out, 0 skipped\n";
    for (log, count, expected) in [
        (nested, "count_cargo log skips 100", "3 passed, 2 failed"),
        ("error: could not compile\n", "count_cargo log skips 101", "0 passed, 1 failed"),
        ("test result: ok. 0 passed; 0 failed\n", "count_cargo log skips 0", "0 passed, 1 failed"),
        ("a (m.A.a) ... ok\nb (m.A.b) ... ", "count_unittest log 139", "1 passed, 1 failed"),
        ("ok a (1 s)\nTraceback\n", "count_outside log 1", "0 passed, 1 failed"),
    ] {
        bench.file("log", log);
        assert_eq!(report(&bench, "", count), (false, format!("{expected}, 0 skipped\n")), "{log}");
    }
}
