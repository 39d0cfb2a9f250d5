use super::*;
use serde_json::Value;

#[tokio::test]
async fn events_that_came_too_fast_are_counted_in_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let records = Arc::new(Records::open(dir.path()).unwrap());
    let (sender, events) = broadcast::channel(4);
    for number in 0..10 {
        sender.send(Arc::new((UNIX_EPOCH, json!({ "event": "pin", "number": number })))).unwrap();
    }
    let audit = Audit::start(dir.path().join("audit"), records, TRIM_EVERY, events).unwrap();
    let page = audit.page(None).await.unwrap();
    let mut check = Check::default();
    page.lines.iter().for_each(|line| check.line(line).unwrap());
    check.end(Some(&page.head)).unwrap();
    let entries: Vec<Value> =
        page.lines.iter().map(|it| serde_json::from_str(it).unwrap()).collect();
    let numbers: Vec<_> = entries.iter().filter_map(|it| it["number"].as_u64()).collect();
    assert_eq!(numbers, [6, 7, 8, 9]);
    assert_eq!((&entries[4]["event"], &entries[4]["entries"]), (&json!("audit_lost"), &json!(6)));
}
