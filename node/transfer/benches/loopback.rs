//! One end of a transfer over loopback, for `tests/outside/transfer_bench.py`: `ARM BLOCK_MIB` holds blocks and
//! prints its port; `ARM BLOCK_MIB PORT` fetches all of them for each line that it reads, and prints one.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // measures real time
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // not a product

use futures::future::BoxFuture;
use kernels::Pool;
use protocol::block::{BlockKey, ContentDigest, Generation, SignedDigest};
use protocol::block::{SlotId, SlotRef, StorageId};
use protocol::event::Contact;
use protocol::hash::{HASH_VERSION, PrefixHash};
use protocol::id::{Incarnation, NodeId};
use protocol::op::{FetchOp, Fetched, OpId};
use protocol::sign::Keypair;
use protocol::time::Time;
use protocol::trust::{MemberCert, UnixTime, cluster_of};
use protocol::wire::blocks::BlocksRequest;
use protocol::wire::handshake::{Hello, VERSION, VERSION_MIN};
use protocol::wire::join::{JoinAnswer, JoinRefusal, JoinRequest};
use protocol::wire::serve::{ServeAnswer, ServeRequest};
use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::mpsc;
use transfer::{Host, Limits, ReadBlock, Transfer, TransferConfig};

/// Far more than any cache holds.
const BYTES: usize = 512 << 20;
/// What the limits work on at a time, so that it is in the cache.
const PIECE: usize = 1 << 20;
const LIFE: Incarnation = Incarnation { counter: 1, nonce: 1 };

/// Both ends know all blocks.
struct Blocks {
    pool: Arc<Pool>,
    digests: Vec<SignedDigest>,
}

impl Host for Blocks {
    fn is_member(&self, _node: &NodeId) -> bool {
        true
    }

    fn join(&self, _: JoinRequest, _: [u8; 32], _: SocketAddr) -> BoxFuture<'_, JoinAnswer> {
        Box::pin(async { JoinAnswer::Refused(JoinRefusal::NotIssuer) })
    }

    fn serve(
        &self,
        _: NodeId,
        _: u16,
        _: ServeRequest,
        _: mpsc::Sender<ServeAnswer>,
    ) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn read_blocks(
        &self,
        _: NodeId,
        request: BlocksRequest,
    ) -> BoxFuture<'_, Vec<Option<ReadBlock>>> {
        let read = |key: &BlockKey| {
            let (digest, bytes) = (
                self.digests[key.prefix.0 as usize].clone(),
                self.pool.reader(key.prefix.0 as u32, 1).ok()?,
            );
            Some(ReadBlock { digest, bytes, claims: Vec::new(), lease: None })
        };
        Box::pin(std::future::ready(request.keys.iter().map(read).collect()))
    }
}

fn key(n: u32) -> BlockKey {
    BlockKey { prefix: PrefixHash(n.into()), storage: StorageId(1) }
}

fn keypair(seed: u8) -> Keypair {
    Keypair::from_seed(&[seed; 32])
}

fn blocks(bytes: usize) -> Arc<Blocks> {
    let pool = Pool::new(bytes, (BYTES / bytes) as u32).unwrap();
    let digests = (0..pool.slots()).map(|n| {
        let mut slot = pool.writer(n, 1).unwrap();
        slot.fill(n as u8);
        SignedDigest::sign(&keypair(2), LIFE, key(n), ContentDigest::of(&slot))
    });
    Arc::new(Blocks { digests: digests.collect(), pool })
}

fn node(seed: u8, arm: &str, blocks: Arc<Blocks>) -> Arc<Transfer> {
    let (issuing, keypair) = (keypair(1), keypair(seed));
    let (node, cluster) = (keypair.node(), cluster_of(&issuing.node()));
    let now = UnixTime(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs());
    let hello = Hello {
        version: VERSION,
        version_min: VERSION_MIN,
        hash_version: HASH_VERSION,
        cluster,
        node,
        incarnation: LIFE,
        cert: MemberCert::issue(&issuing, cluster, node, vec![], now),
        contact: Contact::default(),
    };
    // `ARM:N` has N connections.
    let connections = arm
        .split_once(':')
        .map_or(if arm == "quic" { 0 } else { 2 }, |(_, count)| count.parse().unwrap());
    let config = TransferConfig {
        listen: "127.0.0.1:0".parse().unwrap(),
        udp: arm != "tls",
        keypair,
        hello,
        limits: Limits::default(),
        throttle_bytes_s: None,
        // The script replaces the fields from here on for release 833b202.
        trust: protocol::trust::Trust::new(cluster, issuing.node()),
        bulk: transfer::BulkConfig { connections, plain: arm.starts_with("plain"), rdma: None },
        workers: transfer::workers().unwrap(),
    };
    Transfer::bind(config, blocks).unwrap()
}

