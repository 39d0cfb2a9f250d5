//! Large fetches on connections of their own: real sockets, and the real threads.

use crate::fetch::{fetch, fetch_until, op, verified};
use crate::world::{BLOCK, Cluster, Node, soon, until};
use protocol::op::Fetched;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use transfer::{BulkConfig, BulkStats, Carrier, TransferConfig};

const BLOCKS: u8 = 60;

fn config(cluster: &Cluster, seed: u8, plain: bool) -> TransferConfig {
    let bulk = BulkConfig { connections: 4, plain, rdma: None };
    TransferConfig { bulk, workers: transfer::workers().unwrap(), ..cluster.config(seed) }
}

/// A reader, and a holder of all blocks.
fn pair(cluster: &Cluster, plain: bool) -> (Node, Node) {
    let [reader, holder] = [2, 3].map(|seed| cluster.node_with(config(cluster, seed, plain)));
    (0..BLOCKS).for_each(|n| drop(holder.hold(n)));
    (reader, holder)
}

fn all() -> Vec<u8> {
    (0..BLOCKS).collect()
}

fn stats(reader: &Node) -> BulkStats {
    reader.transfer.paths().remove(0).bulk.unwrap_or_default()
}

fn are_equal(a: &Node, b: &Node) -> bool {
    (0..BLOCKS.into())
        .all(|n| a.host.pool.reader(n, 1).unwrap()[..] == b.host.pool.reader(n, 1).unwrap()[..])
}

/// Stands between readers and a holder's TCP port. UDP does not get through it.
#[derive(Default)]
struct Proxy {
    /// What the holder has sent.
    seen: Mutex<Vec<u8>>,
    /// So many connections are cut in the middle of the next blocks.
    cuts: AtomicUsize,
    pause: Duration,
}

impl Proxy {
    /// Returns its cluster address.
    async fn start(self: &Arc<Self>, holder: SocketAddr) -> SocketAddr {
        let (listener, proxy) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::clone(self));
        let own = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((reader, _)) = listener.accept().await {
                let holder = TcpStream::connect(transfer::tls_addr(holder).unwrap()).await.unwrap();
                tokio::spawn(Arc::clone(&proxy).relay(reader, holder));
            }
        });
        SocketAddr::new(own.ip(), own.port() - 1)
    }

    async fn relay(self: Arc<Self>, mut reader: TcpStream, mut holder: TcpStream) {
        let ((mut asks, mut to_reader), (mut answers, mut to_holder)) =
            (reader.split(), holder.split());
        let down = async {
            let mut bytes = vec![0; 64 << 10];
            while let Ok(count @ 1..) = answers.read(&mut bytes).await {
                let cut = |left: usize| left.checked_sub(1).filter(|_| count == bytes.len());
                if self.cuts.fetch_update(Ordering::SeqCst, Ordering::SeqCst, cut).is_ok() {
                    return;
                }
                self.seen.lock().unwrap().extend(&bytes[..count]);
                if !self.pause.is_zero() {
                    tokio::time::sleep(self.pause).await;
                }
                let _ = to_reader.write_all(&bytes[..count]).await;
            }
        };
        tokio::select! {
            biased;
            () = down => {}
            _ = tokio::io::copy(&mut asks, &mut to_holder) => {}
        }
    }
}

/// Makes all bulk connections, to `addr`.
async fn connect(reader: &Node, holder: &Node, addr: SocketAddr) {
    reader.transfer.warm(holder.id, &[holder.addr]).await.unwrap();
    reader.transfer.measure(holder.id, &[addr]).await.unwrap();
}

#[tokio::test]
async fn a_large_fetch_makes_its_connections_and_a_small_one_none() {
    let (a, b) = pair(&Cluster::new(1), false);
    assert!(verified(&fetch(&a, &b, &[0, 1]).await));
    assert_eq!(a.transfer.paths()[0].bulk, None);
    assert!(verified(&fetch(&a, &b, &all()).await) && are_equal(&a, &b));
    until(|| stats(&a).connections == 4).await;
    let asked = b.host.asked.load(Ordering::SeqCst);
    assert!(verified(&fetch(&a, &b, &all()).await));
    assert_eq!(b.host.asked.load(Ordering::SeqCst) - asked, 4, "a batch for each");
    assert_eq!((stats(&a).carrier, stats(&a).why), (Some(Carrier::Encrypted), None));
    until(|| b.host.open_leases.load(Ordering::SeqCst) == 0).await;
}

#[tokio::test]
async fn bytes_are_plain_only_if_both_nodes_of_one_site_allow_it() {
    for (reader, holder, site) in
        [(true, true, ""), (true, false, ""), (false, true, ""), (true, true, "far")]
    {
        let (cluster, proxy) = (Cluster::new(1), Arc::<Proxy>::default());
        let mut far = config(&cluster, 3, holder);
        far.hello.contact.site = site.into();
        let (a, b) = (cluster.node_with(config(&cluster, 2, reader)), cluster.node_with(far));
        let (bytes, addr) = (b.hold(0).1, proxy.start(b.addr).await);
        connect(&a, &b, addr).await;
        proxy.seen.lock().unwrap().clear();
        assert!(verified(&fetch_until(&a, b.id, addr, &[0], soon()).await));
        let (seen, plain) = (proxy.seen.lock().unwrap(), reader && holder && site.is_empty());
        assert_eq!((seen.len() > BLOCK, seen.ends_with(&bytes)), (true, plain));
        assert_eq!(
            stats(&a).carrier,
            Some(if plain { Carrier::Plain } else { Carrier::Encrypted })
        );
        assert_eq!(
            stats(&a).why.is_some_and(|why| why.contains("transfer.plain_tcp")),
            reader && !holder
        );
    }
}

