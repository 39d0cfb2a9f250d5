//! Deletes the objects that are old or purged. Readers refuse a purged one long before that.

use super::{AT_ONCE, Bucket, REST, WITHIN};
use crate::clock::Clock;
use crate::node::Node;
use crate::startup::{get, put};
use futures::{StreamExt, TryStreamExt};
use object_store::{ObjectMeta, ObjectStoreExt};
use protocol::block::{BlockKey, StorageId};
use protocol::hash::PrefixHash;
use std::sync::Arc;
use std::time::Duration;

/// In the mean, one member sweeps this often.
const EVERY: Duration = Duration::from_secs(3600);
/// After a purge, nodes write the blocks again that have passed to another session. A sweep at the same time
/// could read the old object and delete the new one.
const REWRITE_WITHIN: Duration = Duration::from_secs(5);

fn key_of(object: &ObjectMeta) -> Option<BlockKey> {
    let mut parts = object.location.as_ref().rsplit('/');
    let prefix = PrefixHash::parse(parts.next()?)?;
    Some(BlockKey { prefix, storage: StorageId(u64::from_str_radix(parts.next()?, 16).ok()?) })
}

impl Bucket {
    /// `purges` has the head of every object read. False if the store failed meanwhile.
    async fn sweep_once(&self, node: &Node, purges: bool) -> bool {
        let oldest =
            Clock::unix().0.saturating_sub(u64::from(node.config.bucket.keep_days) * 86_400);
        let look = |object: ObjectMeta| async move {
            let Some(key) = key_of(&object) else { return Ok(()) };
            let mut goes = object.last_modified.timestamp().unsigned_abs() < oldest;
            if purges
                && !goes
                && let Some(head) = self.head(&key).await
            {
                goes = head.is_none_or(|head| head.mark != node.purges.mark(&head.block, u64::MAX));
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

/// Checks the rights at once, then sweeps after each purge that is ordered here, and now and then.
pub(crate) async fn sweep(node: Arc<Node>) {
    let Some(bucket) = &node.bucket else { return };
    let check = bucket.root.parts().chain(["check".into()]).collect();
    while bucket.put(&check, Vec::new()).await.is_none() {
        tokio::time::sleep(REST).await;
    }
    let mut swept: u64 = get(&node.records, "bucket", b"swept").ok().flatten().unwrap_or(0);
    let mut pause = REST * 12;
    loop {
        let ordered = tokio::time::timeout(pause, bucket.sweep.notified()).await.is_ok();
        if ordered {
            tokio::time::sleep(REWRITE_WITHIN).await;
        }
        let tombstones = node.purges.count();
        let done = bucket.sweep_once(&node, tombstones > swept).await;
        // A write that was under way at a purge may land after the first sweep.
        pause =
            if ordered || !done { WITHIN * 2 } else { EVERY * (node.others().len() as u32 + 1) };
        if done && !ordered && tombstones > swept {
            swept = tombstones;
            let _ = tokio::task::block_in_place(|| put(&node.records, "bucket", b"swept", &swept));
            node.audit.note("bucket_swept", serde_json::json!({ "tombstones": swept }));
        }
    }
}
