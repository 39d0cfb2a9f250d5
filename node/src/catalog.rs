//! The models of the cluster as this node can take requests for them: its own, and those of other
//! nodes of which it has the card and the tokenizer.

mod forms;
mod learn;
mod shelf;
#[cfg(test)]
mod tests;

pub(crate) use learn::Learner;

use crate::config::MODELS_MAX;
use bytes::Bytes;
use forms::Forms;
use frontend::{Format, ServedModel};
use model::Processor;
use parking_lot::{Mutex, RwLock};
use protocol::block::StorageId;
use protocol::card::{BlobDigest, ModelCard};
use protocol::event::{EngineReport, MemberState, MemberView};
use protocol::hash::RoutingNamespace;
use protocol::id::{EngineId, NodeId};
use protocol::op::EngineSpec;
use router::listing;
use shelf::Shelf;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Models of other nodes that are kept ready; a tokenizer takes up to some hundred MB of memory.
const LEARNT_MAX: usize = 64;
/// For so long after its start, or after a new member was admitted, a node does not say that a model
/// does not exist.
const HEARING: Duration = Duration::from_secs(5);
/// A model that nobody has offered for so long is forgotten; until then requests for it are told to
/// come again, as its nodes may be restarting.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(600);

/// A model, ready to take requests for.
#[derive(Clone)]
struct Ready {
    name: String,
    aliases: Vec<String>,
    processor: Arc<Processor>,
    format: Format,
    routing: RoutingNamespace,
    /// Its digest.
    id: [u8; 32],
    /// Seconds since the Unix epoch.
    created: u64,
}

impl Ready {
    fn new(card: &ModelCard, processor: Arc<Processor>, created: u64) -> Self {
        Self {
            name: card.name.clone(),
            aliases: card.aliases.clone(),
            // Another version may know formats that this one does not.
            format: card.format.parse().unwrap_or_else(|_| Format::of(&processor)),
            processor,
            routing: card.routing.clone(),
            id: card.routing.id(),
            created,
        }
    }

    fn served(&self, context: u32) -> ServedModel {
        ServedModel {
            name: self.name.clone(),
            aliases: self.aliases.clone(),
            model: self.processor.clone(),
            context,
            created: self.created,
            format: self.format,
        }
    }
}

/// A model of one of this node's engines.
pub(crate) struct Own {
    engine: EngineId,
    ready: Ready,
    /// Longest prompt plus answer in tokens.
    context: u32,
    card: BlobDigest,
    /// What other nodes may ask for.
    blobs: BTreeMap<BlobDigest, Bytes>,
}

impl Own {
    /// What `card` describes, with the bytes of its tokenizer, served since `created` (Unix seconds).
    pub(crate) fn new(
        engine: EngineId,
        (card, tokenizer): (ModelCard, Arc<[u8]>),
        processor: Arc<Processor>,
        context: u32,
        created: u64,
    ) -> Self {
        let ready = Ready::new(&card, processor, created);
        let mut own =
            Self { engine, ready, context, card: BlobDigest([0; 32]), blobs: BTreeMap::new() };
        match card.encode() {
            None => tracing::warn!("the chat template is too large to send to other nodes"),
            Some(bytes) => {
                own.card = BlobDigest::of(&bytes);
                own.blobs.insert(own.card, bytes.into());
                own.blobs.insert(card.tokenizer, Bytes::from_owner(tokenizer));
            }
        }
        own
    }
}

/// A model of other nodes.
struct Learnt {
    ready: Ready,
    offered: Instant,
    /// The longest that its engines take, or took last: tokens of prompt plus answer.
    context: u32,
}

/// What can be asked for now.
#[derive(Default)]
struct Listing {
    served: Arc<[ServedModel]>,
    /// Namespaces of the same models, with their digests.
    routing: Vec<(RoutingNamespace, [u8; 32])>,
    /// Names of models whose cards are on their way.
    awaited: BTreeSet<String>,
}

/// The models of the cluster.
pub(crate) struct Catalog {
    /// By engine; an engine's model comes before its adapters.
    own: RwLock<Vec<Own>>,
    learnt: Mutex<BTreeMap<BlobDigest, Learnt>>,
    listing: RwLock<Arc<Listing>>,
    shelf: Arc<Shelf>,
    /// Until then members may not have been heard that serve models.
    hearing_until: Mutex<Instant>,
    /// Cards may have come that nobody has looked for yet.
    news: Notify,
    forms: Forms,
}

/// A card that engines of living members name, and who has it.
#[derive(Clone, Debug)]
pub(crate) struct Offer {
    routing: [u8; 32],
    name: String,
    /// The longest that these engines take: tokens of prompt plus answer.
    context: u32,
    holders: Vec<NodeId>,
}

/// Engines of members that serve, or will again in a moment.
fn offering(view: &MemberView) -> impl Iterator<Item = &EngineReport> {
    view.offers().filter(|_| !matches!(view.state, MemberState::Left | MemberState::Dead))
}

