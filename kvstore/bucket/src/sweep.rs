//! Deletes the objects that are old or purged. Readers refuse a purged one long before that.

use crate::fault::cause;
use crate::{AT_ONCE, Bucket};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt};
use protocol::block::{BlockKey, StorageId};
use protocol::hash::PrefixHash;
use std::time::Duration;

/// S3 deletes so many with one request.
const DELETED_AT_ONCE: usize = 1000;
/// Written when a sweep begins, so that members take turns.
const SWEPT: &str = "swept";
/// Names the purges whose objects are all gone.
const PURGED: &str = "purged";

fn key_of(object: &ObjectMeta) -> Option<BlockKey> {
    let mut parts = object.location.as_ref().rsplit('/');
    let prefix = PrefixHash::parse(parts.next()?)?;
    Some(BlockKey { prefix, storage: StorageId(u64::from_str_radix(parts.next()?, 16).ok()?) })
}

impl Bucket {
    /// Whether no member has begun a sweep `within` this time.
    pub async fn is_sweep_due(&self, within: Duration) -> bool {
        let Ok(last) = self.run(self.sweeper.head(&self.named(SWEPT))).await else { return false };
        last.is_none_or(|it| {
            self.cluster.now().0.abs_diff(it.last_modified.timestamp().unsigned_abs())
                >= within.as_secs()
        })
    }

    /// Whether a member has swept out exactly the purges whose ids have this XOR.
    pub async fn is_rid_of(&self, purges: u128) -> bool {
        let path = self.named(PURGED);
        let noted = self.run(self.sweeper.get_range(&path, 0..16)).await;
        noted.is_ok_and(|bytes| bytes.is_some_and(|it| *it == purges.to_le_bytes()))
    }

    /// Tells the other members what [`Self::is_rid_of`] asks. If that fails, they sweep too.
    pub async fn note_rid_of(&self, purges: u128) {
        let _ = self
            .run(self.sweeper.put(&self.named(PURGED), purges.to_le_bytes().to_vec().into()))
            .await;
    }

    /// Tries to list and to delete.
    pub(crate) async fn may_sweep(&self) -> Result<(), String> {
        let check = self.named("check");
        self.run(self.sweeper.list(Some(&check)).try_next()).await?;
        self.run(self.sweeper.delete(&check)).await.map(drop)
    }

    /// Deletes old objects, and with `purges` also purged ones, which takes a read of every object's head.
    /// False if any may be left.
    pub async fn sweep(&self, purges: bool) -> bool {
        let failure = self.sweep_all(purges).await.err();
        let is_whole = failure.is_none();
        self.health.lock().swept(failure);
        is_whole
    }

    async fn sweep_all(&self, purges: bool) -> Result<(), String> {
        // A bucket that is full or read-only must still be swept.
        let _ = self.run(self.sweeper.put(&self.named(SWEPT), Vec::new().into())).await;
        let listed = self.sweeper.list(Some(&self.root));
        let judged =
            listed.map(async |object| self.judge(object.map_err(|it| cause(&it))?, purges).await);
        let mut judged = std::pin::pin!(judged.buffer_unordered(AT_ONCE));
        let (mut outcome, mut doomed, mut failures) = (self.may_sweep().await, Vec::new(), 0);
        // One object that fails does not shield the others, but a store that fails them all ends the sweep.
        while failures < 4 * AT_ONCE
            && let Some(judgement) = judged.next().await
        {
            failures = if judgement.is_ok() { 0 } else { failures + 1 };
            outcome = outcome.and(judgement.map(|path| doomed.extend(path)));
            if doomed.len() == DELETED_AT_ONCE {
                outcome = outcome.and(self.delete(std::mem::take(&mut doomed)).await);
            }
        }
        outcome.and(self.delete(doomed).await)
    }

    /// The object's path if it is to be deleted.
    async fn judge(&self, object: ObjectMeta, purges: bool) -> Result<Option<Path>, String> {
        let Some(key) = key_of(&object) else { return Ok(None) };
        let oldest = self.cluster.now().0.saturating_sub(u64::from(self.keep_days) * 86_400);
        let goes = object.last_modified.timestamp().unsigned_abs() < oldest
            || purges
                && self
                    .head(&*self.sweeper, &key)
                    .await?
                    .is_some_and(|head| head.is_none_or(|it| self.is_purged(&it)));
        Ok(goes.then_some(object.location))
    }

    async fn delete(&self, paths: Vec<Path>) -> Result<(), String> {
        let (mut results, mut outcome) =
            (self.sweeper.delete_stream(stream::iter(paths).map(Ok).boxed()), Ok(()));
        while let Some(Some(result)) = self.run(results.next().map(Ok)).await? {
            match result {
                Ok(_) => self.count("deleted"),
                Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => outcome = outcome.and(Err(cause(&error))),
            }
        }
        outcome
    }
}
