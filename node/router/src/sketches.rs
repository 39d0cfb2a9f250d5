//! What remote members hold, as far as their gateways tell.

use crate::index::{Held, Lane};
use crate::members::Nodes;
use protocol::block::StorageId;
use protocol::event::{Holder, INDEX_GRANULE, index_step};
use protocol::hash::{GRANULE, PrefixHash};
use protocol::id::{EngineId, NodeId};
use protocol::sketch::{Changes, Entry, Fingerprint, ShortId, has_length};
use std::collections::BTreeSet;

/// Most holders that are looked up for one form; those with the longest prefixes.
const HOLDERS_MAX: usize = 8;

/// Each entry with the gateway that has told it.
#[derive(Default)]
pub(crate) struct Sketches(BTreeSet<(Entry, ShortId)>);

impl Sketches {
    pub(crate) fn apply(&mut self, author: NodeId, is_whole: bool, changes: Changes) {
        let author = ShortId::of(author);
        if is_whole {
            self.0.retain(|(_, by)| *by != author);
        }
        for entry in changes.removed {
            self.0.remove(&(entry, author));
        }
        self.0.extend(changes.added.into_iter().map(|entry| (entry, author)));
    }

    pub(crate) fn holders(&self, prefix: Fingerprint) -> impl Iterator<Item = &(Entry, ShortId)> {
        let least = Entry { prefix, node: ShortId::default(), holder: Holder::Engine(EngineId(0)) };
        let entries = self.0.range((least, ShortId::default())..);
        entries.take_while(move |(entry, _)| entry.prefix == prefix)
    }

    /// What remote members have of a prompt whose 16-token granules are named `prefix`, in each of the `forms`.
    pub(crate) fn held(
        &self,
        prefix: &[PrefixHash],
        forms: impl IntoIterator<Item = (StorageId, u32)>,
        nodes: &Nodes,
    ) -> Vec<Held> {
        let mut held = Vec::new();
        if self.0.is_empty() {
            return held;
        }
        // A guest lists granules whatever its blocks are.
        let steps = forms.into_iter().flat_map(|(storage, block)| {
            [INDEX_GRANULE, index_step(block)].map(|step| (storage, step))
        });
        for (storage, step) in steps.collect::<BTreeSet<_>>() {
            let ends = (1..=(prefix.len() * GRANULE) as u32 / step).rev().map(|it| it * step);
            let entries = ends.filter(|tokens| has_length(*tokens, step)).flat_map(|tokens| {
                let name = prefix.get(tokens as usize / GRANULE - 1);
                let holders = name.map(|name| self.holders(Fingerprint::of(*name, storage)));
                holders.into_iter().flatten().map(move |told| (told, tokens))
            });
            let mut seen = BTreeSet::new();
            let longest = entries.filter_map(|(told, tokens)| {
                let lane =
                    lane(told, storage, nodes).filter(|it| seen.insert((it.node, it.holder)))?;
                Some(Held { lane, tokens, usable: tokens })
            });
            held.extend(longest.take(HOLDERS_MAX));
        }
        held
    }
}

/// A sketch does not tell where checkpoints are. A conversation's next turn finds one at its holder, but a fetch has to
/// end exactly at one. So such blocks count as the engine's, which lends none.
fn lane((entry, author): &(Entry, ShortId), storage: StorageId, nodes: &Nodes) -> Option<Lane> {
    let find =
        |id: ShortId| nodes.range(id.ids()).map(|(_, it)| &it.view).find(|it| it.is_remote());
    // A gateway speaks only for its own site.
    let site = &find(*author)?.contact.site;
    let view = find(entry.node).filter(|it| it.contact.site == *site)?;
    let holder = match storage.has_checkpoints() {
        true => Holder::Engine(view.engines.iter().find(|it| it.storage == storage)?.engine),
        false => entry.holder,
    };
    Some(Lane { node: view.node, incarnation: view.incarnation, holder, storage })
}
