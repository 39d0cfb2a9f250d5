//! Engines that own their KV cache, and several stores on one node.

use super::world::*;
use super::*;
use crate::Stores;
use crate::messages::Prepare;
use protocol::block::{CacheRule, ContentDigest, Generation, SlotId, SlotRef, StorageNamespace};
use protocol::disk::{DiskEvent, DiskOp};
use protocol::hash::Token;
use protocol::op::{EngineOp, Grant, GuestEvent, Staged};

fn config(engine: u16, layout: &str, dram_slots: u32, nvme_slots: u32) -> Config {
    let (routing, storage) = namespaces(64);
    let storage = StorageNamespace { layout: layout.into(), ..storage };
    let (engine, kind, model) = (EngineId(engine), "vllm".into(), "m".into());
    let spec = EngineSpec {
        engine,
        kind,
        model,
        routing,
        storage,
        slots: 10,
        context: 640,
        owns_kv: true,
    };
    Config {
        keypair: Keypair::from_seed(&[7; 32]),
        incarnation: Incarnation::default(),
        engines: vec![spec],
        dram_slots,
        dram_slot_bytes: BLOCK_BYTES,
        nvme_slots,
        decode_batch: 1,
        limits: Limits::default(),
        retention: Default::default(),
        buggify: None,
    }
}

/// One guest of a store. The world only names its blocks.
struct Guest<M> {
    store: M,
    engine: EngineId,
    world: World,
}

impl<M: Machine<In = In, Out = Out>> Guest<M> {
    fn new(store: M) -> Self {
        Self {
            store,
            engine: EngineId(0),
            world: World::new(Setup { block_tokens: 64, ..Setup::default() }),
        }
    }

    fn give(&mut self, input: In) -> Vec<Out> {
        let mut out = Vec::new();
        self.store.handle(Time::ZERO, input, &mut out);
        out
    }

    fn tell(&mut self, event: GuestEvent) -> Vec<Out> {
        self.give(In::Engine(self.engine, EngineEvent::Guest(event)))
    }

    fn names(&self, tokens: &[Token]) -> Vec<PrefixHash> {
        self.world.keys(tokens).iter().map(|key| key.prefix).collect()
    }

    fn prepare(&mut self, tokens: &[Token], peer_has: usize) -> Grant {
        let (engine, sources) = (self.engine, vec![self.world.source(peer_has)]);
        let prepare = Prepare { engine, sources, ..self.world.ask(tokens, 1) };
        let granted = |out| if let Out::Granted(grant) = out { Some(grant) } else { None };
        self.give(In::Prepare(Box::new(prepare))).into_iter().find_map(granted).unwrap()
    }

    /// What follows from the copy to DRAM; `None` if the block is discarded.
    fn save(&mut self, lease: LeaseId, tokens: &[Token], index: usize) -> Option<Vec<Out>> {
        let (names, from) =
            (self.names(tokens), SlotRef { slot: SlotId(0), generation: Generation(0) });
        let (name, parent) = (names[index], index.checked_sub(1).map(|before| names[before]));
        match self
            .tell(GuestEvent::Staged(Staged { lease, index: index as u32, name, parent, from }))
            .pop()
        {
            Some(Out::Engine(_, EngineOp::Export { op, .. })) => {
                let digest = Some(ContentDigest([0; 32]));
                Some(self.give(In::Engine(self.engine, EngineEvent::Exported { op, digest })))
            }
            other => {
                assert_eq!(other, Some(Out::Engine(self.engine, EngineOp::Discard(from))));
                None
            }
        }
    }
}

#[test]
fn prompts_that_a_guest_has_cached_replace_the_oldest_from_their_end() {
    let mut guest = Guest::new(Store::new(config(0, "a", 0, 0)).unwrap());
    let prompts = [1, 2, 3].map(|seed| guest.names(&prompt(seed, 256)));
    for sent in [0, 1, 0, 2] {
        guest.tell(GuestEvent::Cached { parent: None, names: prompts[sent].clone() });
    }
    guest.tell(GuestEvent::Evicted(prompts[2][1]));
    guest.store.audit_idle();
    let state = &guest.store.engines[&EngineId(0)];
    let held = |names: Vec<PrefixHash>| {
        names.iter().filter(|it| state.tier.find(&state.key(**it)).is_some()).count()
    };
    assert_eq!(prompts.map(held), [4, 2, 1]);
}

