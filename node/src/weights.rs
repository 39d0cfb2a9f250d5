//! The files of models, between members. A node offers those of its own engines and no others.

mod fetch;
mod lend;
mod search;

use crate::cluster::peers::Peers;
use crate::config::EngineConfig;
use crate::engines::models::{self, Source};
use model::hub::{Listing, Name};
use parking_lot::Mutex;
use protocol::id::EngineId;
use protocol::wire::models::Answer;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;

/// Longest wait of a batch of ranges for KV blocks, so that a busy node still gets and gives models.
const YIELD_MAX: Duration = Duration::from_millis(500);

/// The model of an engine.
#[derive(Clone)]
struct Offer {
    settings: EngineConfig,
    /// `None` if the node has no files of it.
    source: Option<Source>,
    /// Until the engine has started: whether this node fetches the files from outside its site.
    is_fetching: Option<bool>,
}

impl Offer {
    /// Reads folders.
    fn listing(&self) -> Option<Listing> {
        match self.source.as_ref()? {
            Source::Path(path) => Listing::of(path),
            Source::Hub(name) => models::hub().listing(name),
            Source::Default => models::hub().listing(&models::default_name()),
        }
    }

    fn name(&self) -> Option<Name> {
        match self.source.as_ref()? {
            Source::Path(_) => None,
            Source::Hub(name) => Some(name.clone()),
            Source::Default => Some(models::default_name()),
        }
    }
}

pub(crate) struct Weights {
    peers: Peers,
    offers: Mutex<BTreeMap<EngineId, Offer>>,
    lender: lend::Lender,
    /// Transfers of KV blocks under way, in either direction.
    kv_transfers: watch::Sender<usize>,
}

/// Keeps files off the links until it is dropped.
pub(crate) struct KvTransfer(watch::Sender<usize>);

impl Drop for KvTransfer {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl Weights {
    pub(crate) fn new(peers: Peers) -> Self {
        let (offers, lender, kv_transfers) = Default::default();
        Self { peers, offers, lender, kv_transfers }
    }

    pub(crate) fn kv_transfer(&self) -> KvTransfer {
        self.kv_transfers.send_modify(|count| *count += 1);
        KvTransfer(self.kv_transfers.clone())
    }

    async fn yield_to_kv(&self) {
        let mut transfers = self.kv_transfers.subscribe();
        let _ = tokio::time::timeout(YIELD_MAX, transfers.wait_for(|count| *count == 0)).await;
    }

    fn note_fetching(&self, engine: EngineId, is_fetching: Option<bool>) {
        self.offers.lock().entry(engine).and_modify(|it| it.is_fetching = is_fetching);
    }

    /// An engine has started, so no more files of its model will come.
    pub(crate) fn settle(&self, engine: EngineId) {
        self.note_fetching(engine, None);
    }

    pub(crate) fn withdraw(&self, engine: EngineId) {
        self.offers.lock().remove(&engine);
        self.lender.forget(engine);
    }

    /// An engine's settings, and the files of its model if this node has them. Reads folders.
    pub(crate) fn model_of(&self, engine: EngineId) -> Option<(EngineConfig, Option<Listing>)> {
        let offer = self.offers.lock().get(&engine).cloned()?;
        Some((offer.settings.clone(), offer.listing()))
    }

    /// Answers a member that wants a model. Reads folders.
    pub(crate) fn files(&self, asked: &str) -> Option<Answer> {
        let (asked, offers, mut wanted) = (Name::parse(asked)?, self.offers.lock().clone(), None);
        for (engine, offer) in offers {
            let own = offer.name();
            let is_same_repo =
                own.as_ref().map_or(asked.is_local(), |own| own.at(&asked.revision) == asked);
            match is_same_repo.then(|| offer.listing()) {
                Some(Some(listing)) if listing.name == asked || own.as_ref() == Some(&asked) => {
                    self.lender.offer(engine, &listing);
                    return Some(Answer::Files(listing.name.revision, listing.files));
                }
                Some(None) if own.is_some() => wanted = wanted.max(offer.is_fetching),
                _ => {}
            }
        }
        wanted.map(Answer::Wanted)
    }
}
