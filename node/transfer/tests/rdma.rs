//! Blocks over Soft-RoCE, in the virtual machine of `./dev test rdma`. The holder has rxe0 and the reader rxe1,
//! at the two ends of one cable. TCP and QUIC go over loopback, so they outlive what is done to the cable.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::expect_used)] // tests with real time
#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

#[allow(dead_code)]
#[path = "wire/net.rs"]
mod net;
#[allow(dead_code)]
#[path = "wire/world.rs"]
mod world;

use protocol::op::{FetchOp, Fetched, OpId};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use transfer::{BulkConfig, BulkStats, Carrier, RdmaConfig, TransferConfig};
use world::{BLOCK, Cluster, Node, key, slot, until};

const BLOCKS: u8 = 20;
const PATIENCE: Duration = Duration::from_secs(50);

fn shell(command: &str) {
    assert!(std::path::Path::new("/sys/class/infiniband/rxe2").exists(), "run `./dev test rdma`");
    assert!(
        std::process::Command::new("sh").args(["-c", command]).status().unwrap().success(),
        "{command}"
    );
}

/// Replaces what the cable does to the holder's packets, and keeps those that wait in it.
fn cable(netem: &str) {
    shell(&format!("tc qdisc replace dev veth0 root netem limit 10000 {netem}"));
}

fn cable_count(name: &str) -> usize {
    std::fs::read_to_string(format!("/sys/class/net/veth0/statistics/{name}"))
        .unwrap()
        .trim()
        .parse()
        .unwrap()
}

fn node(cluster: &Cluster, seed: u8, device: &str) -> Node {
    let rdma = Some(RdmaConfig { devices: vec![device.into()], ..RdmaConfig::default() });
    let (bulk, workers) =
        (BulkConfig { connections: 2, plain: false, rdma }, transfer::workers().unwrap());
    let mut config = TransferConfig { bulk, workers, ..cluster.config(seed) };
    config.limits.connect = Duration::from_secs(20);
    let node = cluster.node_with(config);
    node.host.pool.populate(0..BLOCKS.into()).unwrap();
    node.transfer.register(&[Arc::clone(&node.host.pool)]);
    node
}

struct Pair {
    reader: Node,
    holder: Node,
}

impl Pair {
    fn new(reader: &str) -> Self {
        shell(
            "tc qdisc del dev veth0 root 2>/dev/null; ip link set veth0 mtu 9000 && ip link set veth1 mtu 9000",
        );
        let cluster = Cluster::new(1);
        let (reader, holder) = (node(&cluster, 2, reader), node(&cluster, 3, "rxe0"));
        (0..BLOCKS).for_each(|n| drop(holder.hold(n)));
        Self { reader, holder }
    }

    async fn connected() -> Self {
        let pair = Self::new("rxe1");
        assert_eq!(pair.connect().await, (Some(Carrier::Rdma), None));
        pair
    }

    async fn connect(&self) -> (Option<Carrier>, Option<String>) {
        let Self { reader, holder } = self;
        reader.transfer.warm(holder.id, &[holder.addr]).await.unwrap();
        reader.transfer.measure(holder.id, &[holder.addr]).await.unwrap();
        self.path()
    }

    fn path(&self) -> (Option<Carrier>, Option<String>) {
        let BulkStats { carrier, why, .. } = self.reader.transfer.paths().remove(0).bulk.unwrap();
        (carrier, why)
    }

    /// Fetches all blocks; returns how many were verified.
    async fn fetch(&self, within: Duration) -> usize {
        let Self { reader, holder } = self;
        let blocks = (0..BLOCKS).map(|n| (key(n), slot(n, 1))).collect();
        let deadline = protocol::time::Time::ZERO;
        let op =
            FetchOp { op: OpId(1), from: holder.id, blocks, block_bytes: BLOCK as u64, deadline };
        let (pool, (progress, _seen)) = (Arc::clone(&reader.host.pool), mpsc::channel(64));
        let fetched = reader
            .transfer
            .fetch(op, &[holder.addr], pool, Instant::now() + within, progress)
            .await;
        assert!(fetched.iter().all(|(_, it)| *it != Fetched::Corrupt));
        fetched.iter().filter(|(_, it)| matches!(it, Fetched::Verified(..))).count()
    }

    fn wipe(&self) {
        (0..BLOCKS).for_each(|n| self.reader.host.pool.writer(n.into(), 1).unwrap().fill(0));
    }

    async fn all_arrive(&self) {
        self.wipe();
        assert_eq!(self.fetch(PATIENCE).await, usize::from(BLOCKS));
        let bytes = |node: &Node, n: u8| node.host.pool.reader(n.into(), 1).unwrap();
        assert!((0..BLOCKS).all(|n| bytes(&self.reader, n)[..] == bytes(&self.holder, n)[..]));
        self.is_idle().await;
    }