#[test]
fn a_guest_borrows_what_it_saved_and_fetches_only_what_it_lacks() {
    let mut guest = Guest::new(Store::new(config(0, "a", 4, 0)).unwrap());
    let (tokens, other) = (prompt(1, 321), prompt(2, 321));
    let lease = guest.prepare(&tokens, 0).lease;
    let saved = [1, 0, 0, 1].map(|index| guest.save(lease, &tokens, index).is_some());
    assert_eq!(saved, [false, true, false, true], "no block without its parent, and none twice");
    guest.give(In::Released(lease));
    guest.tell(GuestEvent::Cached { parent: None, names: guest.names(&tokens[..256]) });

    let grant = guest.prepare(&tokens, 320);
    assert_eq!((grant.ready, grant.arriving.iter().map(|it| it.index).collect()), (2, vec![4]));
    let lease = guest.prepare(&other, 0).lease;
    assert_eq!(
        [0, 1].map(|index| guest.save(lease, &other, index).is_some()),
        [true, false],
        "the others are lent"
    );
    guest.store.audit();
    guest.tell(GuestEvent::Loaded(grant.lease));
    assert!(guest.save(lease, &other, 1).is_some());

    guest.give(In::Engine(EngineId(0), EngineEvent::Died(String::new())));
    guest.store.audit();
    assert_eq!(guest.store.stats().leases, 0);
}

#[test]
fn a_failed_disk_of_one_store_leaves_the_blocks_of_the_other_in_the_index() {
    let configs = [config(0, "a", 8, 4), config(1, "b", 8, 4)];
    let [a, b] = configs.each_ref().map(|config| config.engines[0].storage.id());
    let mut guest = Guest { engine: EngineId(1), ..Guest::new(Stores::default()) };
    guest.store.configure(Time::ZERO, configs.into(), &mut Vec::new()).unwrap();
    guest.give(In::Disk(b, DiskEvent::Found(Vec::new())));
    let tokens = prompt(1, 65);
    let lease = guest.prepare(&tokens, 0).lease;
    let Some(Out::Disk(DiskOp::Write { op, .. })) = guest.save(lease, &tokens, 0).unwrap().pop()
    else {
        panic!()
    };
    let stored = guest.give(In::Disk(b, DiskEvent::Written { op, durable: true }));
    guest.give(In::Released(lease));
    assert_eq!(
        guest
            .store
            .stats()
            .iter()
            .map(|it| (it.leases, it.counters.nvme_written))
            .collect::<Vec<_>>(),
        [(0, 0), (0, 1)]
    );
    let out = guest.give(In::Disk(a, DiskEvent::Quarantined { reason: "EIO".into() }));
    assert_eq!(out, [Out::Event(BlockEvent::Cleared { holder: Holder::Nvme }), stored[0].clone()]);
}

#[test]
fn a_closed_store_leaves_the_index_keeps_its_counters_and_its_late_answers_reach_no_other() {
    let [a, b] = [config(0, "a", 8, 4), config(1, "b", 8, 4)];
    let (mut guest, tokens, mut out) = (Guest::new(Stores::default()), prompt(1, 65), Vec::new());
    guest.store.configure(Time::ZERO, vec![a.clone(), b.clone()], &mut out).unwrap();
    let stored = [0, 1].map(|engine| {
        guest.engine = EngineId(engine);
        let lease = guest.prepare(&tokens, 0).lease;
        guest.save(lease, &tokens, 0).unwrap().remove(0)
    });
    guest.store.configure(Time::ZERO, vec![b], &mut out).unwrap();
    let cleared = Out::Event(BlockEvent::Cleared { holder: Holder::Dram });
    assert!(out.ends_with(&[cleared, stored[1].clone()]), "{out:?}");
    assert_eq!(guest.store.stats().iter().map(|it| it.counters.granted).sum::<u64>(), 2);
    assert_eq!(
        guest.give(In::Disk(a.storage(), DiskEvent::Quarantined { reason: "EIO".into() })),
        []
    );
}

/// A guest whose checkpoints have two pieces.
fn hybrid(dram_slots: u32) -> Guest<Store> {
    let mut config = config(0, "a", dram_slots, 0);
    config.engines[0].storage.groups = vec![CacheRule::Full, CacheRule::Checkpoint(2)];
    Guest::new(Store::new(config).unwrap())
}

