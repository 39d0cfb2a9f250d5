use super::*;
use crate::testing::*;
use crate::{In, Params};
use proptest::prelude::*;
use protocol::event::MemberView;
use protocol::id::Incarnation;
use protocol::plan::Announcement;
use std::collections::{BTreeMap, BTreeSet};

/// Places `n` prompts at one instant, each counted at once; prompts per node, and how many of
/// them compute more than the last granule.
fn burst(
    world: &World,
    n: u64,
    names: impl Fn(u64) -> Vec<PrefixHash>,
) -> (BTreeMap<u8, u32>, u32) {
    let (mut nodes, mut cold) = (BTreeMap::new(), 0);
    for seed in 0..n {
        let names = names(seed);
        let tokens = names.len() as u32 * 16 + 5;
        let (to, placed) = world.kv(&names, tokens, seed);
        *nodes.entry(to).or_default() += 1;
        if placed.plan.estimate.computed_tokens > tokens / 2 {
            cold += 1;
        }
        std::mem::forget(world.loads.placed(&placed, &names, world.now));
    }
    (nodes, cold)
}

#[test]
fn equal_cold_prompts_meet_on_one_node_unless_their_answers_are_long() {
    for (osl, engines) in [(1, 1), (1_000, 4)] {
        let world = World::new(4, Params { osl, ..Params::default() });
        let (nodes, cold) = burst(&world, 32, |_| prompt(1, 0, 4_000));
        assert_eq!((nodes.len(), cold), (engines, engines as u32), "{nodes:?}");
    }
}

#[test]
fn equal_cold_prompts_meet_although_an_entry_node_lacks_the_speed_of_one_engine() {
    let chosen = |unmeasured| {
        let mut world = World::new(4, Params::default());
        for n in 0..4 {
            world.load(n, |load| match Some(n) == unmeasured {
                true => (load.prefill_rate, load.decode_ms) = (0.0, 0.0),
                false => load.attention_ns = 20.0,
            });
        }
        world.kv(&prompt(1, 0, 4_000), 4_005, 0).0
    };
    assert_eq!([0, 1, 2, 3].map(|n| chosen(Some(n))), [chosen(None); 4]);
}

#[test]
fn a_burst_beyond_one_pool_spreads_by_capacity() {
    let mut world = World::new(4, Params::default());
    // The first pool takes the prompt once (250 blocks) and the answers (16 blocks each) of 4 requests.
    world.load(0, |load| load.total_blocks = 250 + 4 * 16);
    let (nodes, _) = burst(&world, 32, |_| prompt(1, 0, 4_000));
    assert!(nodes.len() >= 3 && nodes.get(&0) <= Some(&4), "{nodes:?}");
}

#[test]
fn a_long_answer_leaves_a_busy_holder_and_a_short_one_or_a_ttft_target_stays() {
    let (mut world, names) = (World::new(2, Params::default()), prompt(1, 0, 4_000));
    world.learn(1, &[stored(ENGINE, &names, 0, 3_968)]);
    world.load(1, |load| (load.running, load.active_blocks, load.decode_ms) = (12, 6_000, 25.0));
    let to = |osl, ttft_ms| {
        let needs = Needs { ttft_ms, ..Needs::default() };
        let query = Query { osl: Some(osl), needs: &needs, ..query(&names, 4_000) };
        world.prices(&query, Policy::KV).place(0, None).unwrap().placed.plan.decode.node.0[0]
    };
    assert_eq!(
        [to(1_000, None), to(4, None), to(1_000, Some(100.0)), to(1_000, Some(1.0))],
        [0, 1, 1, 1]
    );
}

#[test]
fn own_answers_count_from_their_placement_to_their_end_whatever_heartbeats_say() {
    let (mut world, names) = (World::new(1, Params::default()), prompt(1, 0, 640));
    let running = |world: &World| world.explain(&query(&names, 640)).candidates[0].load.running;
    let placement = world.prices(&query(&names, 640), Policy::KV).place(0, None).unwrap();
    let (flight, _) = world.loads.placed(&placement.placed, &names, world.now);
    let answer = flight.answer(&placement, world.now);
    for reported in [0, 1, 1] {
        assert_eq!(running(&world), 1);
        world.now += Span::millis(500);
        world.load(0, |load| load.running = reported);
    }
    answer.ended(10, world.now);
    world.load(0, |load| load.running = 1);
    assert_eq!(running(&world), 0);
    world.now += Span::millis(500);
    world.load(0, |load| load.running = 1);
    assert_eq!(running(&world), 1, "that of another entry node");
}

