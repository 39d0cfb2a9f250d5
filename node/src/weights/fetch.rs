//! The reader's side: a model's files from several holders at once.
//!
//! The first holder tells the digests of the ranges, a page at a time. Each range is checked against those, and each
//! large file of a hub against its SHA-256.

use super::Weights;
use super::lend::BATCH_MAX;
use crate::engines::models;
use common::CliError;
use futures::future::try_join_all;
use kernels::Pool;
use model::hub::{Draft, HubError, Import, Name};
use parking_lot::Mutex;
use protocol::block::{BlockKey, ContentDigest, Generation, SlotId, SlotRef};
use protocol::id::NodeId;
use protocol::kv::{Call, Reply};
use protocol::op::{FetchOp, Fetched, OpId};
use protocol::wire::models::{Answer, DIGESTS_MAX, File, FileId, Question, RANGE_BYTES};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Batches under way, over all holders.
const LANES: usize = 4;
/// A batch grows until it takes so long, which is how long a KV block may wait behind it.
const BATCH_TIME: Duration = Duration::from_millis(100);
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
const RESUME: &str =
    "start or check a member that serves the model, and run this command again to resume";

/// The members that have one commit of a model.
pub(super) struct Holders {
    pub(super) commit: String,
    pub(super) listed: Vec<(NodeId, Vec<File>)>,
}

/// Why a fetch has ended.
pub(super) enum Failure {
    /// Another holder may do better.
    Holder(CliError),
    /// Of this machine, such as a full disk.
    Here(CliError),
}

/// Ranges that nobody fetches yet.
type Missing = Mutex<BTreeMap<u32, ContentDigest>>;

/// One batch after another from one holder.
struct Lane {
    holder: NodeId,
    pool: Arc<Pool>,
    batch: u32,
    /// Why the holder is no longer asked.
    failure: Option<&'static str>,
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, HubError> + Send + 'static,
) -> Result<T, Failure> {
    let done = tokio::task::spawn_blocking(work).await.map_err(CliError::bug);
    done.and_then(|it| Ok(it?)).map_err(Failure::Here)
}

impl Weights {
    /// Returns the name with the commit that is now in the cache.
    pub(super) async fn fetch(
        &self,
        name: &Name,
        Holders { commit, mut listed }: Holders,
    ) -> Result<Name, Failure> {
        // Nodes that fetch at the same time spread over the holders.
        let others = listed.len().saturating_sub(1).max(1);
        listed[1..].rotate_left(usize::from(self.peers.members.id.0[0]) % others);
        let lane = |(holder, _): &(NodeId, _)| {
            let pool = Pool::new(RANGE_BYTES, BATCH_MAX)
                .map_err(|error| Failure::Here(CliError::new(error, "free some memory")))?;
            Ok(Lane { holder: *holder, pool, batch: 1, failure: None })
        };
        let mut lanes =
            listed.iter().cycle().take(LANES).map(lane).collect::<Result<Vec<_>, Failure>>()?;
        let (began, holders, (first, files), name) =
            (Instant::now(), listed.len().min(LANES), listed.swap_remove(0), name.clone());
        let (model, mb) = (
            name.repo.clone(),
            files.iter().map(|it| it.size / 1000).fold(0, u64::saturating_add) / 1000,
        );
        let import = Arc::new(blocking(move || models::hub().import(&name, &commit, files)).await?);
        tracing::info!(model, mb, holders, "fetching the model from members");
        for file in &import.files {
            self.fetch_file(&import, file, first, &mut lanes).await?;
        }
        tracing::info!(model, mb, ms = began.elapsed().as_millis(), "the model has come");
        blocking(move || import.finish()).await
    }

    async fn fetch_file(
        &self,
        import: &Arc<Import>,
        file: &File,
        first: NodeId,
        lanes: &mut [Lane],
    ) -> Result<(), Failure> {
        let both = || (import.clone(), file.clone());
        let (opening, keeping) = (both(), both());
        let Some(draft) = blocking(move || opening.0.open(&opening.1)).await?.map(Arc::new) else {
            return Ok(());
        };
        let (mut digests, mut hashed) = (self.digests_of(first, file, 0).await?, 0);
        for from in (0..file.ranges()).step_by(DIGESTS_MAX) {
            let (next, [checked, hashing]) =
                (from + digests.len() as u32, [draft.clone(), draft.clone()]);
            let lacks = move |(range, digest): &(u32, _)| !checked.has(*range, *digest);
            let missing = Mutex::new(
                blocking(move || Ok((from..).zip(digests).filter(lacks).collect())).await?,
            );
            (digests, (), ()) = tokio::try_join!(
                self.digests_of(first, file, next),
                self.fetch_page(file, &draft, &missing, lanes),
                blocking(move || hashing.hash(hashed..from)),
            )?;
            hashed = from;
        }
        let ranges = file.ranges();
        let is_right = blocking(move || {
            draft.hash(hashed..ranges).and_then(|()| keeping.0.keep(&keeping.1, &draft))
        });
        let damaged =
            format!("{} has the wrong SHA-256 as member {} has it", file.path, first.short());
        is_right.await?.then_some(()).ok_or(Failure::Holder(CliError::new(
            damaged,
            "run `dynamo-node pull` with the model there to repair it",
        )))
    }

