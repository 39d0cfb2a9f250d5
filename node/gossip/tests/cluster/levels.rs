//! The site's level during upgrades.

use crate::world::World;
use gossip::Out;
use protocol::time::Span;
use protocol::wire::handshake::{VERSION, VERSION_MIN};

const AFTER: Span = Span::secs(30);

/// Three nodes of the oldest release that this one talks to. Those that start from now on are of this one.
fn old_site() -> World {
    let mut world = World::new(1);
    world.tune = |config| config.version = VERSION_MIN;
    let nodes = [world.add(), world.add(), world.add()];
    nodes.into_iter().for_each(|n| world.introduce_all(n));
    world.run_until(Span::secs(5), World::all_alive);
    world.tune = |config| config.level_after = AFTER;
    world
}

fn upgrade(world: &mut World, n: usize) {
    world.kill(n, true);
    world.restart(n, 2);
}

fn risen(world: &World) -> Vec<bool> {
    world
        .nodes
        .iter()
        .map(|node| node.said.iter().any(|(_, out)| *out == Out::Level(VERSION)))
        .collect()
}

#[test]
fn it_rises_a_while_after_the_last_upgrade_and_newcomers_adopt_it() {
    let mut world = old_site();
    upgrade(&mut world, 0);
    upgrade(&mut world, 1);
    world.run(AFTER * 2);
    let agreed = |n: usize| {
        world.nodes[0].gossip.members().find(|view| view.node == world.nodes[n].id).unwrap().version
    };
    assert_eq!([agreed(1), agreed(2)], [Some(VERSION), Some(VERSION_MIN)]);
    upgrade(&mut world, 2);
    world.run(Span::secs(29));
    assert_eq!(risen(&world), [false; 3]);
    world.run_until(Span::secs(5), |world| risen(world) == [true; 3]);
    world.join(0);
    world.run_until(Span::secs(5), |world| risen(world) == [true; 4]);
}

#[test]
fn a_dead_member_does_not_hold_it_back() {
    let mut world = old_site();
    upgrade(&mut world, 0);
    upgrade(&mut world, 1);
    world.kill(2, true);
    world.run_until(AFTER * 2, |world| risen(world) == [true, true, false]);
}

#[test]
fn a_node_that_is_cut_off_does_not_raise_it() {
    let mut world = old_site();
    upgrade(&mut world, 0);
    world.block(0, 1, true);
    world.block(0, 2, true);
    world.run(AFTER * 3);
    assert_eq!(risen(&world), [false; 3]);
}

#[test]
fn other_sites_do_not_count() {
    let mut world = old_site();
    world.tune = |config| (config.level_after, config.contact.site) = (AFTER, "edge".into());
    world.join(0);
    world.run_until(AFTER * 2, |world| risen(world) == [false, false, false, true]);
}