#[test]
fn the_two_tier_policy_follows_the_cache_until_loads_are_far_apart() {
    let (mut world, names) = (World::new(2, Params::default()), prompt(1, 0, 4_000));
    world.cache(1, &names, 1_280);
    for (tokens, running, to) in [(2_000, 32, 1), (2_000, 33, 0), (4_000, 1, 0)] {
        world.load(1, |load| load.running = running);
        let placed = world.place(&names, tokens, policy("dynamo-two-tier"), 0).unwrap();
        assert_eq!(placed.plan.decode.node, node(to), "{tokens} {running}");
    }
}

#[test]
fn unequal_cold_prompts_scatter() {
    let world = World::new(4, Params::default());
    let (nodes, _) = burst(&world, 32, |seed| prompt(seed + 1, 0, 4_000));
    assert!(nodes.values().all(|n| *n == 8), "{nodes:?}");
}

#[test]
fn a_hot_prefix_spreads_when_its_node_is_busy() {
    let mut world = World::new(4, Params::default());
    world.cache(2, &prompt(0, 8_000, 8_000), 8_000);
    let (nodes, cold) = burst(&world, 64, |seed| prompt(seed + 1, 8_000, 9_600));
    let most = nodes.values().max().copied().unwrap_or_default();
    assert!(most <= 64 / 4 * 2, "max over mean is at most 2: {nodes:?}");
    assert_eq!(nodes.len(), 4, "{nodes:?}");
    assert_eq!(cold, 0, "the prefix is fetched, not computed again");
}

#[test]
fn a_cached_prefix_wins_and_a_busy_holder_is_left() {
    let mut world = World::new(3, Params::default());
    let names = prompt(1, 0, 4_000);
    world.cache(2, &names, 3_968);
    let (to, placed) = world.kv(&names, 4_000, 1);
    assert_eq!((to, placed.plan.estimate.local_tokens), (2, 3_968));
    assert!(placed.outcome.starts_with("kv: "), "{}", placed.outcome);
    world.load(2, |load| load.prefill_tokens = 20_000);
    let (to, placed) = world.kv(&names, 4_000, 1);
    assert_ne!(to, 2);
    assert_eq!(placed.plan.sources.len(), 1);
    let source = &placed.plan.sources[0];
    assert_eq!((source.node, source.start, source.end), (node(2), 0, 3_984));
}

#[test]
fn a_large_fetch_is_striped_over_equal_holders_and_a_small_one_is_not() {
    for (tokens, holders) in [(16_000, 3), (128, 1)] {
        let (mut world, names) = (World::new(4, Params::default()), prompt(1, 0, tokens));
        for n in 1..4 {
            world.cache(n, &names, tokens);
            world.load(n, |load| load.prefill_tokens = 1_000_000);
        }
        let sources = world.kv(&names, tokens + 5, 1).1.plan.sources;
        assert_eq!(
            BTreeSet::from_iter(sources.iter().map(|it| it.node)).len(),
            holders,
            "{sources:?}"
        );
        let end = sources.iter().try_fold(0, |end, it| {
            (it.start == end && it.end.is_multiple_of(16)).then_some(it.end)
        });
        assert_eq!(end, Some(tokens), "{sources:?}");
    }
}

/// Node 3 tells that it has placed a cold prompt on node 1.
fn announce(world: &mut World, names: &[PrefixHash], eta: Span) {
    let (target, computed) = (view(1).target(report().engine), names.len() as u32 * 16);
    let placed = vec![Announcement { target, cached: 0, computed, eta, hashes: granules(names) }];
    world.handle(In::Placed { by: node(3), placed });
}

#[test]
fn a_prefix_under_way_attracts_or_is_awaited_elsewhere() {
    let mut world = World::new(4, Params::default());
    let names = prompt(1, 0, 8_000);
    announce(&mut world, &names, Span::millis(800));
    let (to, placed) = world.kv(&names, 8_000, 3);
    assert_eq!((to, placed.plan.estimate.local_tokens), (1, 7_984));
    assert_eq!(placed.plan.estimate.onboard_ms, 800.0, "it waits for it");
    assert_ne!(world.kv(&prompt(2, 0, 8_000), 8_000, 3).0, 1, "others keep away");

    (0..4).for_each(|n| world.role(n, Role::Auto));
    world.load(1, |load| (load.seats, load.running) = (4, 8));
    let elsewhere = world.prices(&query(&names, 8_000), Policy::KV).place(3, None).unwrap();
    assert_ne!(elsewhere.placed.plan.prefill.node, node(1));
    assert_eq!((elsewhere.placed.plan.sources[0].node, elsewhere.prefill), (node(1), None));
    assert!(elsewhere.wait > Span::millis(800));

    world.now += Span::secs(5);
    assert_eq!(world.kv(&names, 8_000, 3).1.plan.estimate.computed_tokens, 8_000, "it never came");
}