    async fn is_idle(&self) {
        until(|| self.holder.host.open_leases.load(Ordering::SeqCst) == 0).await;
    }

    fn falls_back(&self, words: &[&str]) {
        let (carrier, why) = self.path();
        assert_ne!(carrier, Some(Carrier::Rdma));
        assert!(
            words.iter().all(|word| why.as_ref().is_some_and(|why| why.contains(word))),
            "{why:?}"
        );
    }
}

/// Returns when a block and a half more have gone through the cable.
async fn under_way() {
    let before = cable_count("tx_bytes");
    until(|| cable_count("tx_bytes") > before + BLOCK * 3 / 2).await;
}

#[tokio::test]
async fn blocks_go_through_the_cable_even_if_it_loses_packets() {
    let pair = Pair::connected().await;
    for netem in ["", "loss 0.5%"] {
        cable(netem);
        let before = cable_count("tx_bytes");
        pair.all_arrive().await;
        assert!(cable_count("tx_bytes") - before > usize::from(BLOCKS) * BLOCK);
        assert_eq!(pair.path(), (Some(Carrier::Rdma), None), "{netem}");
    }
}

#[tokio::test]
async fn absent_blocks_shift_no_others() {
    let pair = Pair::connected().await;
    pair.holder.host.blocks.lock().unwrap().retain(|it, _| ![key(0), key(7), key(19)].contains(it));
    assert_eq!(pair.fetch(PATIENCE).await, 17);
    assert_eq!(pair.path(), (Some(Carrier::Rdma), None));
}

#[tokio::test]
async fn no_byte_lands_after_a_cancellation_or_a_deadline() {
    for cancel in [true, false] {
        let pair = Pair::connected().await;
        cable("rate 8mbit");
        let before = cable_count("tx_bytes");
        tokio::select! {
            biased;
            () = under_way(), if cancel => {}
            arrived = pair.fetch(if cancel { PATIENCE } else { Duration::from_secs(2) }) => assert!(!cancel && arrived < BLOCKS.into()),
        }
        pair.wipe();
        let ended = cable_count("tx_bytes");
        // The holder goes on until its card gives up.
        pair.is_idle().await;
        until(|| cable_count("tx_bytes") > ended).await;
        assert!(ended > before + BLOCK, "nothing was under way");
        let is_zero = |n: u8| {
            pair.reader.host.pool.reader(n.into(), 1).unwrap().iter().all(|byte| *byte == 0)
        };
        assert!((0..BLOCKS).all(is_zero));
        cable("rate 10gbit");
        pair.all_arrive().await;
    }
}

#[tokio::test]
async fn a_cut_cable_loses_no_block_and_a_mended_one_is_used_again() {
    let pair = Pair::connected().await;
    cable("rate 8mbit");
    tokio::join!(pair.all_arrive(), async {
        under_way().await;
        cable("loss 100%");
    });
    assert!(
        pair.path()
            .1
            .is_some_and(|why| why.contains("RDMA failed") && why.contains("check the link"))
    );
    shell("tc qdisc del dev veth0 root");
    assert_eq!(pair.connect().await, (Some(Carrier::Rdma), None));
}

#[tokio::test]
async fn a_network_that_does_not_carry_the_mtu_is_found_by_the_test_block() {
    let pair = Pair::new("rxe1");
    shell("ip link set veth1 mtu 1500");
    pair.connect().await;
    pair.falls_back(&["MTU 4096", "carries their MTU"]);
    pair.all_arrive().await;
}

#[tokio::test]
async fn wrong_addresses_are_named() {
    for (device, words) in
        [("rxe2", ["10.78.0.1", "rdma_devices"]), ("10.9.9.9", ["10.9.9.9", "rxe1:1 (10.77.0.2"])]
    {
        let pair = Pair::new(device);
        pair.connect().await;
        pair.falls_back(&words);
        pair.all_arrive().await;
    }
}

#[tokio::test]
async fn slots_whose_memory_was_given_back_go_over_tcp_until_they_are_registered_again() {
    let pair = Pair::connected().await;
    for node in [&pair.reader, &pair.holder] {
        (0..BLOCKS).for_each(|n| node.host.pool.discard(n.into()).unwrap());
        (0..BLOCKS).for_each(|n| drop(pair.holder.hold(n)));
        pair.all_arrive().await;
        pair.falls_back(&["not registered"]);
        node.transfer.register(&[Arc::clone(&node.host.pool)]);
        pair.all_arrive().await;
        assert_eq!(pair.path(), (Some(Carrier::Rdma), None));
    }
}
