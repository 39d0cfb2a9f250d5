//! What stays under the policy `hazard`, tenants' shares, and claims that come from a peer.

use super::world::*;
use super::*;
use crate::{Prepare, Removal, TenantRules};
use protocol::block::{BlockClass, Claim};
use protocol::hash::Token;
use protocol::id::{RequestId, SessionId, TenantId};
use protocol::kv::Stop;

pub(super) fn hazard() -> Setup {
    Setup { retention: Retention::default, ..Setup::default() }
}

/// Serves a turn of `tenant/session`.
pub(super) fn turn(
    world: &mut World,
    who: &str,
    tokens: &[Token],
    answer: u32,
) -> (RequestId, Vec<Token>) {
    let ask = ask(world, who, tokens, answer);
    let (request, lease) = (ask.request, world.prepare(tokens, ask).unwrap().lease);
    (request, world.finish(lease))
}

pub(super) fn ask(world: &mut World, who: &str, tokens: &[Token], answer: u32) -> Prepare {
    let (tenant, session) = who.split_once('/').unwrap();
    Prepare {
        tenant: TenantId(tenant.into()),
        session: SessionId::new(session),
        ..world.ask(tokens, answer)
    }
}

fn removed(world: &World, why: Removal) -> u64 {
    world.store.dram.stats().removed[why as usize]
}

#[test]
fn an_agent_that_runs_tools_outlasts_a_later_one_that_waits_for_a_person() {
    for (setup, kept) in [(hazard(), [12, 8]), (Setup::default(), [8, 12])] {
        let mut world = World::new(setup);
        for (family, stop) in [(1, Stop::ToolCalls), (2, Stop::EndTurn)] {
            let (request, _) = turn(&mut world, &format!("t/{family}"), &prompt(family, 200), 2);
            world.order(Order::Ended { request, stop, reasoning: false });
        }
        world.advance(Span::secs(2));
        turn(&mut world, "t/3", &prompt(3, 200), 2);
        assert_eq!([1, 2].map(|family| world.run(Name::Dram, &prompt(family, 200))), kept);
    }
}

#[test]
fn reasoning_what_was_superseded_and_ended_sessions_go_first() {
    let endings: [fn(&mut World, RequestId); 3] = [
        |world, request| {
            drop(world.order(Order::Ended { request, stop: Stop::EndTurn, reasoning: true }));
        },
        |world, _| drop(turn(world, "t/b", &prompt(2, 100), 2)),
        |world, _| {
            drop(world.order(Order::Final(TenantId("t".into()), SessionId::new("b").unwrap())));
        },
    ];
    for ending in endings {
        let mut world = World::new(hazard());
        turn(&mut world, "t/a", &prompt(1, 200), 2);
        let (request, answered) = turn(&mut world, "t/b", &prompt(2, 100), 130);
        ending(&mut world, request);
        world.advance(Span::secs(1));
        turn(&mut world, "t/c", &prompt(3, 230), 2);
        assert_eq!(
            (world.run(Name::Dram, &prompt(1, 200)), world.run(Name::Dram, &answered)),
            (12, 6)
        );
        assert_eq!((removed(&world, Removal::Superseded), removed(&world, Removal::Cold)), (3, 0));
    }
}

#[test]
fn a_prompt_that_does_not_fit_beside_the_pins_in_dram_breaks_none() {
    for fetched in [false, true] {
        let mut world = World::new(hazard());
        turn(&mut world, "t/a", &prompt(1, 200), 2);
        world.order(Order::Pin(Blocks::Tenant(TenantId("t".into())), Span::secs(60)));
        let long = prompt(2, 400);
        let sources = fetched.then(|| world.source(384)).into_iter().collect();
        let ask = Prepare { sources, ..ask(&mut world, "t/b", &long, 2) };
        let lease = world.prepare(&long, ask).unwrap().lease;
        for (op, blocks) in
            world.fetches.iter().map(|(op, it)| (*op, it.1.len())).collect::<Vec<_>>()
        {
            (0..blocks).for_each(|index| world.decide(op, index, 0));
            world.end_fetch(op);
        }
        world.finish(lease);
        assert_eq!(
            (world.run(Name::Dram, &prompt(1, 200)), world.run(Name::Dram, &long)),
            (12, 20)
        );
    }
}