#[tokio::test]
async fn each_block_of_a_batch_is_judged_by_itself() {
    for plain in [false, true] {
        let (a, b) = pair(&Cluster::new(1), plain);
        connect(&a, &b, b.addr).await;
        b.host.pool.writer(1, 1).unwrap()[BLOCK - 1] ^= 1;
        a.host.pool.writer(2, 2).unwrap().fill(9);
        let fetched = fetch(&a, &b, &[0, 1, 2, BLOCKS, 4]).await;
        assert_eq!(fetched[1..4], [Fetched::Corrupt, Fetched::Failed, Fetched::Absent]);
        assert!(verified(&fetched[..1]) && verified(&fetched[4..]));
        assert!(a.host.pool.reader(2, 2).unwrap().iter().all(|byte| *byte == 9));
        assert!(a.transfer.paths()[0].quarantined_ms.is_some());
    }
}

#[tokio::test]
async fn connections_that_break_lose_no_block() {
    for cuts in [1, usize::MAX] {
        let ((a, b), proxy) = (pair(&Cluster::new(1), false), Arc::<Proxy>::default());
        let addr = proxy.start(b.addr).await;
        connect(&a, &b, addr).await;
        proxy.cuts.store(cuts, Ordering::SeqCst);
        assert!(verified(&fetch_until(&a, b.id, addr, &all(), soon()).await) && are_equal(&a, &b));
        assert!(proxy.cuts.load(Ordering::SeqCst) < cuts);
        assert_eq!(a.transfer.paths()[0].failures, 0);
        until(|| b.host.open_leases.load(Ordering::SeqCst) == 0).await;
    }
}

#[tokio::test]
async fn without_the_tcp_port_blocks_go_over_quic_and_the_remedy_is_told() {
    let (a, b) = pair(&Cluster::new(1), false);
    a.transfer.warm(b.id, &[b.addr]).await.unwrap();
    // It accepts nobody.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let addr = SocketAddr::new(b.addr.ip(), closed.local_addr().unwrap().port() - 1);
    assert!(verified(&fetch_until(&a, b.id, addr, &all(), soon()).await));
    until(|| stats(&a).why.is_some_and(|why| why.contains("open the TCP port"))).await;
    assert_eq!((stats(&a).carrier, a.transfer.paths()[0].failures), (None, 0));
}

#[tokio::test]
async fn of_several_addresses_the_fastest_is_used() {
    let (a, b) = pair(&Cluster::new(1), false);
    let slow = Arc::new(Proxy { pause: Duration::from_millis(50), ..Proxy::default() })
        .start(b.addr)
        .await;
    for addrs in [[slow, b.addr], [b.addr, slow]] {
        a.transfer.warm(b.id, &[b.addr]).await.unwrap();
        a.transfer.measure(b.id, &addrs).await.unwrap();
        assert_eq!(stats(&a).address, Some(b.addr));
    }
}

#[tokio::test]
async fn when_a_fetch_is_dropped_its_slots_are_free_at_once() {
    let (a, b) = pair(&Cluster::new(1), false);
    let mut interrupted = 0;
    for round in 0..40 {
        let (progress, mut seen) = mpsc::channel(BLOCKS.into());
        let (addrs, pool) = ([b.addr], Arc::clone(&a.host.pool));
        tokio::select! {
            biased;
            _ = async { for _ in 0..=round { seen.recv().await; } } => interrupted += 1,
            _ = a.transfer.fetch(op(b.id, &all()), &addrs, pool, soon(), progress) => {}
        }
        assert!((0..BLOCKS).all(|n| a.host.pool.writer(n.into(), 1).is_ok()), "round {round}");
    }
    assert!(interrupted > 0);
    until(|| b.host.open_leases.load(Ordering::SeqCst) == 0).await;
    assert!(verified(&fetch(&a, &b, &all()).await) && are_equal(&a, &b));
}

#[tokio::test]
async fn a_former_member_gets_nothing_on_its_connections_or_on_new_ones() {
    let cluster = Cluster::new(1);
    let (a, b) = pair(&cluster, true);
    connect(&a, &b, b.addr).await;
    cluster.expel(a.id);
    assert!(fetch(&a, &b, &all()).await.iter().all(|it| *it == Fetched::Failed));
    assert!(a.transfer.measure(b.id, &[b.addr]).await.is_err());
    assert_eq!((b.host.asked.load(Ordering::SeqCst), stats(&a).connections), (0, 0));
}

#[tokio::test]
async fn requests_go_on_while_blocks_hang_and_a_disconnect_ends_those() {
    let (a, b) = pair(&Cluster::new(1), false);
    connect(&a, &b, b.addr).await;
    b.host.mute.store(true, Ordering::SeqCst);
    let meanwhile = async {
        until(|| b.host.asked.load(Ordering::SeqCst) == 4).await;
        assert_eq!(crate::weather::stream(&a, &b, 100).await, 100);
        a.transfer.disconnect(&b.id);
    };
    let (blocks, never) = (all(), soon() + Duration::from_secs(3600));
    let (fetched, ()) = tokio::join!(fetch_until(&a, b.id, b.addr, &blocks, never), meanwhile);
    assert!(fetched.iter().all(|it| *it == Fetched::Failed));
}