impl Guest<Store> {
    /// A turn that saves its blocks and the wanted checkpoints. Returns the checkpoints it was offered.
    fn turn(&mut self, tokens: &[Token]) -> Vec<u32> {
        let Grant { lease, checkpoints, .. } = self.prepare(tokens, 0);
        (0..tokens.len() / 64).for_each(|index| drop(self.save(lease, tokens, index)));
        for blocks in checkpoints.wanted {
            let from = vec![SlotRef { slot: SlotId(0), generation: Generation(0) }; 2];
            for out in
                self.give(In::Engine(self.engine, EngineEvent::Checkpoint { lease, blocks, from }))
            {
                let Out::Engine(_, EngineOp::Export { op, .. }) = out else { continue };
                let digest = Some(ContentDigest([0; 32]));
                self.give(In::Engine(self.engine, EngineEvent::Exported { op, digest }));
            }
        }
        self.give(In::Released(lease));
        self.store.audit_idle();
        checkpoints.offered.iter().map(|offered| offered.blocks).collect()
    }

    /// The blocks before each checkpoint of a prompt that is in the index.
    fn checkpoints(&self, tokens: &[Token]) -> Vec<usize> {
        let is_told = |name: PrefixHash| {
            self.store
                .held()
                .any(|it| matches!(it, BlockEvent::Stored { prefix, .. } if prefix == name))
        };
        let names = (1..).zip(self.names(tokens));
        names.filter(|(_, name)| is_told(name.checkpoint())).map(|(blocks, _)| blocks).collect()
    }
}

#[test]
fn a_turn_goes_on_from_the_last_checkpoint_on_its_way_and_saves_one_where_it_branches_off() {
    let mut guest = hybrid(32);
    let (first, branch) = (shared(256, 1, 600), shared(256, 2, 600));
    assert_eq!(guest.turn(&first[..400]), [0; 0]);
    assert_eq!(guest.turn(&first), [6]);
    assert_eq!(guest.turn(&branch), [0; 0], "shared blocks without a checkpoint are of no use");
    assert_eq!(guest.checkpoints(&first), [4, 6, 9]);
    assert_eq!(guest.turn(&shared(256, 3, 600)), [4]);
}

#[test]
fn a_superseded_checkpoint_goes_first_and_no_checkpoint_outlives_its_blocks() {
    let mut guest = hybrid(14);
    let (other, tokens) = (prompt(2, 80), prompt(1, 600));
    for turn in [&other, &tokens[..200], &tokens[..400], &tokens[..460]] {
        guest.turn(turn);
    }
    assert_eq!((guest.checkpoints(&other), guest.checkpoints(&tokens)), (vec![1], vec![6, 7]));
    let blocks = vec![Blocks::Prefix(protocol::id::TenantId::local(), guest.names(&tokens)[6])];
    guest.give(In::Purge { call: 0, blocks, tombstones: 1 });
    assert_eq!(guest.checkpoints(&tokens), [6]);
}

#[test]
fn a_preempted_guest_is_lent_its_answer_too_and_a_corrupt_one_loses_all() {
    let mut guest = Guest::new(Store::new(config(0, "a", 8, 0)).unwrap());
    let tokens = prompt(1, 256);
    let lease = guest.prepare(&tokens[..100], 0).lease;
    (0..4).for_each(|index| drop(guest.save(lease, &tokens, index)));
    let Some(Out::Engine(_, EngineOp::Lend(grant))) =
        guest.tell(GuestEvent::Preempted(lease)).pop()
    else {
        panic!()
    };
    assert_eq!(grant.ready, 4);
    guest.tell(GuestEvent::Corrupt);
    guest.give(In::Released(lease));
    guest.store.audit_idle();
    assert_eq!(guest.store.held().count(), 0);
}

/// A starting node learns the purges that it has missed before it opens its stores.
#[test]
fn a_purge_is_answered_before_any_store_is_open() {
    let (mut stores, mut out) = (Stores::default(), Vec::new());
    stores.handle(Time::ZERO, In::Purge { call: 7, blocks: Vec::new(), tombstones: 1 }, &mut out);
    assert_eq!(out, [Out::Done(7, protocol::kv::Done::default())]);
}
