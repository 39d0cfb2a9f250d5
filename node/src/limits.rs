//! What this process may use, which in a container or a service is less than the machine has.

use common::CliError;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::path::Path;

/// Memory left for the node itself, in addition to a tenth of the limit.
const RESERVE: u64 = 128 << 20;
/// The DRAM tier is not reduced below this many blocks.
const DRAM_BLOCKS_MIN: u64 = 16;

/// Limits on memory in bytes; `u64::MAX` where there is none.
pub(crate) struct Memory {
    machine: u64,
    pub(crate) cgroup: u64,
}

/// The memory that a configuration asks for, in bytes.
pub(crate) struct Wanted {
    pub(crate) weights: u64,
    pub(crate) kv_pool: u64,
    pub(crate) dram: u64,
    /// One block of the DRAM tier.
    pub(crate) block: u64,
}

impl Memory {
    /// The limits of this process.
    pub(crate) fn read() -> Self {
        let text =
            |path| String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
        let machine = text("/proc/meminfo").lines().find_map(|line| {
            let kib = line.strip_prefix("MemTotal:")?.trim().strip_suffix("kB")?.trim();
            kib.parse::<u64>().ok()?.checked_mul(1024)
        });
        let cgroup = cgroup_limit(&text("/proc/self/cgroup"), &text("/proc/self/mountinfo"));
        Self { machine: machine.unwrap_or(u64::MAX), cgroup: cgroup.unwrap_or(u64::MAX) }
    }

    pub(crate) fn usable(&self) -> u64 {
        self.machine.min(self.cgroup)
    }

    /// The size of the DRAM tier: as wanted, or reduced with a warning to what the cgroup leaves.
    ///
    /// # Errors
    /// The pools exceed the machine's memory, or the KV pool alone exceeds the cgroup's limit.
    pub(crate) fn fit_dram(&self, wanted: &Wanted) -> Result<u64, CliError> {
        let pools = wanted.kv_pool.saturating_add(wanted.dram);
        if pools > self.machine {
            return Err(CliError::new(
                format!(
                    "the pools need {} MiB, this machine has {} MiB",
                    pools >> 20,
                    self.machine >> 20
                ),
                "make engine.kv_tokens or dram.mib smaller",
            ));
        }
        let limit = format!("the cgroup limits this process to {} MiB", self.cgroup >> 20);
        let raise = "raise the memory limit of the container or service";
        if wanted.kv_pool > self.cgroup {
            return Err(CliError::new(
                format!("the KV pool needs {} MiB, but {limit}", wanted.kv_pool >> 20),
                format!("make engine.kv_tokens smaller, or {raise}"),
            ));
        }
        let engine = wanted.weights.saturating_add(wanted.kv_pool);
        if engine > self.cgroup {
            tracing::warn!(
                "the weights and the KV pool need {} MiB, but {limit}, so the kernel may kill it; \
                 use a smaller model or engine.kv_tokens, or {raise}",
                engine >> 20
            );
        }
        let room = self.cgroup.saturating_sub(engine).saturating_sub(RESERVE + self.cgroup / 10);
        let dram = wanted.dram.min(room.max(wanted.block.saturating_mul(DRAM_BLOCKS_MIN)));
        if dram < wanted.dram {
            tracing::warn!(
                "dram.mib is reduced from {} to {} because {limit}; lower it, or {raise}",
                wanted.dram >> 20,
                dram >> 20
            );
        }
        Ok(dram)
    }
}

/// The lowest memory limit of a process's cgroup and its visible parents, in version 1 or 2.
/// `groups` and `mounts` are the texts of its `cgroup` and `mountinfo` files in /proc.
fn cgroup_limit(groups: &str, mounts: &str) -> Option<u64> {
    let lists = |list: &str, name: &str| list.split(',').any(|item| item == name);
    let in_mount = |line: &str| {
        let (place, kind) = line.split_once(" - ")?;
        let (controller, files) = match kind.split(' ').collect::<Vec<_>>()[..] {
            ["cgroup2", ..] => ("", &["memory.max", "memory.high"][..]),
            ["cgroup", _, options] if lists(options, "memory") => {
                ("memory", &["memory.limit_in_bytes", "memory.stat"][..])
            }
            _ => return None,
        };
        let group = groups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            lists(controllers, controller).then_some(Path::new(path))
        })?;
        // A container's mount shows only the part of the hierarchy below `root`.
        let unescape = |path: &str| path.replace(r"\040", " ").replace(r"\134", r"\");
        let mut paths = place.split(' ').skip(3).map(unescape);
        let (root, mount) = (paths.next()?, paths.next()?);
        let folders =
            group.strip_prefix(root).ok()?.ancestors().map(|up| Path::new(&mount).join(up));
        folders.flat_map(|dir| files.iter().filter_map(move |file| limit_in(&dir.join(file)))).min()
    };
    mounts.lines().filter_map(in_mount).min()
}

/// The number in a limit file, or the line of `memory.stat` that also covers hidden parents.
fn limit_in(file: &Path) -> Option<u64> {
    let text = std::fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| line.trim_start_matches("hierarchical_memory_limit ").parse().ok())
}

/// `engine.threads`, reduced with a warning to what CPU affinity and the cgroup's quota allow.
pub(crate) fn fit_threads(wanted: usize) -> usize {
    let cpus = std::thread::available_parallelism().map_or(wanted, usize::from);
    if wanted > cpus {
        tracing::warn!(
            "engine.threads is reduced from {wanted} to {cpus}, the number of CPUs that this process may use"
        );
    }
    wanted.min(cpus)
}

/// Raises the soft limit on open files, often 1,024, to the hard one: each connection takes one.
pub(crate) fn raise_open_files() {
    let limit = getrlimit(Resource::Nofile);
    // If this fails, the listener warns once the files run out.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

#[cfg(test)]
mod tests;
