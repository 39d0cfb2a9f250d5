use super::*;
use crate::actors::dispatch::Mailboxes;
use crate::actors::recorder::recorder;
use crate::clock::Clock;
use crate::cluster::network::Command;
use protocol::event::{MemberState, MemberView};
use protocol::id::{Incarnation, NodeId};
use std::path::Path;
use std::time::Duration;
use tiers::Records;
use tokio::sync::mpsc;
use wiring::Input;

/// The parts of a node that keep records.
struct Part {
    handle: RecordsRef,
    dispatcher: Arc<Dispatcher>,
    network: Option<mpsc::Receiver<Command>>,
    records: Arc<Records>,
}

/// Opens a folder once a thread of before has let go of it.
async fn open(dir: &Path) -> Records {
    let opened = async {
        loop {
            match Records::open(dir) {
                Ok(records) => return records,
                Err(tiers::RecordsError::InUse(_)) => tokio::task::yield_now().await,
                Err(error) => panic!("{error}"),
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(20), opened).await.unwrap()
}

async fn part(n: u8, dir: &Path) -> Part {
    let (records, clock) = (Arc::new(open(dir).await), Clock::start());
    let (commands, network) = mpsc::channel(4096);
    let dispatcher = Arc::new(Dispatcher::new(commands));
    let incarnation = Incarnation { counter: 1, nonce: u64::from(n) << 40 };
    let kept = disk::load(&records, Clock::unix()).unwrap();
    let machine =
        state::State::new(state::Config::new(NodeId([n; 32]), incarnation), clock.now(), kept);
    let writer = disk::Writer::start(records.clone(), dispatcher.clone()).unwrap();
    let state = State::new(Driver::new(machine, clock), writer, dispatcher.clone());
    let (actor, _) = Actor::spawn(None, super::Records, state).await.unwrap();
    dispatcher.connect(Mailboxes {
        frontend: recorder().await.0,
        router_shard: recorder().await.0,
        block_manager: recorder().await.0,
        transfer_agent: recorder().await.0,
        gossip: recorder().await.0,
        records: actor.clone(),
    });
    Part { handle: RecordsRef::new(actor), dispatcher, network: Some(network), records }
}

/// Carries the frames between parts, encoded as on the wire, and makes them members.
fn join(parts: &mut [Part]) {
    let dispatchers: Vec<Arc<Dispatcher>> =
        parts.iter().map(|part| part.dispatcher.clone()).collect();
    for (me, part) in (1u8..).zip(parts) {
        for other in (1..=dispatchers.len() as u8).filter(|other| *other != me) {
            let view = MemberView {
                node: NodeId([other; 32]),
                incarnation: Incarnation { counter: 1, nonce: 0 },
                state: MemberState::Alive,
                peering: Default::default(),
                version: None,
                contact: Default::default(),
                engines: Vec::new(),
                profile: protocol::plan::Profile::default(),
                owed_bytes: 0,
                blocks: [0; 3],
            };
            part.dispatcher.send(Input::State(In::Member(Box::new(view))));
        }
        let (dispatchers, mut network) = (dispatchers.clone(), part.network.take().unwrap());
        tokio::spawn(async move {
            while let Some(command) = network.recv().await {
                let Command::Direct(to, frame) = command else { continue };
                let bytes = protocol::wire::encode(&*frame).unwrap();
                let frame = protocol::wire::decode(&bytes).unwrap();
                dispatchers[usize::from(to.0[0]) - 1].send(wiring::hear(NodeId([me; 32]), frame));
            }
        });
    }
}

async fn stop(part: Part) {
    part.handle.actor.stop_and_wait(None, None).await.unwrap();
}

const KIND: RecordKind = RecordKind::Response;
const HOUR: Span = Span::secs(3600);

fn key(name: u8) -> RecordKey {
    RecordKey { place: [name % 5; 16], name: [name; 16] }
}

#[tokio::test]
async fn three_nodes_keep_each_others_records_on_disk() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let mut parts = Vec::new();
    for (n, dir) in (1u8..).zip(&dirs) {
        parts.push(part(n, dir.path()).await);
    }
    join(&mut parts);
    for name in 0..12u8 {
        let at = &parts[usize::from(name) % 3].handle;
        let value = vec![name; 100_000];
        assert_eq!(at.put(KIND, key(name), value, HOUR, 0).await, Ok(Kept::Safe));
    }
    for name in 0..12u8 {
        for part in &parts {
            let found = part.handle.get(KIND, key(name)).await;
            assert_eq!(found, Ok(Some(vec![name; 100_000])));
        }
    }
    assert_eq!(parts[1].handle.delete(KIND, key(4)).await, Ok(true));
    assert_eq!(parts[2].handle.delete(KIND, key(4)).await, Ok(false));
    assert_eq!(parts[0].handle.get(KIND, key(4)).await, Ok(None));
    assert_eq!(parts[0].handle.get(RecordKind::Session, key(5)).await, Ok(None), "another kind");
    // Two disks at least have each.
    let now = Clock::unix();
    let held: usize = parts.iter().map(|part| disk::load(&part.records, now).unwrap().len()).sum();
    assert!(held >= 24, "{held}");
    futures::future::join_all(parts.into_iter().map(stop)).await;
}

#[tokio::test]
async fn a_node_alone_finds_its_records_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    {
        let part = part(1, dir.path()).await;
        let long = vec![7; VALUE_MAX + 1];
        let refused = part.handle.put(KIND, key(1), long.clone(), HOUR, 0).await;
        assert_eq!(refused, Err(StateError::TooLong(VALUE_MAX + 1)));
        let kept = part.handle.put(KIND, key(1), long[1..].to_vec(), HOUR, 0).await;
        assert_eq!(kept, Ok(Kept::Safe));
        assert_eq!(part.handle.put(KIND, key(2), vec![2], HOUR, 0).await, Ok(Kept::Safe));
        assert_eq!(part.handle.delete(KIND, key(2)).await, Ok(true));
        stop(part).await;
    }
    let part = part(2, dir.path()).await;
    assert_eq!(part.handle.get(KIND, key(1)).await, Ok(Some(vec![7; VALUE_MAX])));
    assert_eq!(part.handle.get(KIND, key(2)).await, Ok(None));
    stop(part).await;
}
