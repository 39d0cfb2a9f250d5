use super::*;

const V1: &str = "cgroup cgroup rw,memory";
const V2: &str = "cgroup2 cgroup2 rw";

/// The limit of a process in the cgroup /a/b, where a mount of `root` holds these files.
fn limit(kind: &str, root: &str, files: &[(&str, &str)]) -> Option<u64> {
    let mount = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(mount.path().join("a/b")).unwrap();
    for (name, text) in files {
        std::fs::write(mount.path().join(name), format!("{text}\n")).unwrap();
    }
    let mounts = format!("40 36 0:36 {root} {} rw shared:9 - {kind}\n", mount.path().display());
    cgroup_limit("5:cpu,cpuacct:/other\n4:memory:/a/b\n0::/a/b\n", &mounts)
}

/// O10
#[test]
fn the_lowest_limit_of_a_cgroup_and_its_parents_counts() {
    assert_eq!(limit(V2, "/", &[("a/b/memory.max", "max")]), None);
    assert_eq!(limit(V2, "/", &[("a/b/memory.max", "9"), ("a/memory.max", "5")]), Some(5));
    assert_eq!(limit(V2, "/", &[("a/b/memory.high", "4"), ("memory.max", "5")]), Some(4));
    assert_eq!(limit(V1, "/", &[("a/memory.limit_in_bytes", "7")]), Some(7));
    let stat = ("memory.stat", "cache 1\nhierarchical_memory_limit 6");
    assert_eq!(limit(V1, "/a/b", &[("memory.limit_in_bytes", "7"), stat]), Some(6));
    assert_eq!(limit(V1, "/other", &[("memory.limit_in_bytes", "7")]), None);
}

/// O10
#[test]
fn the_dram_tier_gets_what_the_cgroup_leaves() {
    let fit = |cgroup: u64, mib: [u64; 3]| {
        let [weights, kv_pool, dram] = mib.map(|mib| mib << 20);
        let memory = Memory { machine: 8 << 30, cgroup: cgroup.saturating_mul(1 << 20) };
        let fitted = memory.fit_dram(&Wanted { weights, kv_pool, dram, block: 1 << 20 });
        fitted.map(|bytes| bytes >> 20).map_err(|fault| fault.to_string())
    };
    assert_eq!(fit(u64::MAX, [0, 0, 4096]), Ok(4096));
    assert_eq!(fit(512, [0, 0, 256]), Ok(256));
    assert_eq!(fit(512, [0, 0, 4096]), Ok(332));
    assert_eq!(fit(512, [100, 100, 4096]), Ok(132));
    assert_eq!(fit(512, [500, 100, 4096]), Ok(DRAM_BLOCKS_MIN));
    assert!(fit(512, [0, 600, 1]).unwrap_err().contains("512 MiB"));
    assert!(fit(u64::MAX, [0, 0, 9000]).unwrap_err().contains("this machine has 8192 MiB"));
}

#[test]
fn threads_do_not_exceed_the_cpus() {
    assert_eq!(fit_threads(1), 1);
    assert_eq!(fit_threads(1 << 20), std::thread::available_parallelism().unwrap().get());
}

#[test]
fn fuzz_proc_files() {
    let parts = ["1 2 3 / /absent", " - ", V1, V2, "0::/", "4:memory:/", "\n", " ", ":", "é"];
    bolero::check!().with_iterations(2000).with_max_len(12).for_each(|bytes: &[u8]| {
        let text: String = bytes.iter().map(|b| parts[usize::from(*b) % parts.len()]).collect();
        assert_eq!(cgroup_limit(&text, &text), None);
    });
}
