//! Finds the members that have a model: in this site if possible, so that it crosses the WAN once.

use super::fetch::{Failure, Holders};
use super::{Offer, Weights};
use crate::config::EngineConfig;
use crate::engines::models;
use common::CliError;
use futures::future::join_all;
use model::hub::Name;
use protocol::event::MemberView;
use protocol::id::{EngineId, NodeId};
use protocol::kv::{Call, Reply};
use protocol::wire::handshake::VERSION_6;
use protocol::wire::models::{Answer, Question};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// Longest wait of a node that has just started for its first news of each member.
const HEARD_WITHIN: Duration = Duration::from_secs(5);
/// The same once a holder in its site is known, because a dead member is never heard.
const HOLDERS_WITHIN: Duration = Duration::from_millis(500);
const ASK_EVERY: Duration = Duration::from_millis(500);
/// Members of other sites that are asked.
const FAR_MAX: usize = 16;
/// Fetches that may fail, each with the digests of another holder.
const TRIES: usize = 4;

impl Holders {
    fn among(answers: &[(NodeId, Answer)]) -> Option<Self> {
        let all = answers.iter().filter_map(|(node, answer)| match answer {
            Answer::Files(commit, files) => Some((commit, (*node, files.clone()))),
            _ => None,
        });
        let commit = all.clone().next()?.0.clone();
        Some(Self { listed: all.filter(|it| *it.0 == commit).map(|it| it.1).collect(), commit })
    }
}

impl Weights {
    /// Offers an engine's model from now on, and fetches it first if this node lacks it and members have it. Then
    /// `settings` name the commit that came.
    pub(crate) async fn provide(
        self: &Arc<Self>,
        engine: EngineId,
        settings: &mut EngineConfig,
    ) -> Result<(), CliError> {
        let source = settings
            .url
            .is_empty()
            .then(|| models::source(models::wanted(settings)).ok())
            .flatten();
        let offer = Offer { settings: settings.clone(), source, is_fetching: Some(false) };
        self.offers.lock().insert(engine, offer.clone());
        let Some(name) = offer.name() else { return Ok(()) };
        if spawn_blocking(move || offer.listing().is_some()).await.map_err(CliError::bug)? {
            return Ok(());
        }
        let mut failure = None;
        for attempt in 0..TRIES {
            let Some(mut holders) = self.search(engine, &name, &settings.served_name).await else {
                break;
            };
            let first = attempt % holders.listed.len();
            holders.listed.rotate_left(first);
            match self.fetch(&name, holders).await {
                Ok(pinned) => {
                    settings.model = pinned.to_string();
                    return Ok(());
                }
                Err(Failure::Here(error)) => return Err(error),
                Err(Failure::Holder(error)) => {
                    tracing::warn!("{}", failure.insert(error).message());
                }
            }
            sleep(ASK_EVERY).await;
        }
        let help = "start a member that serves it, or delete mirror.toml in the data folder and join again";
        match failure {
            None if name.is_local() => {
                Err(CliError::new(format!("no member has {name} now"), help))
            }
            None => Ok(()),
            Some(failure) if name.is_local() => Err(failure),
            // On a machine without internet, the hub's error would hide the cause.
            Some(failure) => {
                let downloaded = spawn_blocking(move || models::hub().get(&name))
                    .await
                    .map_err(CliError::bug)?;
                downloaded.map(drop).map_err(|_| failure)
            }
        }
    }

    /// `None` if it is for this node to download it from the hub.
    async fn search(&self, engine: EngineId, name: &Name, served_name: &str) -> Option<Holders> {
        let (members, began) = (&self.peers.members, Instant::now());
        let is_heard = |view: &MemberView| view.version.is_some() && view.state.is_live();
        let serves = |view: &MemberView| {
            view.offers().any(|it| [served_name, &name.repo].contains(&&*it.model))
        };
        loop {
            let others = members.others();
            let is = |member, test: &dyn Fn(&MemberView) -> bool| {
                members.view_of(member, |it| is_heard(it) && test(it)) == Some(true)
            };
            let has_holder = others.iter().any(|it| is(it, &serves) && !members.is_far(it));
            if began.elapsed() >= if has_holder { HOLDERS_WITHIN } else { HEARD_WITHIN }
                || others.iter().all(|it| is(it, &|_| true))
            {
                break;
            }
            sleep(Duration::from_millis(10)).await;
        }
        let (mut name, mut has_said, mut has_waited) = (name.clone(), false, false);
        loop {
            let (near, mut far): (Vec<_>, Vec<_>) =
                members.others().into_iter().partition(|it| !members.is_far(it));
            let mut answers = self.ask(&near, &name).await;
            let wanting = answers.iter().filter_map(|(node, answer)| match answer {
                Answer::Wanted(fetches) => Some((*node, *fetches)),
                _ => None,
            });
            let waits = wiring::weights::must_wait(members.id, has_said, wanting);
            if Holders::among(&answers).is_none() {
                let goes_outside = has_said && !waits;
                has_said = !waits;
                self.note_fetching(engine, Some(has_said));
                if waits && !std::mem::replace(&mut has_waited, true) {
                    tracing::info!(
                        model = name.repo,
                        "waiting for another node of this site, which fetches the model"
                    );
                }
                if !goes_outside {
                    sleep(if waits { ASK_EVERY } else { Duration::ZERO }).await;
                    continue;
                }
                far.retain(|it| self.peers.uncallable(it).is_none());
                far.sort_by_cached_key(|it| members.view_of(it, serves) != Some(true));
                far.truncate(FAR_MAX);
                answers = self.ask(&far, &name).await;
            }
            let holders = Holders::among(&answers)?;
            // More members know it by its commit.
            match Some(name.at(&holders.commit))
                .filter(|pinned| pinned.is_pinned() && *pinned != name)
            {
                Some(pinned) => name = pinned,
                None => return Some(holders),
            }
        }
    }

    async fn ask(&self, members: &[NodeId], name: &Name) -> Vec<(NodeId, Answer)> {
        let call = Call::Models(Question::Files(name.to_string()));
        let ask = async |member: NodeId| {
            (self.peers.members.view_of(&member, |it| it.version)? > Some(VERSION_6))
                .then_some(())?;
            let Ok(Reply::Models(answer)) = self.peers.call(member, &call).await else {
                return None;
            };
            Some((member, answer))
        };
        join_all(members.iter().copied().map(ask)).await.into_iter().flatten().collect()
    }
}
