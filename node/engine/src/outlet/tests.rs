use super::*;
use protocol::hash::Token;
use tokio::sync::mpsc::channel;

fn item(n: u32) -> StreamItem {
    StreamItem::Tokens(vec![Token(n)])
}

#[test]
fn keeps_order_over_a_full_channel() {
    let (sink, mut reader) = channel(1);
    let (mut outlet, mut delivery) = (Outlet::new(sink), Delivery::new());
    (0..3).for_each(|n| outlet.send(item(n), &mut delivery));
    assert!(!outlet.is_clear());
    for n in 0..3 {
        delivery.send();
        assert_eq!(reader.try_recv().ok(), Some(item(n)));
        assert_eq!(outlet.flush(&mut delivery), n > 0);
    }
    assert!(outlet.is_clear());
}

#[test]
fn a_reader_that_left_frees_what_was_pending() {
    let (sink, reader) = channel(1);
    let (mut outlet, mut delivery) = (Outlet::new(sink), Delivery::new());
    (0..3).for_each(|n| outlet.send(item(n), &mut delivery));
    drop(reader);
    assert!(outlet.is_closed());
    assert!(outlet.flush(&mut delivery));
    assert!(outlet.is_clear());
}

#[tokio::test]
async fn the_items_of_a_step_reach_all_readers_before_any_of_them_runs() {
    let (sinks, mut readers): (Vec<_>, Vec<_>) = (0..300).map(|_| channel(1)).unzip();
    let mut delivery = Delivery::new();
    sinks.into_iter().for_each(|sink| Outlet::new(sink).send(item(1), &mut delivery));
    assert!(readers[0].is_empty());
    delivery.send();
    assert_eq!(readers[0].recv().await, Some(item(1)));
    assert!(readers[1..].iter().all(|reader| reader.len() == 1));
}