/// Whether two views of a member offer different models, or their blocks in different forms.
pub(crate) fn offers_differ(before: Option<&MemberView>, now: &MemberView) -> bool {
    let said = |view: &MemberView| -> Vec<(BlobDigest, [u8; 32], u32, StorageId)> {
        offering(view).map(|e| (e.card, e.routing, e.context, e.storage)).collect()
    };
    before.map(said).unwrap_or_default() != said(now)
}

impl Catalog {
    /// What it learns is kept in `folder`. `others` says whether there are other members.
    pub(crate) fn new(folder: &Path, others: bool) -> Self {
        let catalog = Self {
            own: RwLock::default(),
            learnt: Mutex::default(),
            listing: RwLock::default(),
            shelf: Arc::new(Shelf::open(folder)),
            hearing_until: Mutex::new(Instant::now()),
            news: Notify::new(),
            forms: Forms::default(),
        };
        if others {
            catalog.hear();
        }
        catalog
    }

    /// Lists an engine's model and as many of its adapters as there is room for beside so many `engines`.
    /// Returns the number of the others.
    pub(crate) fn add(
        &self,
        mut models: Vec<Own>,
        engines: usize,
        views: &BTreeMap<NodeId, MemberView>,
    ) -> usize {
        let mut own = self.own.write();
        let adapters = own.iter().filter(|it| it.ready.routing.lora.is_some()).count();
        let room = 1 + MODELS_MAX.saturating_sub(engines + adapters);
        let left_out = models.split_off(room.min(models.len())).len();
        let cards: Vec<_> = models.iter().map(|it| it.card).collect();
        own.extend(models);
        own.sort_by_key(|it| it.engine);
        drop(own);
        self.learnt.lock().retain(|card, _| !cards.contains(card));
        self.relist(views);
        left_out
    }

    /// An engine is gone. Those of its models that others serve stay listed without a gap.
    pub(crate) fn remove(&self, engine: EngineId, views: &BTreeMap<NodeId, MemberView>) {
        let removed: Vec<_> = self.own.write().extract_if(.., |it| it.engine == engine).collect();
        for Own { card, ready, context, .. } in removed {
            if !self.has(card) && views.values().flat_map(offering).any(|it| it.card == card) {
                self.learn(card, ready, context);
            }
        }
        self.relist(views);
    }

    /// There are members that have yet to tell what they serve.
    pub(crate) fn hear(&self) {
        *self.hearing_until.lock() = Instant::now() + HEARING;
    }

    /// What heartbeats say of an engine: `base`, for its model and for each of its LoRA adapters.
    pub(crate) fn reports(&self, base: &EngineReport) -> Vec<EngineReport> {
        let report = |own: &Own| {
            let (model, routing) = (own.ready.name.clone(), own.ready.id);
            EngineReport { model, routing, card: own.card, ..base.clone() }
        };
        self.own.read().iter().filter(|own| own.engine == base.engine).map(report).collect()
    }

