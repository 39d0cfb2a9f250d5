//! Images go from an entry node to a serving node by their digests, so a history's screenshots travel once.

use crate::cluster::peers::Peers;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use parking_lot::Mutex;
use protocol::card::BlobDigest;
use protocol::id::{NodeId, RequestId};
use protocol::image::Image;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use transfer::TransferError;

/// Bytes of fetched images that are kept for later turns, and for how long after their last use.
const KEPT_BYTES: u64 = 256 << 20;
const KEPT_FOR: Duration = Duration::from_secs(600);
const FETCHED_AT_ONCE: usize = 4;

pub(crate) struct Images {
    /// Those of the open requests that entered here.
    pub(super) lent: Mutex<BTreeMap<RequestId, Vec<Image>>>,
    fetched: Cache<BlobDigest, Arc<[u8]>>,
}

impl Default for Images {
    fn default() -> Self {
        let cache = Cache::builder().eviction_policy(EvictionPolicy::lru()).time_to_idle(KEPT_FOR);
        let fetched = cache
            .max_capacity(KEPT_BYTES)
            .weigher(|_, bytes: &Arc<[u8]>| bytes.len() as u32)
            .build();
        Self { lent: Mutex::default(), fetched }
    }
}

impl Images {
    /// For a serving node.
    pub(crate) fn blob(&self, digest: &BlobDigest) -> Option<Bytes> {
        let lent = self.lent.lock();
        lent.values()
            .flatten()
            .find(|it| it.digest == *digest)?
            .bytes
            .clone()
            .map(Bytes::from_owner)
    }

    /// After a purge. The cache does not know whose an image is.
    pub(crate) fn forget(&self) {
        self.fetched.invalidate_all();
        self.fetched.run_pending_tasks();
    }

    /// Gives the images of a forwarded request their bytes.
    pub(super) async fn fill(
        &self,
        peers: &Peers,
        entry: NodeId,
        images: &mut [Image],
    ) -> Result<(), TransferError> {
        let fetch = |digest| async move {
            if let Some(bytes) = self.fetched.get(&digest) {
                return Ok(bytes);
            }
            let bytes = peers
                .transfer
                .fetch_blob(entry, &peers.members.roster.addresses(&entry), digest)
                .await?;
            Ok::<_, TransferError>(self.fetched.get_with(digest, || Arc::from(&*bytes)))
        };
        let digests: Vec<_> = images.iter().map(|it| it.digest).collect();
        let all: Vec<_> =
            stream::iter(digests).map(fetch).buffered(FETCHED_AT_ONCE).try_collect().await?;
        images.iter_mut().zip(all).for_each(|(image, bytes)| image.bytes = Some(bytes));
        Ok(())
    }
}