#[test]
fn a_flood_of_invented_placements_delays_by_a_bounded_time_until_the_next_heartbeat() {
    let mut world = World::new(4, Params::default());
    (0..1000).for_each(|n| announce(&mut world, &prompt(n + 9, 0, 8_000), Span::secs(9_999)));
    let names = prompt(1, 0, 640);
    let queue = |world: &World| world.explain(&query(&names, 640)).candidates[1].estimate.queue_ms;
    assert_eq!((queue(&world), world.loads.flights().at(world.now).count()), (2_000.0, 256));
    world.now += Span::millis(500);
    world.load(1, |_| {});
    assert_eq!(queue(&world), 0.0);
}

#[test]
fn a_node_that_is_slower_than_it_claims_is_named_once_left_and_tried_again() {
    let mut world = World::new(2, Params::default());
    world.load(1, |load| (load.prefill_rate, load.decode_ms) = (1e30, f32::NAN));
    let mut named = Vec::new();
    for n in 1..=3 {
        let names = prompt(n, 0, 4_000);
        let (to, placed) = world.kv(&names, 4_000, n);
        assert_eq!(to, 1);
        let (flight, _) = world.loads.placed(&placed, &names, world.now);
        world.now += Span::secs(2);
        named.push(flight.started(world.now).is_some());
    }
    assert_eq!(named, [false, false, true]);
    assert_eq!(world.kv(&prompt(4, 0, 4_000), 4_000, 0).0, 0);
    world.now += Span::secs(60);
    assert_eq!(world.kv(&prompt(4, 0, 4_000), 4_000, 0).0, 1);
}

#[test]
fn roles_split_long_prompts_and_give_way_when_no_other_engine_is_left() {
    let mut world = World::new(2, Params::default());
    world.role(0, Role::Prefill);
    world.role(1, Role::Decode);
    let names = prompt(1, 0, 8_000);
    let nodes = |world: &World, tokens| {
        let it = world.prices(&query(&names, tokens), Policy::KV).place(0, None).unwrap();
        (it.prefill.map(|placed| placed.plan.prefill.node), it.placed.plan.prefill.node)
    };
    assert_eq!(nodes(&world, 8_000), (Some(node(0)), node(1)));
    assert_eq!(nodes(&world, 200), (None, node(1)));
    for (dead, left) in [(0, 1), (1, 0)] {
        world.change(dead, |view| view.state = MemberState::Dead);
        assert_eq!(nodes(&world, 8_000), (None, node(left)));
        world.change(dead, |view| view.state = MemberState::Alive);
    }
}

/// Its prefill node would take it for an evicted conversation, and hold back the next ones.
#[test]
fn a_new_prompt_is_not_known_because_another_node_computes_it() {
    let mut world = World::new(2, Params::default());
    world.role(0, Role::Prefill);
    world.role(1, Role::Decode);
    let names = prompt(1, 0, 8_000);
    let placement = world.prices(&query(&names, 8_000), Policy::KV).place(0, None).unwrap();
    assert!(placement.prefill.is_some() && !placement.is_known());
}

#[test]
fn without_a_decode_role_a_prompt_is_split_only_beside_running_answers() {
    let mut world = World::new(2, Params::default());
    world.role(0, Role::Prefill);
    world.role(1, Role::Auto);
    let names = prompt(1, 0, 8_000);
    let splits = |world: &World| {
        world.prices(&query(&names, 8_000), Policy::KV).place(0, None).unwrap().prefill.is_some()
    };
    assert!(!splits(&world));
    world.load(1, |load| load.running = 20);
    assert!(splits(&world));
}

