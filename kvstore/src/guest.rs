//! The cache of an engine that manages it itself, as far as the prompts sent to it tell.

use crate::messages::Out;
use crate::retain::Stamp;
use crate::store::Store;
use crate::tier::NewBlock;
use protocol::hash::PrefixHash;
use protocol::id::EngineId;

impl Store {
    /// Makes a prompt's blocks the engine's most recently used ones.
    pub(crate) fn computed(&mut self, engine: EngineId, prefix: &[PrefixHash], out: &mut Vec<Out>) {
        let Some(state) = self.engines.get_mut(&engine).filter(|state| state.alive) else {
            self.counters.stale += 1;
            return;
        };
        let (mut slots, mut parent, mut tokens) = (Vec::new(), None, 0);
        for name in prefix.chunks_exact(state.granules()).filter_map(<[_]>::last) {
            let key = state.key(*name);
            tokens += state.block_tokens();
            if let Some(slot) = state.tier.find(&key) {
                state.tier.lease(slot);
                slots.push(slot);
            } else if let Some(slot) = state.tier.take(out) {
                let stamp = Stamp { held: Vec::new(), age: None };
                let block = NewBlock { key, parent, tokens, signed: None, stamp };
                state.tier.register(slot.slot, block, out);
                slots.push(slot.slot);
            } else {
                break;
            }
            parent = Some(key);
        }
        slots.into_iter().rev().for_each(|slot| state.tier.unlease(slot));
    }
}
