use super::Throttle;
use std::time::{Duration, Instant};

#[test]
fn pieces_follow_each_other_at_the_rate() {
    let throttle = Throttle::new(1000);
    let now = Instant::now();
    assert_eq!(throttle.reserve(now, 500), now, "the first goes at once");
    assert_eq!(throttle.reserve(now, 250), now + Duration::from_millis(500));
    assert_eq!(throttle.reserve(now, 1), now + Duration::from_millis(750));
}

#[test]
fn idle_time_is_not_saved_up() {
    let throttle = Throttle::new(1000);
    let now = Instant::now();
    throttle.reserve(now, 1000);
    let later = now + Duration::from_secs(60);
    assert_eq!(throttle.reserve(later, 1000), later);
    assert_eq!(throttle.reserve(later, 1000), later + Duration::from_secs(1));
}

#[test]
fn a_coarse_timer_does_not_lower_the_rate() {
    let (throttle, began) = (Throttle::new(500_000_000), Instant::now());
    let mut now = began;
    for _ in 0..10_000 {
        let start = throttle.reserve(now, 50_000);
        if start > now {
            now = start + Duration::from_millis(2);
        }
    }
    let took = (now - began).as_millis();
    assert!((997..=1003).contains(&took), "500 MB took {took} ms");
}