#[test]
fn labels_taints_and_time_targets_choose_and_refuse() {
    let mut world = World::new(3, Params { later_turns: 0.0, ..Params::default() });
    world.change(0, |view| view.profile.taints = vec!["batch".into()]);
    world.change(1, |view| view.profile.labels = vec!["rack=a".into()]);
    world.change(2, |view| view.contact.site = "edge".into());
    world.load(1, |load| load.decode_ms = 40.0);
    world.load(2, |load| load.prefill_rate = 8_000.0);
    let names = prompt(1, 0, 4_000);
    let to = |needs: Needs| {
        let query = Query { needs: &needs, osl: Some(1), ..query(&names, 4_000) };
        world.prices(&query, Policy::KV).place(0, None).map(|it| it.placed.plan.prefill.node.0[0])
    };
    let require = |label: &str| Needs { require: vec![label.into()], ..Needs::default() };
    let prefer =
        |label: &str, share| Needs { prefer: [(label.into(), share)].into(), ..Needs::default() };
    assert_eq!(to(Needs::default()), Ok(1));
    assert_eq!([require("batch"), require("site=edge")].map(to), [Ok(0), Ok(2)]);
    assert_eq!(
        [prefer("site=edge", 0.5), prefer("rack=a", -0.5), prefer("batch", 0.2)].map(to),
        [Ok(2), Ok(2), Ok(0)]
    );
    assert!(
        matches!(to(require("rack=b")), Err(Refusal::Unsupported(why)) if why.contains("rack=b"))
    );
    let unwanted = prefer("batch", -0.01);
    let query = Query { needs: &unwanted, ..query(&names, 4_000) };
    assert_eq!(
        world.prices(&query, Policy::KV).priced.len(),
        2,
        "avoiding a taint does not lift it"
    );
    assert_eq!(to(Needs { itl_ms: Some(20.0), ..Needs::default() }), Ok(2));
    let impossible = Needs { ttft_ms: Some(5.0), ..Needs::default() };
    assert_eq!(to(impossible.clone()), Ok(1));
    assert!(matches!(to(Needs { refuse: true, ..impossible }), Err(Refusal::TooSlow(_))));
}

#[test]
fn another_site_gets_a_request_only_when_that_saves_more_than_the_hop_and_rates_count_at_once() {
    let mut world = World::new(2, Params::default());
    world.change(1, |view| view.contact.site = "far".into());
    world.path(1, 50.0, 12.5e6);
    let names = prompt(1, 0, 8_000);
    world.cache(1, &names, 8_000);
    assert_eq!([256, 8_000].map(|tokens| world.kv(&names, tokens, 0).0), [0, 1]);
    let cold = prompt(2, 0, 4_000);
    assert_eq!(world.kv(&cold, 4_000, 0).0, 0);
    world.load(0, |load| load.prefill_rate /= 2.0);
    assert_eq!(world.kv(&cold, 4_000, 0).0, 1);
}

#[test]
fn only_usable_nodes_are_chosen() {
    type Change = fn(&mut MemberView);
    let changes: [(Change, &str); 6] = [
        (|view| view.state = MemberState::Suspect, "not heard lately"),
        (|view| view.state = MemberState::Draining, "draining"),
        (|view| view.state = MemberState::Left, "left"),
        (|view| view.state = MemberState::Dead, "dead"),
        (|view| view.engines[0].routing = [2; 32], "serves another model"),
        (|view| view.engines[0].context = 4_000, "prompt exceeds its context"),
    ];
    for (change, why) in changes {
        let mut world = World::new(2, Params::default());
        let names = prompt(1, 0, 4_000);
        world.cache(1, &names, 3_968);
        assert_eq!(world.kv(&names, 4_000, 0).0, 1);
        world.change(1, change);
        for policy in Policy::ALL {
            for seed in 0..8 {
                let placed = world.place(&names, 4_000, policy, seed).unwrap();
                assert_eq!(placed.plan.prefill.node, node(0), "{policy:?}: {why}");
            }
        }
        let query = query(&names, 4_000);
        let explained = world.explain(&query);
        assert!(explained.candidates.iter().any(|c| c.excluded == Some(why)), "{explained:?}");
    }
}

#[test]
fn a_restarted_node_is_not_credited_with_its_former_life() {
    let mut world = World::new(2, Params::default());
    let names = prompt(1, 0, 4_000);
    world.cache(1, &names, 3_968);
    let second = Incarnation { counter: 2, nonce: 5 };
    world.change(1, |view| view.incarnation = second);
    let (_, placed) = world.kv(&names, 4_000, 0);
    assert_eq!(placed.plan.estimate.computed_tokens, 4_000);
    assert_eq!(world.router.stats().pairs, 0);
}

