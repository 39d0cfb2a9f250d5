use super::*;

/// The effects of a drain of at most 20 s, each with its time in ms. Records are handed over at once if `peers`.
fn effects(peers: bool, mut at: impl FnMut(u64, &mut Drain) -> Work) -> Vec<(u64, String)> {
    let (mut drain, mut all) = (Drain::new(Time::ZERO, Span::secs(20)), Vec::new());
    loop {
        let (now, mut out) = (drain.deadline(), Vec::new());
        let ms = now.0 / 1_000_000;
        let work = at(ms, &mut drain);
        drain.tick(now, work, &mut out);
        if peers {
            drain.handed_over(now, &mut out);
        }
        all.extend(out.iter().map(|effect| (ms, format!("{effect:?}"))));
        if matches!(out.last(), Some(Out::Stop)) {
            return all;
        }
    }
}

fn list(effects: &[(u64, &str)]) -> Vec<(u64, String)> {
    effects.iter().map(|(ms, effect)| (*ms, (*effect).to_owned())).collect()
}

const RECORDS: &str = "Send(State(Leave))";
const GOODBYE: &str = "Send(Gossip(Leave))";

#[test]
fn a_node_stops_when_peers_have_read_its_blocks() {
    let work = |ms, _: &mut Drain| Work {
        attempts: u64::from(ms < 1000),
        owed_bytes: u64::from((1200..=2000).contains(&ms)),
        ..Work::default()
    };
    assert_eq!(
        effects(true, work),
        list(&[(1000, "CloseListener"), (2500, RECORDS), (2500, GOODBYE), (2800, "Stop")])
    );
}

#[test]
fn requests_and_peers_that_never_finish_hold_a_node_for_a_limited_time() {
    assert_eq!(
        effects(false, |_, _| Work { earlier: 2, ..Work::default() }),
        list(&[
            (5000, "CloseListener"),
            (10_000, "CloseIdle"),
            (20_000, "Unfinished(2)"),
            (20_000, RECORDS),
            (23_000, "NotHandedOver"),
            (23_000, GOODBYE),
            (23_300, "Stop"),
        ])
    );
}

#[test]
fn a_node_in_a_hurry_still_hands_over_and_withdraws() {
    let work = |ms, drain: &mut Drain| {
        if ms == 100 {
            drain.hurry();
            drain.withdraw();
        }
        Work { attempts: 1, ..Work::default() }
    };
    assert_eq!(
        effects(true, work)[2..],
        list(&[
            (120, "Unfinished(1)"),
            (120, RECORDS),
            (120, "Send(Gossip(Withdraw))"),
            (120, GOODBYE),
            (420, "Stop"),
        ])
    );
}
