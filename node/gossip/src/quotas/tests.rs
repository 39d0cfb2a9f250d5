use super::*;
use proptest::prelude::*;

const REPORT_EVERY_MS: u64 = 100;

fn at(ms: u64) -> Time {
    Time::ZERO + Span::millis(ms)
}

fn admit(node: &mut Quotas, ms: u64, limits: Amounts<Option<u64>>) -> Result<(), Span> {
    let standings = node.admit(at(ms), &TenantId::local(), limits);
    standings.iter().flatten().filter_map(|it| it.retry_after).max().map_or(Ok(()), Err)
}

fn tell_all(nodes: &mut [Quotas], ms: u64) {
    for from in 0..nodes.len() {
        let report = nodes[from].report(at(ms));
        for to in (0..nodes.len()).filter(|to| *to != from) {
            let sender = Teller::Node(NodeId([from as u8; 32]), Incarnation::default());
            nodes[to].hear(at(ms), &sender, report.clone());
        }
    }
}

proptest! {
    #[test]
    fn no_minute_exceeds_the_quota_by_more_than_what_other_nodes_admit_between_two_reports(
        limit in 1..40u64,
        arrivals in prop::collection::vec((0..5usize, 0..1500u64), 1..300),
    ) {
        let mut nodes: Vec<Quotas> = (0..5).map(|_| Quotas::default()).collect();
        let (mut now, mut admitted) = (0, Vec::new());
        for (node, pause) in arrivals {
            if (now + pause) / REPORT_EVERY_MS > now / REPORT_EVERY_MS {
                tell_all(&mut nodes, (now + pause) / REPORT_EVERY_MS * REPORT_EVERY_MS);
            }
            now += pause;
            let within = |ms: u64| admitted.iter().filter(|(_, then)| now < then + ms).count() as u64;
            let untold = admitted.iter().filter(|(by, then)| *by != node && then / REPORT_EVERY_MS == now / REPORT_EVERY_MS);
            match admit(&mut nodes[node], now, [Some(limit), None, None, None]) {
                Ok(()) => {
                    prop_assert!(within(60_000) - (untold.count() as u64) < limit);
                    admitted.push((node, now));
                }
                Err(_) => prop_assert!(within(65_000) >= limit, "refused with quota left"),
            }
        }
    }
}

#[test]
fn a_client_that_waits_as_it_is_told_is_served() {
    let (mut nodes, limits) =
        ([Quotas::default(), Quotas::default()], [None, None, Some(100), None]);
    for ms in [0, 20_000] {
        assert_eq!(admit(&mut nodes[0], ms, limits), Ok(()));
        nodes[0].charge(at(ms), &TenantId::local(), 5000, 70);
    }
    tell_all(&mut nodes, 21_000);
    assert_eq!(admit(&mut nodes[1], 30_000, limits), Err(Span::secs(30)));
    assert_eq!(admit(&mut nodes[1], 60_000, limits), Ok(()));
}

#[test]
fn running_requests_count_until_they_end_or_their_node_falls_silent() {
    let (mut nodes, limits) = ([Quotas::default(), Quotas::default()], [None, None, None, Some(1)]);
    assert_eq!(admit(&mut nodes[0], 0, limits), Ok(()));
    for ms in (0..=90_000).step_by(1000) {
        tell_all(&mut nodes, ms);
        assert!(nodes.iter_mut().all(|node| admit(node, ms, limits).is_err()));
    }
    assert_eq!(admit(&mut nodes[1], 93_000, limits), Ok(()));
    nodes.iter_mut().for_each(|node| node.release(&TenantId::local()));
    [94_000, 160_000, 230_000].into_iter().for_each(|ms| tell_all(&mut nodes, ms));
    assert!(nodes.iter().all(Quotas::is_empty));
}

#[test]
fn a_site_tells_its_own_sum_and_not_what_it_has_heard_of_others() {
    let (limits, site) = ([Some(3), None, None, None], |name: &str| Teller::Site(name.into()));
    let (mut here, mut there) = ([Quotas::default(), Quotas::default()], Quotas::default());
    here.iter_mut().for_each(|node| assert_eq!(admit(node, 0, limits), Ok(())));
    tell_all(&mut here, 100);
    for ms in [1000, 2000] {
        there.hear(at(ms), &site("here"), here[0].of_site(at(ms)));
        here[0].hear(at(ms), &site("there"), there.of_site(at(ms)));
    }
    assert_eq!(there.of_site(at(2000)), []);
    assert_eq!(admit(&mut there, 2000, limits), Ok(()));
    assert_eq!(admit(&mut there, 2000, limits), Err(Span::secs(58)));
}