#[test]
fn nobody_to_serve_is_told_apart_from_too_long() {
    let mut world = World::new(1, Params::default());
    let names = prompt(1, 0, 640);
    let other = Query { routing: [9; 32], ..query(&names, 640) };
    let refused = world.prices(&other, Policy::KV).place(0, None).map(|it| it.placed);
    assert_eq!(refused, Err(Refusal::NoTarget { model: "m".into() }));
    let refused = world.place(&names, 131_072, Policy::KV, 0);
    assert_eq!(refused, Err(Refusal::TooLong { tokens: 131_072, limit: 131_072 }));
    let avoid = [node(0)];
    let avoided = Query { avoid: &avoid, ..query(&names, 640) };
    assert!(world.prices(&avoided, Policy::KV).place(0, None).map(|it| it.placed).is_err());
    world.handle(In::Forget { node: node(0), incarnation: FIRST });
    assert!(world.place(&names, 640, Policy::KV, 0).is_err());
}

#[test]
fn round_robin_takes_turns_and_fetches_nothing() {
    let mut world = World::new(3, Params::default());
    let names = prompt(1, 0, 4_000);
    world.cache(1, &names, 3_968);
    let mut seen = Vec::new();
    for seed in 0..6 {
        let placed = world.place(&names, 4_000, policy("round-robin"), seed).unwrap();
        assert!(placed.plan.sources.is_empty());
        seen.push(placed.plan.prefill.node.0[0]);
        drop(world.loads.placed(&placed, &names, world.now));
    }
    assert_eq!(seen[..3], seen[3..]);
    assert_eq!(seen.iter().collect::<BTreeSet<_>>().len(), 3);
}

#[test]
fn the_other_policies_do_what_they_say() {
    let mut world = World::new(4, Params::default());
    for n in 1..4 {
        world.load(n, |load| load.prefill_tokens = 1_000 * u32::from(n));
    }
    let names = prompt(1, 0, 640);
    let spread = |world: &World, policy| {
        let mut nodes: BTreeMap<u8, u32> = BTreeMap::new();
        for seed in 0..400 {
            let placed = world.place(&names, 640, policy, seed).unwrap();
            *nodes.entry(placed.plan.prefill.node.0[0]).or_default() += 1;
        }
        nodes
    };
    assert_eq!(spread(&world, policy("least-loaded")), BTreeMap::from([(0, 400)]));
    let random = spread(&world, policy("random"));
    assert!((0..4).all(|n| (60..140).contains(&random[&n])), "{random:?}");
    let two = spread(&world, policy("power-of-two"));
    assert!(two[&0] > two[&1] && two[&1] > two[&2], "{two:?}");
    assert!(!two.contains_key(&3), "the most loaded loses every pair: {two:?}");
}

#[test]
fn sessions_stay_at_home() {
    let mut world = World::new(4, Params::default());
    let names = prompt(1, 0, 640);
    let mut homes: BTreeMap<String, u8> = BTreeMap::new();
    for n in 0..40 {
        let session = SessionId::new(&format!("s{n}")).unwrap();
        let query = Query { session: Some(&session), ..query(&names, 640) };
        let at = |seed| {
            world
                .prices(&query, policy("session"))
                .place(seed, None)
                .map(|it| it.placed)
                .unwrap()
                .plan
                .prefill
                .node
                .0[0]
        };
        assert_eq!(at(1), at(2));
        homes.insert(format!("s{n}"), at(1));
    }
    assert_eq!(homes.values().collect::<BTreeSet<_>>().len(), 4);
    world.change(3, |view| view.state = MemberState::Dead);
    for (name, home) in &homes {
        let session = SessionId::new(name).unwrap();
        let query = Query { session: Some(&session), ..query(&names, 640) };
        let now =
            world.prices(&query, policy("session")).place(1, None).map(|it| it.placed).unwrap();
        assert!(*home == 3 || now.plan.prefill.node == node(*home), "only the dead one's move");
    }
}

