use super::*;
use crate::actors::machine::Message;
use crate::actors::messages::BlockMessage;
use crate::actors::recorder::recorder;
use crate::clock::Clock;
use protocol::block::{BlockKey, Generation, SlotId, SlotRef, StorageId};
use protocol::hash::PrefixHash;
use protocol::id::NodeId;
use protocol::op::LeaseId;
use protocol::time::{Span, Time};
use std::time::Duration;

/// Stands for a fetch's writes. When they end it tells the block manager, as `Released` with the fetch's number.
struct Writing(BlockManagerRef, OpId);

impl Drop for Writing {
    fn drop(&mut self) {
        self.0.send(In::Released(LeaseId(self.1.0)));
    }
}

struct Bench {
    clock: Clock,
    fetches: Fetches,
    mailbox: mpsc::UnboundedReceiver<BlockMessage>,
    received: Vec<BlockMessage>,
}

async fn bench() -> Bench {
    let (actor, mailbox) = recorder().await;
    let fetches = Fetches::new(BlockManagerRef(actor), Jobs::default(), |_, _| {});
    Bench { clock: Clock::start(), fetches, mailbox, received: Vec::new() }
}

impl Bench {
    /// A peer answers one block every 100 ms; node 9 answers none.
    fn start(&mut self, op: u64, from: u8, blocks: u32, within: Span) {
        let place = |n: u32| {
            let key = BlockKey { prefix: PrefixHash(n.into()), storage: StorageId(1) };
            (key, SlotRef { slot: SlotId(n), generation: Generation(1) })
        };
        let deadline: Time = self.clock.now() + within;
        let op = FetchOp {
            op: OpId(op),
            from: NodeId([from; 32]),
            blocks: (0..blocks).map(place).collect(),
            block_bytes: 1,
            deadline,
        };
        let (writing, deadline) =
            (Writing(self.fetches.block_manager.clone(), op.op), self.clock.instant(deadline));
        self.fetches.start(
            op,
            |_| true,
            move |op, progress| async move {
                let _writing = writing;
                let answering = async {
                    for index in 0..op.blocks.len() {
                        pass(100).await;
                        if op.from == NodeId([9; 32]) {
                            std::future::pending::<()>().await;
                        }
                        let _ = progress.send((index, Fetched::Absent)).await;
                    }
                };
                let _ = tokio::time::timeout_at(deadline.into(), answering).await;
            },
        );
    }

    fn cancel(&self, op: u64) {
        self.fetches.cancel(OpId(op));
    }

    /// Indices told of an operation, and whether its end was told: once, last, and after its writes ended.
    fn told(&mut self, op: u64) -> (Vec<usize>, bool) {
        self.received.extend(std::iter::from_fn(|| self.mailbox.try_recv().ok()));
        let (mut blocks, mut writes, mut ended) = (Vec::new(), true, false);
        for message in &self.received {
            match message {
                Message::Input(In::Fetched { op: of, index, .. }, _) if of.0 == op => {
                    assert!(!ended, "a block after the end");
                    blocks.push(*index);
                }
                Message::Input(In::Released(of), _) if of.0 == op => writes = false,
                Message::Input(In::FetchEnded { op: of }, _) if of.0 == op => {
                    assert!(!ended && !writes, "two ends, or one before its writes ended");
                    ended = true;
                }
                _ => {}
            }
        }
        (blocks, ended)
    }
}

async fn pass(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

#[tokio::test(start_paused = true)]
async fn blocks_are_told_as_they_arrive_and_the_end_last() {
    let mut bench = bench().await;
    bench.start(1, 1, 3, Span::secs(10));
    pass(150).await;
    assert_eq!(bench.told(1), (vec![0], false));
    pass(100).await;
    assert_eq!(bench.told(1), (vec![0, 1], false));
    pass(100).await;
    assert_eq!(bench.told(1), (vec![0, 1, 2], true));
}

#[tokio::test(start_paused = true)]
async fn the_deadline_is_kept_on_the_nodes_clock() {
    let mut bench = bench().await;
    pass(5000).await;
    bench.start(1, 1, 10, Span::millis(450));
    pass(449).await;
    assert_eq!(bench.told(1), (vec![0, 1, 2, 3], false));
    pass(3).await;
    assert_eq!(bench.told(1), (vec![0, 1, 2, 3], true));
    bench.start(2, 9, 1, Span::millis(300));
    pass(303).await;
    assert_eq!(bench.told(2), (vec![], true), "a silent peer ends too");
}

#[tokio::test(start_paused = true)]
async fn a_cancel_reaches_its_fetch_and_no_other() {
    let mut bench = bench().await;
    bench.start(1, 9, 4, Span::secs(100));
    bench.start(2, 1, 4, Span::secs(100));
    pass(150).await;
    bench.cancel(1);
    bench.cancel(77);
    pass(1).await;
    assert_eq!(bench.told(1), (vec![], true));
    assert_eq!(bench.told(2), (vec![0], false));
    bench.cancel(1);
    pass(300).await;
    assert_eq!(bench.told(2), (vec![0, 1, 2, 3], true));
    assert_eq!(bench.told(1), (vec![], true), "a late cancel is ignored");
}

#[tokio::test(start_paused = true)]
async fn stopping_the_node_ends_all_fetches() {
    let mut bench = bench().await;
    for op in 0..5 {
        bench.start(op, if op == 0 { 1 } else { 9 }, 50, Span::secs(100));
    }
    pass(120).await;
    bench.fetches.jobs.stop().cancel();
    assert!(bench.fetches.jobs.finish(Duration::from_secs(1)).await.is_empty());
    pass(1).await;
    assert_eq!(bench.told(0), (vec![0], true));
    assert!((1..5).all(|op| bench.told(op) == (vec![], true)));
}
