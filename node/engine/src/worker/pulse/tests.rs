use super::*;

#[test]
fn work_that_takes_far_too_long_is_sick_and_rest_never_is() {
    let (pulse, start) = (Pulse::default(), Instant::now());
    let healthy = |seconds| pulse.health(start + Duration::from_secs(seconds)) == Health::Healthy;
    assert!(healthy(1_000));
    pulse.begin(start, Duration::from_millis(10));
    assert!(healthy(5) && !healthy(6));
    pulse.begin(start, Duration::from_secs(2));
    assert!(healthy(20) && !healthy(21));
    pulse.rest();
    assert!(healthy(1_000));
    pulse.die("planted".into());
    assert_eq!(pulse.health(start), Health::Died { reason: "planted".into() });
}
