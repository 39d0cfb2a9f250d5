use super::*;
use std::future::pending;
use std::sync::atomic::{AtomicU32, Ordering};
use tokio::sync::Notify;

#[tokio::test(start_paused = true)]
async fn a_job_that_can_be_restarted_survives_its_panics() {
    let (jobs, part) = (Jobs::default(), Arc::new((AtomicU32::new(0), Notify::new())));
    jobs.keep_running("sweep", &part, |part| async move {
        assert!(part.0.fetch_add(1, Ordering::Relaxed) >= 2, "as planned");
        part.1.notify_one();
        pending::<()>().await;
    });
    part.1.notified().await;
    assert_eq!(jobs.list(), [("sweep".to_owned(), 2)].into());
    assert!(!jobs.stop().is_cancelled());
}

#[tokio::test]
async fn any_other_job_that_panics_stops_the_node_and_is_named() {
    let jobs = Jobs::default();
    jobs.run("network", async { panic!("as planned") });
    jobs.stop().cancelled().await;
    assert_eq!(jobs.outcome().unwrap_err().message(), "the job network of this node panicked");
}

#[tokio::test(start_paused = true)]
async fn a_slow_stop_names_what_is_late() {
    let jobs = Jobs::default();
    jobs.run("usage", pending());
    jobs.run_to_end("http", pending());
    (0..2).for_each(|_| jobs.request(pending()));
    jobs.request(tokio::time::sleep(Duration::from_secs(1)));
    jobs.stop().cancel();
    assert_eq!(jobs.finish(Duration::from_secs(5)).await, ["http", "2 requests"]);
}