fn shares() -> Retention {
    let small = TenantRules { min_percent: 25, ..TenantRules::default() };
    let capped = TenantRules { max_percent: Some(25), ..TenantRules::default() };
    let legal = TenantRules { max_age_s: Some(100), ..TenantRules::default() };
    let tenants = [("small", small), ("capped", capped), ("legal", legal)];
    Retention {
        tenants: tenants.map(|(name, rules)| (name.into(), rules)).into(),
        ..Retention::default()
    }
}

#[test]
fn a_flood_leaves_a_tenant_its_minimum_and_takes_nothing_beyond_its_quota() {
    let mut world = World::new(Setup { retention: shares, ..hazard() });
    turn(&mut world, "small/a", &prompt(1, 200), 2);
    for family in 2..9 {
        let tokens = prompt(family, 200);
        let ask =
            Prepare { priority: 9, ..ask(&mut world, &format!("other/{family}"), &tokens, 2) };
        let lease = world.prepare(&tokens, ask).unwrap().lease;
        world.finish(lease);
        let all = Blocks::Tenant(TenantId("other".into()));
        world.order(Order::Pin(all, Span::secs(60)));
    }
    assert_eq!(world.run(Name::Dram, &prompt(1, 200)), 8);

    let mut world = World::new(Setup { retention: shares, ..hazard() });
    turn(&mut world, "other/a", &prompt(1, 200), 2);
    (2..9).for_each(|family| {
        drop(turn(&mut world, &format!("capped/{family}"), &prompt(family, 100), 2));
    });
    assert_eq!(world.run(Name::Dram, &prompt(1, 200)), 12);
    assert!(removed(&world, Removal::Quota) > 0);
}

#[test]
fn a_tenants_blocks_end_on_the_second_however_often_they_are_used() {
    let mut world = World::new(Setup { retention: shares, nvme: 64, ..hazard() });
    let held = |world: &World| {
        [Name::Engine(EngineId(0)), Name::Dram, Name::Nvme]
            .map(|tier| world.run(tier, &prompt(1, 100)))
    };
    for pause in [50, 49] {
        turn(&mut world, "legal/a", &prompt(1, 100), 2);
        world.advance(Span::secs(pause));
    }
    assert_eq!(held(&world), [6; 3]);
    world.advance(Span::secs(1));
    assert_eq!((held(&world), world.store.dram.stats().overdue), ([0; 3], Span::ZERO));
}

#[test]
fn blocks_from_before_a_limit_was_set_do_not_outlive_a_restart() {
    let setup = Setup { nvme: 64, ..hazard() };
    let mut world = World::new(setup);
    turn(&mut world, "legal/a", &prompt(1, 100), 2);
    turn(&mut world, "other/a", &prompt(2, 100), 2);
    let world = world.restart(Setup { retention: shares, ..setup });
    assert_eq!([1, 2].map(|family| world.run(Name::Nvme, &prompt(family, 100))), [0, 6]);
}

#[test]
fn claims_come_with_a_block_and_go_on_with_it_to_disk_and_to_the_next_peer() {
    let setup = Setup { nvme: 64, ..hazard() };
    let (mut world, tokens) = (World::new(setup), prompt(1, 100));
    let (session, tenant, class) =
        (SessionId::new("theirs"), TenantId::local(), BlockClass::System);
    // No clock can make a pin longer than the limit here.
    let (ttl, max_age) = (Some(Span(u64::MAX)), Some(Span::secs(9000)));
    world.peer_claims = vec![Claim { session, tenant, class, priority: 7, ttl, max_age }];
    let ask = Prepare { sources: vec![world.source(96)], ..world.ask(&tokens, 2) };
    let lease = world.prepare(&tokens, ask).unwrap().lease;
    let op = *world.fetches.keys().next().unwrap();
    (0..6).for_each(|index| world.decide(op, index, 0));
    world.end_fetch(op);
    world.finish(lease);
    world.advance(Span::secs(200));
    let read = world.read(world.keys(&tokens), Span::secs(1));
    for block in &world.reads[&read] {
        let theirs = block.claims.iter().find(|claim| claim.priority == 7).unwrap();
        assert_eq!(
            (theirs.ttl, block.claims[0].max_age),
            (Some(Span::secs(7000)), Some(Span::secs(8800)))
        );
    }
    let mut world = world.restart(setup);
    let rows = world.order(Order::List(None)).rows;
    let [row] = &rows[..] else { panic!("{rows:?}") };
    assert_eq!((row.tier, row.pinned, row.priority, row.class), (Name::Nvme, 6, Some(7), class));
    assert!(row.ends <= max_age && row.ends.is_some());
}
