//! Starts the NVMe tier that the configuration asks for.

use crate::clock::Clock;
use crate::config::{Config, NvmeSize};
use common::CliError;
use kernels::Pool;
use protocol::block::StorageNamespace;
use protocol::disk::DiskEvent;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use tiers::nvme::{NvmeConfig, NvmeError, NvmeTier, folder_for, folders_in};
use tokio::sync::mpsc;

/// A running tier and its events. The channel needs no limit: each event answers an operation, of
/// which the block manager has a bounded number under way.
pub(crate) type Started = (Arc<NvmeTier>, mpsc::UnboundedReceiver<DiskEvent>);

/// Left free for the indexes and records when other models' folders have filled the disk.
const RESERVE: u64 = 1 << 30;
/// The type of tmpfs in statfs(2).
const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;

const WRITABLE: &str = "make nvme.dir writable for this user (under systemd, also list it in \
    ReadWritePaths= with `systemctl edit dynamo-node`), or set nvme.mib = 0 to turn the tier off";

/// Opens the model's tier, one of `shares` equal ones, and reads its index; `None` when it is off.
/// Slow, and blocking.
pub(crate) fn start(
    config: &Config,
    storage: &StorageNamespace,
    model: &[u8; 32],
    dram: &Arc<Pool>,
    shares: u64,
    clock: Clock,
) -> Result<Option<Started>, CliError> {
    let settings = &config.nvme;
    let own = !settings.dir.as_os_str().is_empty();
    let dir = if own { &settings.dir } else { &config.node.data_dir };
    if settings.mib == NvmeSize::Mib(0) || dram.slots() == 0 {
        return Ok(None);
    }
    let unusable = |error: std::io::Error| {
        CliError::new(format!("cannot use {} for the NVMe tier: {error}", dir.display()), WRITABLE)
    };
    std::fs::create_dir_all(dir).map_err(unusable)?;
    if let Err(error) = rustix::fs::access(dir, rustix::fs::Access::WRITE_OK) {
        tracing::warn!("cannot write to {}: {error}; {WRITABLE}", dir.display());
    }
    let disk = rustix::fs::statvfs(dir).map_err(|error| unusable(error.into()))?;
    let [whole, free] = [disk.f_blocks, disk.f_bavail].map(|n| n.saturating_mul(disk.f_frsize));
    let folders = folders_in(dir);
    // All folders count, or filling one would shrink the others at their next start.
    let mut space = folders.iter().map(|f| used(f)).fold(free, u64::saturating_add);
    // Files on tmpfs count against the memory limit.
    if rustix::fs::statfs(dir).is_ok_and(|system| system.f_type == TMPFS_MAGIC) {
        space = space.min(crate::limits::Memory::read().cgroup);
    }
    let limit = settings.mib.bytes(space);
    if limit > whole {
        return Err(CliError::new(
            format!(
                "nvme.mib is {}, but the disk of {} has only {} MiB",
                limit >> 20,
                dir.display(),
                whole >> 20
            ),
            "make nvme.mib smaller, or name a folder on another disk with nvme.dir",
        ));
    }
    let limit = limit / shares;
    let folder = folder_for(dir, storage.id(), model);
    let others: Vec<_> = folders.iter().filter(|other| **other != folder).collect();
    for other in others.iter().filter(|_| shares == 1) {
        tracing::info!(
            dir = %other.display(), mib = used(other) >> 20,
            "keeping the NVMe folder of another model; delete it to free its space"
        );
    }
    let room = used(&folder).saturating_add(free.saturating_sub(RESERVE));
    let crowded = !others.is_empty() && room < limit;
    if crowded {
        tracing::warn!(
            mib = room >> 20,
            "the NVMe tier is reduced to keep 1 GiB free; delete other models' folders and restart"
        );
    }
    let limit = if crowded { room } else { limit };
    if limit == 0 {
        tracing::info!(dir = %dir.display(), "no NVMe tier: the disk has too little free space");
        return Ok(None);
    }
    let now = Arc::new(move || clock.now());
    let tier = NvmeConfig::new(folder, storage.clone(), limit, now);
    let tier = NvmeConfig { threads: settings.threads, ..tier };
    let (told, events) = mpsc::unbounded_channel();
    let tell = Arc::new(move |event| drop(told.send(event)));
    match NvmeTier::start(tier, dram.clone(), tell) {
        Ok(tier) => Ok(Some((Arc::new(tier), events))),
        Err(error @ NvmeError::TooSmall { .. }) if crowded || settings.mib == NvmeSize::Auto => {
            tracing::info!(%error, "no NVMe tier");
            Ok(None)
        }
        Err(error) => Err(CliError::new(
            error,
            format!(
                "check the NVMe folders in {}, or set nvme.mib = 0 to turn the tier off",
                dir.display()
            ),
        )),
    }
}

/// Bytes that a folder takes.
pub(crate) fn used(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let sizes = entries.filter_map(|entry| {
        let about = entry.metadata().ok()?;
        let own = about.blocks().saturating_mul(512);
        Some(if about.is_dir() { own.saturating_add(used(&entry.path())) } else { own })
    });
    sizes.fold(0, u64::saturating_add)
}
