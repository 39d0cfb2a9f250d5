//! Deletes the objects that are old or purged. Readers refuse a purged one long before that.

use crate::{AT_ONCE, Bucket};
use futures::{StreamExt, TryStreamExt};
use object_store::{ObjectMeta, ObjectStoreExt};
use protocol::block::{BlockKey, StorageId};
use protocol::hash::PrefixHash;

fn key_of(object: &ObjectMeta) -> Option<BlockKey> {
    let mut parts = object.location.as_ref().rsplit('/');
    let prefix = PrefixHash::parse(parts.next()?)?;
    Some(BlockKey { prefix, storage: StorageId(u64::from_str_radix(parts.next()?, 16).ok()?) })
}

impl Bucket {
    /// Deletes old objects, and with `purges` also purged ones, which takes a read of every object's head.
    /// False if the store failed meanwhile.
    pub async fn sweep(&self, purges: bool) -> bool {
        let oldest = self.cluster.now().0.saturating_sub(u64::from(self.keep_days) * 86_400);
        let look = |object: ObjectMeta| async move {
            let Some(key) = key_of(&object) else { return Ok(()) };
            let mut goes = object.last_modified.timestamp().unsigned_abs() < oldest;
            if purges
                && !goes
                && let Some(head) = self.head(&key).await
            {
                goes = head.is_none_or(|head| self.is_purged(&head));
            }
            if goes && self.attempt(self.store.delete(&object.location)).await.is_some() {
                self.count("deleted");
            }
            if self.rests() { Err(None) } else { Ok(()) }
        };
        let listed = self.store.list(Some(&self.root)).map(|object| object.map_err(Some));
        let swept = listed.try_for_each_concurrent(AT_ONCE, look).await;
        swept.map_err(|error| error.map(|error| self.failed(error.to_string()))).is_ok()
    }
}