    /// The namespace of the model that an engine serves under this name: its own, or a LoRA adapter's.
    pub(crate) fn namespace_on<'a>(
        &self,
        spec: &'a EngineSpec,
        name: &str,
    ) -> Cow<'a, RoutingNamespace> {
        let own = self.own.read();
        let named = own.iter().find(|own| own.engine == spec.engine && own.ready.name == name);
        let adapter = named.map(|own| &own.ready.routing).filter(|routing| routing.lora.is_some());
        adapter.map_or(Cow::Borrowed(&spec.routing), |routing| Cow::Owned(routing.clone()))
    }

    /// Whether a card needs no fetching: it is this node's own, or there is none.
    fn has(&self, card: BlobDigest) -> bool {
        card == BlobDigest([0; 32]) || self.own.read().iter().any(|own| own.card == card)
    }

    fn listing(&self) -> Arc<Listing> {
        self.listing.read().clone()
    }

    /// What can be asked for now; this node's own models first.
    pub(crate) fn models(&self) -> Arc<[ServedModel]> {
        self.listing().served.clone()
    }

    /// Whether a model of this name, or any, has yet to be learnt.
    pub(crate) fn awaits(&self, model: Option<&str>) -> bool {
        let listing = self.listing();
        if Instant::now() < *self.hearing_until.lock() {
            return model.is_some() || listing.served.is_empty();
        }
        model.map_or(!listing.awaited.is_empty(), |model| listing.awaited.contains(model))
    }

    /// The namespace of a model that was listed; `None` when it is not any more.
    pub(crate) fn namespace(&self, served: &ServedModel) -> Option<RoutingNamespace> {
        let listing = self.listing();
        // Another model may have its name by now: its names must not be given to this one's tokens.
        let same = |listed: &ServedModel| Arc::ptr_eq(&listed.model, &served.model);
        let at = listing.served.iter().position(same)?;
        listing.routing.get(at).map(|(namespace, _)| namespace.clone())
    }

    /// The namespace of the listed model of this name, and its digest.
    pub(crate) fn routing(&self, model: &str) -> Option<(RoutingNamespace, [u8; 32])> {
        let listing = self.listing();
        let at = listing.served.iter().position(|served| served.name == model)?;
        listing.routing.get(at).cloned()
    }

    /// The digests of all listed namespaces.
    pub(crate) fn routed(&self) -> Vec<[u8; 32]> {
        self.listing().routing.iter().map(|(_, id)| *id).collect()
    }

    /// Bytes that another node asks for. Reads a file: call it off the async threads.
    pub(crate) fn blob(&self, digest: &BlobDigest) -> Option<Bytes> {
        let own = self.own.read().iter().find_map(|own| own.blobs.get(digest)).cloned();
        own.or_else(|| self.shelf.get(digest))
    }

    /// Lists anew after `views` have changed, and looks for cards that are not known.
    pub(crate) fn relist(&self, views: &BTreeMap<NodeId, MemberView>) {
        self.forms.look(views.values().flat_map(offering));
        let mut learnt = self.learnt.lock();
        let now = Instant::now();
        // Engines per card; the longest context per namespace.
        let mut engines: BTreeMap<BlobDigest, usize> = BTreeMap::new();
        let mut contexts: BTreeMap<[u8; 32], u32> = BTreeMap::new();
        let mut awaited = BTreeSet::new();
        for report in views.values().flat_map(offering) {
            if let Some(known) = learnt.get_mut(&report.card) {
                known.offered = now;
            } else if !self.has(report.card) {
                awaited.insert(report.model.clone());
            }
            *engines.entry(report.card).or_default() += 1;
            let longest = contexts.entry(report.routing).or_default();
            *longest = report.context.max(*longest);
        }
        for known in learnt.values_mut() {
            // One whose engines have gone keeps its context.
            let longest = contexts.entry(known.ready.id).or_insert(known.context);
            known.context = *longest;
        }
        learnt.retain(|_, known| now.duration_since(known.offered) < FORGOTTEN_AFTER);
        let all_own = self.own.read();
        let own = all_own.iter().map(|own| (own.card, &own.ready, true));
        let others = learnt.iter().map(|(card, known)| (*card, &known.ready, false));
        let (known, offers): (Vec<&Ready>, Vec<_>) = own
            .chain(others)
            .map(|(card, ready, own)| {
                let engines = engines.get(&card).copied().unwrap_or_default();
                (ready, listing::Offer { name: &ready.name, routing: ready.id, engines, own })
            })
            .unzip();
        let chosen = listing::list(&offers);
        for hidden in chosen.hidden {
            tracing::warn!(
                model = known[hidden].name,
                "nodes serve different models under this name; one of them is not listed here"
            );
        }
        let with_all_aliases = |same: &Vec<usize>| {
            let mut ready = known[same[0]].clone();
            for alias in same.iter().flat_map(|at| &known[*at].aliases) {
                if !ready.aliases.contains(alias) {
                    ready.aliases.push(alias.clone());
                }
            }
            ready
        };
        let list: Vec<Ready> = chosen.listed.iter().map(with_all_aliases).collect();
        let context = |ready: &Ready| {
            let own = all_own.iter().filter(|own| own.ready.id == ready.id);
            let own = own.map(|own| own.context).max().unwrap_or(0);
            contexts.get(&ready.id).copied().unwrap_or_default().max(own)
        };
        let listing = Listing {
            served: list.iter().map(|ready| ready.served(context(ready))).collect(),
            routing: list.iter().map(|ready| (ready.routing.clone(), ready.id)).collect(),
            awaited,
        };
        let wanted = !listing.awaited.is_empty();
        *self.listing.write() = Arc::new(listing);
        if wanted {
            self.news.notify_one();
        }
    }

    /// Cards that are offered in `views` and not known here.
    pub(crate) fn unknown(
        &self,
        views: &BTreeMap<NodeId, MemberView>,
    ) -> BTreeMap<BlobDigest, Offer> {
        let learnt = self.learnt.lock();
        let mut unknown: BTreeMap<BlobDigest, Offer> = BTreeMap::new();
        for (node, report) in views.values().flat_map(|v| offering(v).map(|e| (v.node, e))) {
            let card = report.card;
            if self.has(card) || learnt.contains_key(&card) {
                continue;
            }
            let offer = unknown.entry(card).or_insert_with(|| Offer {
                routing: report.routing,
                name: report.model.clone(),
                context: 0,
                holders: Vec::new(),
            });
            offer.context = offer.context.max(report.context);
            offer.holders.push(node);
        }
        unknown
    }

    /// Whether another card would be taken in.
    fn has_room(&self) -> bool {
        self.learnt.lock().len() < LEARNT_MAX
    }

    /// Takes a card in, whose engines took `context` tokens when they were last heard of; false
    /// when there are too many.
    fn learn(&self, card: BlobDigest, ready: Ready, context: u32) -> bool {
        let mut learnt = self.learnt.lock();
        if learnt.len() >= LEARNT_MAX {
            return false;
        }
        learnt.insert(card, Learnt { ready, offered: Instant::now(), context });
        true
    }
}
