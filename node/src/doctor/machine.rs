//! What the machine offers to a node with this configuration and this process's limits.

use crate::admin::types::Check;
use crate::bind;
use crate::config::{Config, Kind, NvmeSize};
use crate::engines;
use crate::limits::Memory;
use rustix::process::{Resource, getrlimit};
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::process::Command;

/// The oldest NVIDIA driver that takes the copier's PTX.
const DRIVER_MIN: u32 = 550;
const OPEN_FILES_MIN: u64 = 16_384;
/// Half of what QUIC asks for, because Linux doubles it; and TCP's usual limit.
const BUFFER_MIN: u64 = 4 << 20;
const DISK_FREE_MIN: u64 = 1 << 30;
const DISK_TEST_BYTES: usize = 32 << 20;
/// A driver that hangs makes its tools hang, and vLLM takes long to import.
const PROGRAM_WITHIN: Duration = Duration::from_secs(10);
const ENGINE_WITHIN: Duration = Duration::from_secs(90);

pub(crate) async fn checks(config: &Config) -> Vec<Check> {
    let owned = config.clone();
    let local = tokio::task::spawn_blocking(move || {
        [vec![rdma(&owned)], limits(&owned), vec![buffers()], disks(&owned)].concat()
    });
    let (gpus, local, clock) = tokio::join!(gpus(config), local, clock());
    [vec![gpus], local.unwrap_or_default(), vec![clock]].concat()
}

/// What a program prints. The error's kind is `NotFound` if it is not installed.
async fn output(command: &mut Command, within: Duration) -> io::Result<String> {
    let ran = tokio::time::timeout(within, command.kill_on_drop(true).output()).await;
    let ran =
        ran.map_err(|_| io::Error::other(format!("no answer in {} s", within.as_secs())))??;
    let [out, errors] =
        [ran.stdout, ran.stderr].map(|it| String::from_utf8_lossy(&it).trim().to_owned());
    let last = errors.lines().last().or(out.lines().next()).unwrap_or("it failed");
    if ran.status.success() { Ok(out) } else { Err(io::Error::other(last)) }
}

async fn gpus(config: &Config) -> Check {
    let mut command = Command::new("nvidia-smi");
    command.args(["--query-gpu=driver_version,name,memory.total", "--format=csv,noheader"]);
    let wanted =
        config.engine.0.iter().any(|it| matches!(it.kind, Kind::Guest(_)) && it.url.is_empty());
    let listed = match output(&mut command, PROGRAM_WITHIN).await {
        Ok(listed) => listed,
        // A folder on PATH that cannot be read hides that it is absent.
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied
            ) =>
        {
            let remedy = "install NVIDIA's driver with nvidia-smi, unless the engine is built for other hardware";
            return Check::fine("gpus", "no NVIDIA driver").unless(wanted, remedy);
        }
        Err(error) => {
            let remedy = "reinstall the driver or restart the machine; give a container its GPUs";
            return Check::fine("gpus", format!("nvidia-smi: {error}")).unless(true, remedy);
        }
    };
    let cards: Vec<_> = listed.lines().filter_map(|line| line.split_once(", ")).collect();
    let Some((driver, _)) = cards.first() else {
        return Check::fine("gpus", "a driver, but no GPU").unless(wanted, "check `nvidia-smi`");
    };
    let kinds: Vec<_> =
        cards.chunk_by(|a, b| a == b).map(|it| format!("{} × {}", it.len(), it[0].1)).collect();
    let old = driver
        .split('.')
        .next()
        .and_then(|major| major.parse::<u32>().ok())
        .is_some_and(|it| it < DRIVER_MIN);
    Check::fine("gpus", format!("driver {driver}; {}", kinds.join("; "))).unless(
        old,
        format!("upgrade to driver {DRIVER_MIN} or later, or blocks are copied more slowly"),
    )
}

