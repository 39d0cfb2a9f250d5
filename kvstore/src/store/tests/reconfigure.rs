//! A store whose size or rules change while it holds blocks.

use super::retention::turn;
use super::world::*;
use super::*;
use crate::TenantRules;

fn discarded(world: &World) -> usize {
    world.log.iter().map(|out| if let Out::Discard(_, slots) = out { slots.len() } else { 0 }).sum()
}

#[test]
fn a_smaller_dram_tier_evicts_the_oldest_blocks_and_frees_only_memory_that_was_used() {
    let mut world = World::new(Setup { dram: 100, ..Setup::default() });
    let prompts = [1, 2, 3].map(|family| prompt(family, 65));
    prompts.iter().for_each(|tokens| drop(world.serve(tokens, 1)));
    let held = |world: &World| prompts.each_ref().map(|tokens| world.run(Name::Dram, tokens));
    for (slots, blocks, freed) in [(50, [4, 4, 4], 0), (6, [0, 2, 4], 6), (200, [0, 2, 4], 6)] {
        world.configure(|config| config.dram_slots = slots);
        world.advance(Span::secs(1));
        assert_eq!((held(&world), discarded(&world)), (blocks, freed));
        assert_eq!(world.store.dram.counts().total(), slots);
    }
    let long = prompt(4, 16 * 20 + 1);
    world.serve(&long, 1);
    assert_eq!((world.run(Name::Dram, &long), held(&world)), (20, [0, 2, 4]));
}

#[test]
fn blocks_that_a_peer_reads_go_when_it_has_read_them() {
    let (mut world, tokens) = (World::new(Setup::default()), prompt(1, 65));
    world.serve(&tokens, 1);
    let read = world.read(world.keys(&tokens), Span::secs(10));
    world.configure(|config| config.dram_slots = 1);
    world.advance(Span::secs(1));
    assert_eq!(world.run(Name::Dram, &tokens), 4);
    world.give(In::ReadDone(read));
    world.advance(Span::secs(1));
    assert_eq!((world.run(Name::Dram, &tokens), world.store.deadline()), (1, None));
}

#[test]
fn a_stricter_maximum_age_drops_that_tenants_blocks_and_a_laxer_one_keeps_them() {
    let mut world = World::new(Setup { nvme: 32, ..Setup::default() });
    let prompts = [prompt(1, 65), prompt(2, 65)];
    for (max_age_s, left) in [(100, 0), (200, 4), (50, 0)] {
        turn(&mut world, "a/s", &prompts[0], 1);
        turn(&mut world, "b/s", &prompts[1], 1);
        let rules = TenantRules { max_age_s: Some(max_age_s), ..TenantRules::default() };
        world.configure(|config| config.retention.tenants = [("a".into(), rules)].into());
        for tier in [Name::Engine(EngineId(0)), Name::Dram, Name::Nvme] {
            assert_eq!(
                prompts.each_ref().map(|it| world.run(tier, it)),
                [left, 4],
                "{max_age_s} {tier:?}"
            );
        }
    }
}

#[test]
fn the_slots_that_are_used_next_are_populated_and_freed_like_used_ones() {
    let mut world = World::new(Setup { dram: 100, ..Setup::default() });
    let populated = |world: &mut World, all| {
        Vec::from_iter(world.store.populate(all).iter().map(|slot| slot.0))
    };
    assert!(populated(&mut world, false).is_empty());
    world.serve(&prompt(1, 65), 1);
    assert_eq!(
        (populated(&mut world, false), populated(&mut world, false)),
        (vec![4, 5, 6, 7], vec![])
    );
    assert_eq!(populated(&mut world, true), Vec::from_iter(8..100));
    world.configure(|config| config.dram_slots = 10);
    world.advance(Span::secs(1));
    assert_eq!((discarded(&world), populated(&mut world, true)), (90, vec![]));
    assert_eq!(world.run(Name::Dram, &prompt(1, 65)), 4);
}
