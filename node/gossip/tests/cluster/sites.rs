//! Two levels: sites that hear each other through gateways and hubs.

use crate::world::{World, keypair, pair};
use gossip::{In, Out, Topology};
use protocol::event::MemberState;
use protocol::id::TenantId;
use protocol::summary::{Changes, Head, Load, Part, Role};
use protocol::tenant::Used;
use protocol::time::Span;
use protocol::trust::UnixTime;
use protocol::wire::gossip::Direct;

/// Only nodes 0 and 1 can be dialled from outside, and nothing in their addresses says so.
fn sites(seed: u64, sites: usize, each: usize) -> World {
    let mut world = World::new(seed);
    (world.sites, world.public) = (sites, 2);
    let mut world = world.populated(sites * each);
    world.run_until(Span::secs(60), World::all_alive);
    world.run(Span::secs(20));
    world
}

fn topology(world: &World, n: usize) -> Topology {
    let mut said = world.nodes[n].said.iter().rev();
    said.find_map(|(_, out)| if let Out::Topology(it) = out { Some(*it.clone()) } else { None })
        .unwrap()
}

fn gateways(world: &World, site: usize) -> Vec<usize> {
    let all = topology(world, site).gateways;
    (site..world.nodes.len())
        .step_by(world.sites)
        .filter(|n| all.contains(&world.nodes[*n].id))
        .collect()
}

fn doubts_since(world: &World, first: usize) -> Vec<usize> {
    let doubts = world.changes[first..].iter().filter(|it| it.3 != MemberState::Alive);
    doubts.map(|it| world.nodes.iter().position(|node| node.id == it.2).unwrap()).collect()
}

#[test]
fn idle_traffic_between_sites_does_not_grow_with_their_number_or_size() {
    let most = |count, each| {
        let mut world = sites(1, count, each);
        world.nodes.iter_mut().for_each(|node| node.far_bytes = 0);
        world.run(Span::secs(10));
        let talking = world.nodes[2..].iter().map(|node| node.far_bytes).filter(|it| *it > 0);
        assert!(talking.clone().count() <= 2 * count, "only gateways have links");
        talking.max().unwrap()
    };
    let few = most(3, 1);
    for many in [most(20, 1), most(4, 6)] {
        assert!(many <= few + few / 4, "{many} bytes against {few}");
    }
}

#[test]
fn a_newcomer_is_known_everywhere_and_finds_its_neighbours() {
    let mut world = sites(2, 3, 3);
    for _ in 0..3 {
        world.join(0);
        world.run_until(Span::secs(10), World::all_alive);
    }
    world.churn(Span::millis(100), 4);
    world.run_until(Span::secs(5), |world| !world.wrong_about(11).contains(&2));
    assert!(world.streams.contains_key(&pair(2, 11)) && world.wrong_about(11).contains(&0));
}

#[test]
fn the_death_of_a_gateway_or_hub_puts_no_other_member_in_doubt() {
    for (seed, is_hub) in [(3, false), (4, true)] {
        let mut world = sites(seed, 3, 4);
        let (victim, first) =
            (if is_hub { 0 } else { gateways(&world, 2)[0] }, world.changes.len());
        world.kill(victim, true);
        world.run(Span::secs(20));
        assert!((0..12).all(|n| n == victim || world.sees(n, victim, MemberState::Dead)));
        assert!(doubts_since(&world, first).iter().all(|n| *n == victim));
        world.restart(victim, 2);
        world.run_until(Span::secs(10), World::all_alive);
    }
}

#[test]
fn sites_stay_whole_without_hubs_and_meet_again_when_one_returns() {
    let mut world = sites(5, 4, 3);
    [0, 1].into_iter().for_each(|hub| world.kill(hub, true));
    world.run(Span::secs(30));
    for (a, b) in (2..12).flat_map(|a| (2..12).map(move |b| (a, b))).filter(|(a, b)| a != b) {
        let state = if a % 4 == b % 4 { MemberState::Alive } else { MemberState::Dead };
        assert!(world.sees(a, b, state), "{a} {b}");
    }
    world.restart(1, 2);
    world.run_until(Span::secs(5), World::all_alive);
}

#[test]
fn a_site_that_was_cut_off_until_it_was_forgotten_returns_within_five_seconds() {
    let mut world = sites(6, 3, 3);
    let cut = |world: &mut World, is_cut| {
        for (a, b) in [2, 5, 8].into_iter().flat_map(|a| [0, 1].map(|b| (a, b))) {
            world.block(a, b, is_cut);
        }
    };
    cut(&mut world, true);
    world.run(Span::secs(200));
    let id = world.nodes[5].id;
    assert!(
        world.nodes[3]
            .said
            .iter()
            .any(|(_, out)| matches!(out, Out::Forget { node, .. } if *node == id))
    );
    cut(&mut world, false);
    world.run_until(Span::secs(5), World::all_alive);
}

#[test]
fn a_lying_gateway_is_named_and_can_neither_bury_members_nor_speak_for_others() {
    let mut world = sites(7, 3, 4);
    let (liar, first) = (gateways(&world, 2)[0], world.changes.len());
    let (author, incarnation) = (world.nodes[liar].id, world.nodes[liar].incarnation);
    let mut states: Vec<_> =
        world.nodes.iter().map(|it| (it.id, Some((it.incarnation, MemberState::Dead)))).collect();
    states[liar].1 = Some((incarnation, MemberState::Alive));
    let load = Load {
        node: world.nodes[1].id,
        beat: u64::MAX,
        engines: vec![],
        owed_bytes: 7,
        blocks: [7; 3],
    };
    let role = Some(Role { is_gateway: true, hubs: vec![] });
    let lies = Changes { role, states, loads: vec![load], ..Changes::default() };
    let head = Head { author, incarnation, number: 1 << 40 };
    let other = &world.nodes[gateways(&world, 2)[1]];
    let forged = Head { author: other.id, incarnation: other.incarnation, ..head };
    let parts = [head, forged].map(|head| Part::new(&keypair(liar), head, true, &lies));
    world.input(0, In::Direct { from: author, frame: Direct::Summaries(parts.into()) });
    world.run(Span::secs(20));
    assert_eq!(doubts_since(&world, first), [0; 0]);
    assert_eq!(world.nodes[0].gossip.counters().forged, 1);
    assert!(world.nodes[3].gossip.members().all(|view| view.owed_bytes == 0));
    assert_eq!(Vec::from_iter(topology(&world, 3).contradicted.into_keys()), [author]);
}

#[test]
fn use_of_quotas_and_renewed_certificates_reach_every_node_of_the_other_sites() {
    let mut world = sites(8, 3, 3);
    let used = vec![Used { tenant: TenantId::local(), running: 2, recent: vec![] }];
    for _ in 0..30 {
        gateways(&world, 2).into_iter().for_each(|n| world.input(n, In::Tenants(used.clone())));
        world.run(Span::millis(100));
    }
    let told = Out::Tenants { site: "site 2".into(), used };
    assert!(
        (0..9).all(|n| world.nodes[n].said.iter().any(|(_, out)| *out == told) == (n % 3 != 2))
    );

    let issuer = world.issuer.clone();
    world.nodes[3].gossip.config_mut().issuing = Some(issuer);
    world.input(3, In::WallClock(UnixTime(world.cert(3).expires.0 - 100)));
    world.run(Span::secs(2));
    assert!(
        world.nodes.iter().all(|it| it.said.iter().any(|(_, out)| matches!(out, Out::Renewed(_))))
    );
}
