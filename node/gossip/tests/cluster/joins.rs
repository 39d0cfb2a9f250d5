//! Nodes that join at the same time learn of each other, whatever is lost on the way.

use crate::world::{World, contact};
use gossip::In;
use protocol::time::Span;
use protocol::trust::Trust;

/// Node 0 admits a newcomer and tells it of no other member.
fn admit(world: &mut World) -> usize {
    let n = world.add();
    world.input(0, In::Admitted(world.cert(n)));
    world.input(n, In::Known { cert: world.cert(0), contact: contact(0) });
    n
}

#[test]
fn lost_certificates_are_sent_again() {
    for seed in 0..20 {
        let mut world = World::with_nodes(seed, 1);
        (world.direct_loss, world.topic_loss) = (40, 100);
        (0..3).for_each(|_| _ = admit(&mut world));
        world.run(Span::secs(10));
        (world.direct_loss, world.topic_loss) = (0, 0);
        world.run_until(Span::secs(15), World::all_alive);
    }
}

/// The trust of a cluster whose tables list all nodes so far.
fn listing(world: &World) -> In {
    let members = Some(world.nodes.iter().map(|node| node.id).collect());
    In::Trust(Box::new(Trust { members, ..Trust::new(world.cluster(), world.issuer.node()) }))
}

#[test]
fn a_newcomer_counts_when_the_tables_list_it_after_its_certificate_came() {
    for sites in [1, 3] {
        let mut world = World::new(1);
        (world.sites, world.public) = (sites, 1);
        let mut world = world.populated(9);
        let late = 1;
        world.input(late, listing(&world));
        world.run_until(Span::secs(60), World::all_alive);
        let [.., newcomer] = [(); 6].map(|()| admit(&mut world));
        world.run(Span::secs(20));
        assert!(!world.nodes[late].states.contains_key(&world.nodes[newcomer].id));
        world.input(late, listing(&world));
        world.run_until(Span::secs(5), World::all_alive);
    }
}