    async fn digests_of(
        &self,
        holder: NodeId,
        file: &File,
        from: u32,
    ) -> Result<Vec<ContentDigest>, Failure> {
        let count = (file.ranges().saturating_sub(from) as usize).min(DIGESTS_MAX);
        if count == 0 {
            return Ok(Vec::new());
        }
        let (call, addresses) = (
            Call::Models(Question::Digests(file.id(), from)),
            self.peers.members.roster.addresses(&holder),
        );
        match tokio::time::timeout(
            ANSWER_WITHIN,
            self.peers.transfer.call(holder, &addresses, &call),
        )
        .await
        {
            Ok(Ok(Reply::Models(Answer::Digests(digests)))) if digests.len() == count => {
                Ok(digests)
            }
            _ => Err(Failure::Holder(CliError::new(
                format!("member {} no longer gives {}", holder.short(), file.path),
                RESUME,
            ))),
        }
    }

    async fn fetch_page(
        &self,
        file: &File,
        draft: &Arc<Draft>,
        missing: &Missing,
        lanes: &mut [Lane],
    ) -> Result<(), Failure> {
        while !missing.lock().is_empty() {
            if let Some(Lane { holder, failure: Some(why), .. }) =
                lanes.iter().min_by_key(|it| it.failure.is_some())
            {
                return Err(Failure::Holder(CliError::new(
                    format!("no member gives {}: {} {why}", file.path, holder.short()),
                    RESUME,
                )));
            }
            let working = lanes.iter_mut().filter(|it| it.failure.is_none());
            try_join_all(working.map(|lane| self.run_lane(file.id(), draft, missing, lane)))
                .await?;
        }
        Ok(())
    }

    /// Fetches until nothing is left, or its holder fails.
    async fn run_lane(
        &self,
        id: FileId,
        draft: &Arc<Draft>,
        missing: &Missing,
        lane: &mut Lane,
    ) -> Result<(), Failure> {
        while lane.failure.is_none() {
            self.yield_to_kv().await;
            let batch: Vec<_> = std::iter::from_fn(|| missing.lock().pop_first())
                .take(lane.batch as usize)
                .collect();
            if batch.is_empty() {
                break;
            }
            let (began, mut arrived) = (Instant::now(), Vec::new());
            let results = self.fetch_batch(id, &batch, lane).await;
            lane.batch = if began.elapsed() < BATCH_TIME { lane.batch * 2 } else { lane.batch / 2 }
                .clamp(1, BATCH_MAX);
            for (slot, ((range, digest), (_, result))) in (0..).zip(batch.into_iter().zip(results))
            {
                let why = match result {
                    Fetched::Verified(signed, _) if signed.digest == digest => {
                        arrived.extend(lane.pool.reader(slot, 0).map(|bytes| (range, bytes)));
                        continue;
                    }
                    Fetched::Verified(..) | Fetched::Corrupt => "sends other bytes",
                    Fetched::Absent | Fetched::Failed => "does not send it",
                };
                lane.failure = Some(why);
                missing.lock().insert(range, digest);
            }
            let draft = draft.clone();
            blocking(move || {
                arrived.into_iter().try_for_each(|(range, bytes)| draft.write(range, &bytes))
            })
            .await?;
        }
        Ok(())
    }

    async fn fetch_batch(
        &self,
        id: FileId,
        batch: &[(u32, ContentDigest)],
        lane: &Lane,
    ) -> Vec<(BlockKey, Fetched)> {
        let place = |(slot, (range, _)): (u32, &(u32, _))| {
            (id.key(*range), SlotRef { slot: SlotId(slot), generation: Generation(0) })
        };
        let blocks = (0..).zip(batch).map(place).collect();
        let op = FetchOp {
            op: OpId(0),
            from: lane.holder,
            blocks,
            block_bytes: RANGE_BYTES as u64,
            deadline: Default::default(),
        };
        let (addresses, deadline) =
            (self.peers.members.roster.addresses(&lane.holder), Instant::now() + ANSWER_WITHIN);
        let progress = mpsc::channel(1).0;
        self.peers.transfer.fetch(op, &addresses, lane.pool.clone(), deadline, progress).await
    }
}
