//! Where blocks come from when their fetch fails.

use super::world::*;
use protocol::id::NodeId;
use protocol::kv::BUCKET;
use protocol::op::{FetchOp, LeaseId};
use protocol::plan::Source;
use protocol::time::Span;

const OTHER: NodeId = NodeId([9; 32]);
const VERIFIED: u8 = 0;

/// Asks for six blocks of the peer, with these fallbacks and the tokens that each has.
fn fetching(world: &mut World, fallbacks: &[(NodeId, u32)]) -> LeaseId {
    let tokens = prompt(1, 100);
    let (mut ask, first) = (world.ask(&tokens, 1), world.source(100));
    ask.sources.push(first.clone());
    ask.sources.extend(fallbacks.iter().map(|&(node, end)| Source { node, end, ..first }));
    let lease = world.prepare(&tokens, ask).unwrap().lease;
    world.submit(lease);
    lease
}

fn running(world: &World, from: NodeId) -> FetchOp {
    world.fetches.values().find(|(fetch, _)| fetch.from == from).unwrap().0.clone()
}

/// Ends the fetch from a node with these outcomes for its first blocks; returns how many it was asked for.
fn answer(world: &mut World, from: NodeId, kinds: &[u8]) -> usize {
    let fetch = running(world, from);
    kinds.iter().enumerate().for_each(|(index, kind)| world.decide(fetch.op, index, *kind));
    world.end_fetch(fetch.op);
    fetch.blocks.len()
}

fn computed_tokens(mut world: World, lease: LeaseId) -> u64 {
    assert!(world.fetches.is_empty());
    world.finish(lease);
    world.settle();
    world.counters().uncached_tokens
}

#[test]
fn each_block_goes_to_the_next_source_that_has_it_until_none_is_left() {
    let mut world = World::new(Setup::default());
    let (lease, peer) = (fetching(&mut world, &[(OTHER, 64), (BUCKET, 80)]), world.peer());
    let deadline = running(&world, peer).deadline;
    assert_eq!(answer(&mut world, peer, &[VERIFIED, 1, 2]), 6);
    assert_eq!(running(&world, OTHER).deadline, deadline);
    assert_eq!(answer(&mut world, BUCKET, &[VERIFIED]), 1);
    assert_eq!(answer(&mut world, OTHER, &[VERIFIED, 1, VERIFIED]), 3);
    assert_eq!(answer(&mut world, BUCKET, &[VERIFIED]), 1);
    assert_eq!(world.counters().fetch_fallbacks, 5);
    assert_eq!(computed_tokens(world, lease), 20);
}

#[test]
fn the_local_disk_comes_before_another_holder() {
    let setup = Setup { nvme: 64, ..Setup::default() };
    let mut world = World::new(setup);
    world.serve(&prompt(1, 65), 1);
    let mut world = world.restart(setup);
    let (lease, peer) = (fetching(&mut world, &[(OTHER, 100)]), world.peer());
    answer(&mut world, peer, &[]);
    assert_eq!((world.counters().nvme_reads, answer(&mut world, OTHER, &[VERIFIED; 2])), (4, 2));
    assert_eq!(computed_tokens(world, lease), 4);
}

#[test]
fn a_source_that_stalls_is_left_in_time_and_asked_again_last() {
    let mut world = World::new(Setup::default());
    let (lease, peer) = (fetching(&mut world, &[(OTHER, 100)]), world.peer());
    let op = running(&world, peer).op;
    world.advance(Span::millis(200));
    world.decide(op, 0, VERIFIED);
    world.advance(Span::millis(300));
    assert_eq!(world.cancelled, []);
    world.advance(Span::millis(50));
    assert_eq!(world.cancelled, [op]);
    world.end_fetch(op);
    assert_eq!(answer(&mut world, OTHER, &[]), 5);
    world.advance(Span::millis(400));
    assert_eq!((world.cancelled.len(), answer(&mut world, peer, &[VERIFIED; 5])), (1, 5));
    assert_eq!(computed_tokens(world, lease), 4);
}

#[test]
fn nothing_is_fetched_again_after_the_deadline_or_for_a_request_that_has_gone() {
    for late in [false, true] {
        let mut world = World::new(Setup::default());
        let (lease, peer) = (fetching(&mut world, &[(OTHER, 100)]), world.peer());
        if late {
            world.advance(Span::secs(1));
        } else {
            world.release(lease);
        }
        answer(&mut world, peer, &[1]);
        assert!(world.fetches.is_empty());
        world.settle();
    }
}

#[test]
fn a_fallback_is_cancelled_with_its_request() {
    let mut world = World::new(Setup::default());
    let (lease, peer) = (fetching(&mut world, &[(OTHER, 100), (BUCKET, 100)]), world.peer());
    answer(&mut world, peer, &[]);
    world.release(lease);
    assert_eq!(world.cancelled, [running(&world, OTHER).op]);
    world.settle();
}

#[test]
fn after_a_purge_no_block_of_a_running_fetch_is_lent_or_sought_elsewhere() {
    let mut world = World::new(Setup::default());
    let (_, peer) = (fetching(&mut world, &[(OTHER, 100)]), world.peer());
    // Without its parent, this one stays for the request.
    world.decide(running(&world, peer).op, 3, VERIFIED);
    let lent = |world: &mut World| {
        let read = world.read(world.keys(&prompt(1, 100)), Span::secs(1));
        world.reads[&read].iter().filter(|block| block.place.is_some()).count()
    };
    assert_eq!(lent(&mut world), 1);
    world.purge(Blocks::Tenant(protocol::id::TenantId::local()));
    assert_eq!(lent(&mut world), 0);
    answer(&mut world, peer, &[]);
    assert!(world.fetches.is_empty());
    world.settle();
}
