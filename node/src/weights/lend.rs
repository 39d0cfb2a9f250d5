//! The holder's side: digests and ranges of the files that it has listed.

use super::Weights;
use kernels::Pool;
use model::hub::Listing;
use parking_lot::Mutex;
use protocol::block::{BlockKey, ContentDigest, SignedDigest};
use protocol::id::EngineId;
use protocol::wire::models::{DIGESTS_MAX, File, FileId, RANGE_BYTES};
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use transfer::ReadBlock;

/// Most ranges of one request, and of all that are on their way.
pub(super) const BATCH_MAX: u32 = 4;
const SLOTS: u32 = 128;
/// The buffers are freed so long after their last use.
const BUFFERS_KEPT: Duration = Duration::from_secs(10);

struct Listed {
    file: File,
    path: PathBuf,
    modified: Option<SystemTime>,
    digests: Mutex<BTreeMap<u32, ContentDigest>>,
}

impl Listed {
    /// Fills `bytes` with a range and its padding, and returns their digest.
    fn read(&self, range: u32, bytes: &mut [u8]) -> Option<ContentDigest> {
        let offset = u64::from(range) * RANGE_BYTES as u64;
        let length =
            self.file.size.checked_sub(offset).filter(|it| *it > 0)?.min(RANGE_BYTES as u64);
        let (content, padding) = bytes.split_at_mut(length as usize);
        std::fs::File::open(&self.path).ok()?.read_exact_at(content, offset).ok()?;
        padding.fill(0);
        let known = self.digests.lock().get(&range).copied();
        let digest = known.unwrap_or_else(|| ContentDigest::of(bytes));
        self.digests.lock().insert(range, digest);
        Some(digest)
    }
}

struct Buffers {
    pool: Arc<Pool>,
    free: Mutex<Vec<u32>>,
    permits: Arc<Semaphore>,
}

/// A slot of the buffers, until it is dropped.
struct Slot {
    buffers: Arc<Buffers>,
    number: u32,
    _permits: Arc<OwnedSemaphorePermit>,
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.buffers.free.lock().push(self.number);
    }
}

#[derive(Default)]
pub(super) struct Lender {
    files: Mutex<BTreeMap<FileId, (EngineId, Arc<Listed>)>>,
    buffers: Mutex<Weak<Buffers>>,
}

impl Lender {
    pub(super) fn offer(&self, engine: EngineId, listing: &Listing) {
        for file in &listing.files {
            let path = listing.folder.join(&file.path);
            let modified = path.metadata().and_then(|it| it.modified()).ok();
            if self.file(file.id()).is_none_or(|known| known.modified != modified) {
                let listed =
                    Listed { file: file.clone(), path, modified, digests: Mutex::default() };
                self.files.lock().insert(file.id(), (engine, Arc::new(listed)));
            }
        }
    }

    pub(super) fn forget(&self, engine: EngineId) {
        self.files.lock().retain(|_, (owner, _)| *owner != engine);
    }

    fn file(&self, id: FileId) -> Option<Arc<Listed>> {
        self.files.lock().get(&id).map(|(_, listed)| listed.clone())
    }

    fn buffers(&self) -> Option<Arc<Buffers>> {
        let mut kept = self.buffers.lock();
        let buffers = kept.upgrade().or_else(|| {
            let (free, permits) =
                (Mutex::new((0..SLOTS).collect()), Arc::new(Semaphore::new(SLOTS as usize)));
            Some(Arc::new(Buffers { pool: Pool::new(RANGE_BYTES, SLOTS).ok()?, free, permits }))
        })?;
        *kept = Arc::downgrade(&buffers);
        let held = buffers.clone();
        tokio::spawn(async move {
            tokio::time::sleep(BUFFERS_KEPT).await;
            drop(held);
        });
        Some(buffers)
    }
}

impl Weights {
    /// The digests of a file's next ranges. Reads the file, which also brings them into the page cache.
    pub(crate) fn digests(&self, id: FileId, from: u32) -> Option<Vec<ContentDigest>> {
        let (listed, mut bytes) = (self.lender.file(id)?, vec![0; RANGE_BYTES]);
        let digest = |range| {
            let known = listed.digests.lock().get(&range).copied();
            known.or_else(|| listed.read(range, &mut bytes))
        };
        (from..listed.file.ranges()).take(DIGESTS_MAX).map(digest).collect()
    }

    /// The ranges with these keys, as blocks.
    pub(crate) async fn ranges(
        self: Arc<Self>,
        mut keys: Vec<BlockKey>,
    ) -> Option<Vec<Option<ReadBlock>>> {
        keys.truncate(BATCH_MAX as usize);
        self.yield_to_kv().await;
        let buffers = self.lender.buffers()?;
        let permits =
            Arc::new(buffers.permits.clone().acquire_many_owned(keys.len() as u32).await.ok()?);
        let read = move |key: BlockKey| {
            let (number, (id, range)) = (buffers.free.lock().pop()?, FileId::of(&key));
            let slot = Slot { buffers: buffers.clone(), number, _permits: permits.clone() };
            let digest =
                self.lender.file(id)?.read(range, &mut buffers.pool.writer(number, 0).ok()?)?;
            let members = &self.peers.members;
            let digest = SignedDigest::sign(&members.keypair, members.incarnation, key, digest);
            let bytes = buffers.pool.reader(number, 0).ok()?;
            Some(ReadBlock { digest, claims: Vec::new(), bytes, lease: Some(Box::new(slot)) })
        };
        tokio::task::spawn_blocking(move || keys.into_iter().map(read).collect()).await.ok()
    }
}