async fn fetch(to: &Transfer, addr: SocketAddr, pool: &Arc<Pool>) {
    let blocks = (0..pool.slots())
        .map(|n| (key(n), SlotRef { slot: SlotId(n), generation: Generation(1) }))
        .collect();
    let op = FetchOp {
        op: OpId(1),
        from: keypair(2).node(),
        blocks,
        block_bytes: pool.slot_bytes() as u64,
        deadline: Time::ZERO,
    };
    let (progress, mut seen) = mpsc::channel(op.blocks.len());
    // As in a node, a task hears of each block.
    tokio::spawn(async move { while seen.recv().await.is_some() {} });
    let fetched = to
        .fetch(op, &[addr], Arc::clone(pool), Instant::now() + Duration::from_secs(60), progress)
        .await;
    assert!(fetched.iter().all(|(_, fetched)| matches!(fetched, Fetched::Verified(..))));
}

/// Every second block from the one that a byte names, for each such byte.
fn send_bare(mut stream: TcpStream, pool: &Arc<Pool>) {
    let mut first = [0];
    while stream.read_exact(&mut first).is_ok() {
        for n in (first[0].into()..pool.slots()).step_by(2) {
            stream.write_all(&pool.reader(n, 1).unwrap()).unwrap();
        }
    }
}

fn receive_bare(mut stream: &TcpStream, first: u8, blocks: &Blocks) {
    stream.write_all(&[first]).unwrap();
    for n in (first.into()..blocks.pool.slots()).step_by(2) {
        let mut hasher = blake3::Hasher::new();
        for piece in blocks.pool.writer(n, 1).unwrap().chunks_mut(PIECE) {
            stream.read_exact(piece).unwrap();
            hasher.update(piece);
        }
        assert_eq!(hasher.finalize(), blocks.digests[n as usize].digest.0);
    }
}

/// Encrypts and decrypts as many bytes, all in the cache.
fn cipher() {
    let (key, mut piece) =
        (LessSafeKey::new(UnboundKey::new(&AES_128_GCM, &[1; 16]).unwrap()), vec![1; PIECE]);
    let nonce = || Nonce::assume_unique_for_key([0; 12]);
    for _ in 0..BYTES / PIECE {
        let tag = key.seal_in_place_separate_tag(nonce(), Aad::empty(), &mut piece).unwrap();
        key.open_in_place_separate_tag(nonce(), Aad::empty(), tag, &mut piece, 0..).unwrap();
    }
}

fn each_line(mut work: impl FnMut()) {
    for _ in std::io::stdin().lines() {
        work();
        println!("done");
    }
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [arm, mib, port @ ..] = &arguments[..] else {
        return eprintln!("run `./dev bench transfer`");
    };
    let blocks = blocks(mib.parse::<usize>().unwrap() << 20);
    let holder = port.first().map(|port| SocketAddr::from(([127, 0, 0, 1], port.parse().unwrap())));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    match (arm.as_str(), holder) {
        ("bare" | "cipher", None) => {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            println!("{}", listener.local_addr().unwrap().port());
            for stream in listener.incoming() {
                let pool = Arc::clone(&blocks.pool);
                std::thread::spawn(move || send_bare(stream.unwrap(), &pool));
            }
        }
        ("bare", Some(holder)) => {
            // Threads that stay, so that their CPU time can be read.
            let (gate, blocks) = (&std::sync::Barrier::new(2), &*blocks);
            let [first, second] = [(); 2].map(|()| TcpStream::connect(holder).unwrap());
            let half = |stream: &TcpStream, number| {
                gate.wait();
                receive_bare(stream, number, blocks);
                gate.wait();
            };
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    loop {
                        half(&second, 1);
                    }
                });
                each_line(|| half(&first, 0));
                std::process::exit(0)
            });
        }
        ("cipher", Some(_)) => each_line(cipher),
        (arm, None) => {
            let node = node(2, arm, blocks);
            println!("{}", node.local_addr().unwrap().port());
            each_line(|| ());
        }
        (arm, Some(holder)) => {
            let node = node(3, arm, Arc::clone(&blocks));
            each_line(|| runtime.block_on(fetch(&node, holder, &blocks.pool)));
        }
    }
}