fn rdma(config: &Config) -> Check {
    match (
        transfer::rdma_ports(&config.transfer.rdma_devices, &config.cluster.addresses()),
        config.transfer.rdma,
    ) {
        (Ok(ports), true) => Check::fine("rdma", ports.join(", ")),
        (Ok(ports), false) => {
            Check::fine("rdma", format!("off; transfer.rdma would use {}", ports.join(", ")))
        }
        (Err(why), true) => Check::warning("rdma", &why),
        (Err(why), false) => {
            Check::fine("rdma", format!("off; {}", Check::warning("", &why).found))
        }
    }
}

/// Whether this process may lock any amount of memory (`CAP_IPC_LOCK`).
fn may_lock() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bits = status
        .lines()
        .find_map(|line| u64::from_str_radix(line.strip_prefix("CapEff:")?.trim(), 16).ok());
    bits.is_some_and(|bits| bits & 1 << 14 != 0)
}

fn limits(config: &Config) -> Vec<Check> {
    let (files, locked) =
        (getrlimit(Resource::Nofile).current, getrlimit(Resource::Memlock).current);
    let (memory, dram) = (Memory::read().usable() >> 20, config.dram.mib);
    let locked = locked.filter(|_| !may_lock());
    vec![
        Check::fine("open files", files.map_or("unlimited".into(), |count| count.to_string()))
            .unless(files.is_some_and(|it| it < OPEN_FILES_MIN), "set LimitNOFILE=65536 for a service, or `ulimit -n 65536`"),
        Check::fine("locked memory", locked.map_or("unlimited".into(), |bytes| format!("{} KiB", bytes >> 10))).unless(
            config.transfer.rdma && locked.is_some(),
            "RDMA locks the DRAM tier: set LimitMEMLOCK=infinity for a service, or `ulimit -l unlimited`",
        ),
        Check::fine("memory", format!("{memory} MiB, of which the DRAM tier takes {dram}"))
            .unless(dram > memory / 10 * 9, "lower dram.mib, or raise the limit of the container or service"),
    ]
}

fn buffers() -> Check {
    let read = |name: &str| {
        let text = std::fs::read_to_string(format!("/proc/sys/{}", name.replace('.', "/"))).ok()?;
        text.split_whitespace().last()?.parse::<u64>().ok()
    };
    let all = [
        ("net.core.rmem_max", ""),
        ("net.core.wmem_max", ""),
        ("net.ipv4.tcp_rmem", "4096 131072 "),
        ("net.ipv4.tcp_wmem", "4096 16384 "),
    ];
    let all: Vec<_> =
        all.into_iter().filter_map(|(name, first)| Some((name, first, read(name)?))).collect();
    let found: Vec<_> =
        all.iter().map(|(name, _, bytes)| format!("{name} {} KiB", bytes >> 10)).collect();
    let small = all.iter().filter(|(_, _, bytes)| *bytes < BUFFER_MIN);
    let small: String =
        small.map(|(name, first, _)| format!(" '{name}={first}{}'", 2 * BUFFER_MIN)).collect();
    Check::fine(
        "socket buffers",
        if found.is_empty() { "hidden from this process".into() } else { found.join(", ") },
    )
    .unless(!small.is_empty(), format!("run `sysctl -w{small}`, and keep that in /etc/sysctl.d"))
}

fn disks(config: &Config) -> Vec<Check> {
    let tier = match config.nvme.mib {
        NvmeSize::Mib(mib) => mib.saturating_mul(1 << 20),
        NvmeSize::Auto => 0,
    };
    match config.nvme.dir.as_os_str().is_empty() {
        true => vec![disk("disk", &config.node.data_dir, tier)],
        false => {
            vec![disk("disk", &config.node.data_dir, 0), disk("nvme disk", &config.nvme.dir, tier)]
        }
    }
}

