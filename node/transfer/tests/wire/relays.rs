//! Relays that misbehave, beside one that works.

use crate::raw;
use crate::world::{Cluster, PATIENCE, request, until};
use protocol::sign::Keypair;
use protocol::wire::handshake::Hello;
use protocol::wire::relay::{Answer, Call, Request, Service};
use protocol::wire::{decode, encode};
use quinn::{Incoming, RecvStream, SendStream};
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use transfer::Via;

/// What a relay does wrong.
#[derive(Clone, Copy)]
struct Faults {
    /// It says that a pipe is joined, and carries nothing. Otherwise it never answers.
    joins: bool,
    /// Calls that it makes up on each uplink.
    calls: u64,
}

async fn send(stream: &mut SendStream, frame: &impl Serialize) -> Option<()> {
    let body = encode(frame).unwrap();
    stream.write_all(&[&[body.len() as u8], &body[..]].concat()).await.ok()
}

async fn answer(
    (mut to, mut from): (SendStream, RecvStream),
    faults: Faults,
    uplinks: Arc<AtomicUsize>,
) -> Option<()> {
    let mut length = [0];
    from.read_exact(&mut length).await.ok()?;
    let mut body = vec![0; length[0].into()];
    from.read_exact(&mut body).await.ok()?;
    match decode(&body).unwrap() {
        Request::Connect(..) if faults.joins => send(&mut to, &Answer::Joined).await?,
        Request::Uplink => {
            for number in 0..faults.calls {
                send(&mut to, &Call::Pipe(number, Service::Transfer)).await?;
            }
            uplinks.fetch_add(1, Ordering::SeqCst);
        }
        _ => {}
    }
    std::future::pending().await
}

async fn relay(
    incoming: Incoming,
    hello: Hello,
    faults: Faults,
    uplinks: Arc<AtomicUsize>,
) -> Option<()> {
    let connection = incoming.await.ok()?;
    let (mut to, mut from) = connection.accept_bi().await.ok()?;
    raw::read_frame(&mut from).await.ok()?;
    to.write_all(&raw::frame(&encode(&hello).unwrap())).await.ok()?;
    to.finish().ok()?;
    loop {
        tokio::spawn(answer(connection.accept_bi().await.ok()?, faults, uplinks.clone()));
    }
}

async fn is_got_around(faults: Faults) {
    let (cluster, uplinks) = (Cluster::new(1), Arc::<AtomicUsize>::default());
    let (caller, hidden, good) = (cluster.node(2), cluster.node(3), cluster.node(4));
    let bad = Keypair::from_seed(&[5; 32]);
    let (server, hello) = (raw::server(&bad, &[b"dn-relay/1"]), cluster.hello(bad.node()));
    cluster.admit(bad.node());
    *cluster.hubs.lock().unwrap() =
        vec![(bad.node(), server.local_addr().unwrap()), (good.id, good.addr)];
    let counted = uplinks.clone();
    tokio::spawn(async move {
        while let Some(incoming) = server.accept().await {
            tokio::spawn(relay(incoming, hello.clone(), faults, counted.clone()));
        }
    });
    until(|| uplinks.load(Ordering::SeqCst) >= 3).await;

    let nowhere = "127.0.0.1:1".parse().unwrap();
    let served = async {
        loop {
            caller.transfer.readmit(&hidden.id);
            if let Ok(mut answers) =
                caller.transfer.serve(hidden.id, &[nowhere], request("m", 1)).await
            {
                return answers.recv().await;
            }
        }
    };
    assert!(tokio::time::timeout(PATIENCE, served).await.unwrap().is_some());
    let path = caller.transfer.paths().into_iter().find(|it| it.node == hidden.id).unwrap();
    assert_eq!(path.via, Some(Via::Relay(good.id)));
}

#[tokio::test]
async fn one_that_never_answers_is_got_around() {
    is_got_around(Faults { joins: false, calls: 0 }).await;
}

#[tokio::test]
async fn one_that_drops_what_it_should_carry_is_got_around() {
    is_got_around(Faults { joins: true, calls: 0 }).await;
}

#[tokio::test]
async fn one_that_floods_its_uplinks_does_not_close_the_others() {
    is_got_around(Faults { joins: true, calls: 20_000 }).await;
}
