use crate::testing::{STORAGE, World, node, prompt, query, view};
use crate::{In, Params, Policy, Query};
use protocol::event::{Holder, MemberView, Peering};
use protocol::hash::PrefixHash;
use protocol::sketch::{Changes, Entry, Fingerprint, ShortId};

/// Node 0, and four other sites of fifty nodes whose load grows with their number.
fn sites() -> World {
    let mut world = World::new(1, Params::default());
    for n in 1..=200 {
        let mut view = MemberView { peering: Peering::None, ..view(n) };
        (view.contact.site, view.engines[0].load.running) = (format!("s{}", n % 4), n.into());
        world.member(view);
    }
    world
}

fn priced(world: &World, query: &Query<'_>) -> Vec<u8> {
    world.prices(query, Policy::KV).priced.iter().map(|it| it.target.node.0[0]).collect()
}

fn holds(n: u8, prompt: &[PrefixHash], tokens: usize) -> Changes {
    let prefix = Fingerprint::of(prompt[tokens / 16 - 1], STORAGE);
    let entry = Entry { prefix, node: ShortId::of(node(n)), holder: Holder::Dram };
    Changes { added: vec![entry], removed: Vec::new() }
}

#[test]
fn of_other_sites_the_least_loaded_that_may_serve_are_priced() {
    let (mut world, prompt) = (sites(), prompt(1, 0, 4096));
    assert_eq!(priced(&world, &query(&prompt, 4096)), (0..=12).collect::<Vec<_>>());
    world.load(1, |load| load.running = 999);
    world.load(200, |load| load.running = 0);
    assert_eq!(priced(&world, &query(&prompt, 4096)), [0, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 13, 200]);
    let avoid: Vec<_> = (0..=200).filter(|n| *n != 150).map(node).collect();
    assert_eq!(priced(&world, &Query { avoid: &avoid, ..query(&prompt, 4096) }), [150]);
}

#[test]
fn a_remote_holder_is_credited_with_its_longest_prefix_until_its_gateway_tells_otherwise() {
    let (mut world, prompt) = (sites(), prompt(1, 0, 5000));
    let cached = |world: &World| {
        let prices = world.prices(&query(&prompt, 5000), Policy::KV);
        prices.priced.iter().find(|it| it.target.node == node(99)).map(|it| it.cached[1])
    };
    let tell = |world: &mut World, author, is_whole, changes| {
        world.handle(In::Sketch { author: node(author), is_whole, changes });
    };
    tell(&mut world, 4, false, holds(99, &prompt, 4608));
    assert_eq!(cached(&world), None, "a gateway of another site is not believed");
    tell(&mut world, 3, false, holds(99, &prompt, 1024));
    tell(&mut world, 7, false, holds(99, &prompt, 4608));
    assert_eq!(cached(&world), Some(4608));
    tell(&mut world, 7, true, Changes::default());
    assert_eq!(cached(&world), Some(1024));
    let removed = holds(99, &prompt, 1024).added;
    tell(&mut world, 3, false, Changes { removed, ..Changes::default() });
    assert_eq!(cached(&world), None);
}