/// Writes a file without a name in the folder, or where that would be made. `tier` bytes are to fit there.
fn disk(name: &str, folder: &Path, tier: u64) -> Check {
    let test = || {
        let folder = std::path::absolute(folder)?;
        let existing = folder.ancestors().find(|it| it.exists()).unwrap_or(&folder);
        let disk = rustix::fs::statvfs(existing)?;
        let (free, mut file) =
            (disk.f_bavail.saturating_mul(disk.f_frsize), tempfile::tempfile_in(existing)?);
        // Some file systems store no zeros. A full disk is not made fuller.
        let mut bytes = vec![0; if free < DISK_FREE_MIN { 4096 } else { DISK_TEST_BYTES }];
        blake3::Hasher::new().finalize_xof().fill(&mut bytes);
        let begun = Instant::now();
        file.write_all(&bytes).and_then(|()| file.sync_data())?;
        io::Result::Ok((
            free,
            bytes.len() as f64 / begun.elapsed().as_secs_f64(),
            engines::nvme::used(&folder.join("nvme")),
        ))
    };
    match test() {
        Ok((free, rate, used)) => {
            Check::fine(name, format!("{}: {} MiB free, writes {:.0} MB/s", folder.display(), free >> 20, rate / 1e6))
                .unless(free < DISK_FREE_MIN, "free at least 1 GiB there")
                .unless(free.saturating_add(used) < tier, "lower nvme.mib, or name a larger disk in nvme.dir")
        }
        Err(error) => Check::fine(name, format!("{}: {error}", folder.display()))
            .unless(true, "make that folder writable for the node's user (under systemd, also list it in ReadWritePaths=)"),
    }
}

async fn clock() -> Check {
    let mut command = Command::new("timedatectl");
    match output(command.args(["show", "--property=NTPSynchronized", "--value"]), PROGRAM_WITHIN)
        .await
        .as_deref()
    {
        Ok("yes") => Check::fine("clock", "synchronised"),
        Ok(_) => Check::fine("clock", "not synchronised")
            .unless(true, "run `timedatectl set-ntp true`, or install chrony"),
        Err(_) => Check::fine(
            "clock",
            "timedatectl cannot tell whether it is synchronised; it is compared with each peer's",
        ),
    }
}

/// Whether a node could listen where it is configured to.
pub(crate) fn ports(config: &Config) -> Check {
    let (cluster, http) = (config.cluster.listen, config.http.listen);
    let tcp = |listener, address| {
        std::net::TcpListener::bind(address).map_err(|error| bind::fault(listener, address, &error))
    };
    let bound = transfer::Sockets::bind(cluster, config.transfer.udp).map_err(bind::transfer_fault);
    match bound.and(tcp(bind::Listener::ClusterTcp, cluster)).and(tcp(bind::Listener::Http, http)) {
        Ok(_) => Check::fine("ports", format!("{http}, {cluster} and the next are free")),
        Err(error) => Check::fine("ports", error.message()).unless(true, error.help()),
    }
}

/// The configured engines, while no node runs them.
pub(crate) async fn engines(config: &Config) -> Vec<Check> {
    let mut checks = Vec::new();
    for (number, engine) in config.engine.0.iter().enumerate() {
        let name = format!("engine {number}");
        checks.push(match (engines::check::check(engine), engine.kind) {
            (Err(error), _) => Check::fine(name, error.message()).unless(true, error.help()),
            (Ok(()), Kind::Guest(engine::GuestKind::Vllm)) if engine.url.is_empty() => {
                let words = &engine.server.command;
                let mut command = Command::new(words.first().map_or("vllm", String::as_str));
                command.args(words.iter().skip(1)).arg("--version").envs(&engine.server.env);
                match output(&mut command, ENGINE_WITHIN).await {
                    Ok(said) => Check::fine(
                        name,
                        format!("vllm {}", said.lines().last().unwrap_or_default()),
                    ),
                    Err(error) => Check::fine(name, format!("vllm --version: {error}"))
                        .unless(true, "mend its installation"),
                }
            }
            (Ok(()), Kind::Guest(kind)) => {
                Check::fine(name, format!("{}; a running node tells its version", kind.name()))
            }
            (Ok(()), Kind::None) => Check::fine(name, "none"),
            (Ok(()), Kind::Embedded | Kind::Mock) => {
                Check::fine(name, concat!("built in, ", env!("CARGO_PKG_VERSION")))
            }
        });
    }
    checks
}