#[test]
fn equals_are_decided_by_the_prefix_and_explained() {
    let world = World::new(4, Params::default());
    let names = prompt(1, 0, 640);
    let by_seed: BTreeSet<u8> = (0..64).map(|seed| world.kv(&names, 640, seed).0).collect();
    let by_name: BTreeSet<u8> = (1..64).map(|n| world.kv(&prompt(n, 0, 640), 640, 0).0).collect();
    assert_eq!((by_seed.len(), by_name.len()), (1, 4));
    for seed in 0..16 {
        let query = query(&names, 640);
        let explained = world.prices(&query, Policy::KV).explain(seed, None);
        let (to, placed) = world.kv(&names, 640, seed);
        let winner = &explained.candidates[explained.winner.unwrap()];
        assert_eq!(winner.node, node(to).to_string());
        assert_eq!(winner.estimate.estimate(), placed.plan.estimate);
        assert_eq!(explained.why, placed.outcome);
        assert_eq!(explained.granules, 10);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// Same inputs and seed, same decision; and the plan is sound.
    #[test]
    fn decisions_are_deterministic_and_sound(
        cached in prop::collection::vec((0u8..5, 0u32..60), 0..10),
        queued in prop::collection::vec(0u32..30_000, 5),
        tokens in 1u32..5_000,
        seed: u64,
    ) {
        let names = prompt(1, 0, 5_000);
        let build = || {
            let mut world = World::new(5, Params::default());
            for (n, tokens) in (0..).zip(&queued) {
                world.load(n, |load| load.prefill_tokens = *tokens);
            }
            for (n, granules) in &cached {
                world.cache(*n, &names, granules * 64 + 64);
            }
            world
        };
        let (a, b) = (build(), build());
        for policy in Policy::ALL {
            let placed = a.place(&names, tokens, policy, seed).unwrap();
            prop_assert_eq!(&placed, &b.place(&names, tokens, policy, seed).unwrap());
            let Estimate { local_tokens, peer_tokens, computed_tokens, .. } = placed.plan.estimate;
            prop_assert_eq!(local_tokens + peer_tokens + computed_tokens, tokens);
            prop_assert!(computed_tokens >= 1);
            let mut end = local_tokens;
            for source in &placed.plan.sources {
                prop_assert_eq!(source.start, end);
                prop_assert!(source.end > source.start && source.node != placed.plan.prefill.node);
                end = source.end;
            }
            // The last holder is asked for up to three blocks beyond what the index knows.
            let known = local_tokens + peer_tokens;
            prop_assert!(end >= known && end - known < 64 && end < tokens.max(known + 1));
            prop_assert!(end == known || end.is_multiple_of(16));
        }
    }
}

/// Twelve conversations return together for each turn. Every engine has their blocks, so a move costs nothing.
#[test]
fn conversations_that_return_together_settle_instead_of_swinging() {
    let mut world = World::new(3, Params::default());
    let prompts: Vec<_> = (1..=12).map(|id| prompt(id, 0, 2_000)).collect();
    (0..3).for_each(|n| prompts.iter().for_each(|names| world.cache(n, names, 1_984)));
    let (mut answers, mut turns) = (BTreeMap::<usize, crate::Answering>::new(), Vec::new());
    for turn in 0..8 {
        answers.split_off(&0).into_values().for_each(|answer| answer.ended(256, world.now));
        let mut homes = Vec::new();
        for (at, names) in prompts.iter().enumerate() {
            // At first the engines get 7, 2 and 3.
            let first = node(u8::from(at >= 7) + u8::from(at >= 9));
            let avoid: Vec<_> = (0..3).map(node).filter(|it| turn < 2 && *it != first).collect();
            let query = Query { avoid: &avoid, ..query(names, 2_000) };
            let placement = world.prices(&query, Policy::KV).place(0, None).unwrap();
            let (flight, _) = world.loads.placed(&placement.placed, names, world.now);
            answers.insert(at, flight.answer(&placement, world.now));
            homes.push(placement.placed.plan.prefill.node.0[0]);
        }
        let counts = [0, 1, 2].map(|n| homes.iter().filter(|home| **home == n).count() as u32);
        for _heartbeat in 0..8 {
            world.now += Span::millis(500);
            for (n, running) in (0..).zip(counts) {
                world.load(n, |load| {
                    (load.running, load.active_blocks) = (running, running * 125);
                    load.decode_ms = 10.0 + running as f32 / 4.0;
                });
            }
        }
        turns.push((counts, homes));
    }
    assert_eq!(turns[1].0, [7, 2, 3]);
    assert!(
        turns[2..].iter().all(|(counts, _)| counts.iter().all(|it| (3..=5).contains(it))),
        "{turns:?}"
    );
    assert_eq!(turns[7], turns[6], "{turns:?}");
}

#[test]
fn late_first_tokens_count_against_an_engine_unless_its_batch_is_full() {
    let late = |running| {
        let mut world = World::new(2, Params::default());
        world.load(1, |load| (load.running, load.seats) = (running, 4));
        let target = view(1).target(report().engine);
        (0..3).for_each(|_| {
            _ = world.loads.answered(target, Span::millis(100), Span::secs(4), world.now);
        });
        world.loads.late_ms(&node(1), world.now)
    };
    assert_eq!([3, 4].map(late), [3_900.0, 0.0]);
}
