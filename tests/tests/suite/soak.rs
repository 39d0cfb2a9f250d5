//! A short soak; `dynamo-crash --soak` runs it for long enough to judge growth.

use crate::kit::binary;
use load::soak::{SoakOptions, Verdict, soak};
use std::time::Duration;

#[tokio::test]
async fn a_short_soak_does_everything_and_usage_is_what_its_clients_saw() {
    let period = Duration::from_secs(4);
    let options = SoakOptions { binary: binary(), periods: 2, period, rate: 30, seed: 1 };
    let report = soak(&options, &mut |line| eprintln!("{line}")).await.unwrap();
    assert_eq!(report.verdict, Verdict::TooShort, "{report}");
    // The 80 sessions have three turns each, and eight are cancelled in each way.
    let actions = [
        ("cancels", 8),
        ("chat", 60),
        ("early cancels", 8),
        ("engines replaced", 2),
        ("kills", 2),
        ("messages", 60),
        ("pins", 4),
        ("purges", 2),
        ("reloads", 4),
        ("responses deleted", 2),
        ("stored responses", 120),
        ("tenant changes", 2),
        ("unpins", 2),
    ];
    assert_eq!(report.actions, actions.into());
    assert!((248..=256).contains(&report.counted), "{report}");
    assert_eq!(report.samples.len(), 2);
    for sample in report.samples {
        assert!(sample.rss_bytes > 0 && sample.open_files > 0 && sample.threads > 0, "{sample}");
    }
}
