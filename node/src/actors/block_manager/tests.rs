use super::*;
use crate::actors::recorder::recorder;
use protocol::op::OpId;

fn grant(lease: u64) -> Delivery {
    Delivery::Granted(Grant::new(LeaseId(lease), vec![]))
}

fn read(read: u64) -> Delivery {
    Delivery::ReadGranted { read: ReadId(read), blocks: vec![] }
}

fn expect<K: Ord, T>(
    callers: &mut BTreeMap<K, oneshot::Sender<T>>,
    key: K,
) -> oneshot::Receiver<T> {
    let (caller, answer) = oneshot::channel();
    callers.insert(key, caller);
    answer
}

#[test]
fn answers_reach_those_who_wait() {
    let mut callers = Callers::default();
    let [mut first, mut second] = [1, 2].map(|lease| expect(&mut callers.leases, LeaseId(lease)));
    let mut blocks = expect(&mut callers.reads, ReadId(5));
    for answer in [Delivery::Refused(LeaseId(2), Refusal::Gone), grant(1), read(5)] {
        assert!(callers.answer(answer).is_none(), "nothing to take back");
    }
    assert_eq!(first.try_recv().unwrap().unwrap().lease, LeaseId(1));
    assert_eq!(second.try_recv().unwrap().unwrap_err(), Refusal::Gone);
    assert!(blocks.try_recv().unwrap().is_empty());
    assert!(callers.leases.is_empty() && callers.reads.is_empty());
}

#[test]
fn a_late_read_is_given_back_and_a_released_lease_is_not_released_again() {
    let mut callers = Callers::default();
    assert!(callers.answer(grant(1)).is_none());
    drop(expect(&mut callers.reads, ReadId(3)));
    assert!(matches!(callers.answer(read(3)), Some(In::ReadDone(ReadId(3)))));
}

#[tokio::test]
async fn a_tiers_events_arrive_in_order_until_it_ends() {
    let events = [
        DiskEvent::Written { op: OpId(1), durable: true },
        DiskEvent::Read { op: OpId(2), result: DiskRead::Corrupt },
        DiskEvent::Quarantined { reason: "EIO".into() },
        DiskEvent::Found(Vec::new()),
    ];
    let ((actor, mut messages), (tier, told)) = (recorder().await, mpsc::unbounded_channel());
    events.iter().for_each(|event| tier.send(event.clone()).unwrap());
    drop(tier);
    BlockManagerRef(actor).follow_disk(StorageId(1), told).await;
    for expected in events {
        let message = messages.recv().await;
        assert!(
            matches!(message, Some(Message::Input(In::Disk(StorageId(1), event), _)) if event == expected)
        );
    }
}
