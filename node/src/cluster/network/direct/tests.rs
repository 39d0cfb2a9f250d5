use super::*;
use crate::cluster::network::sockets::Socket;
use futures::io::Cursor;

fn list(nonce: u64) -> Vec<Direct> {
    vec![Direct::Probe { nonce }, Direct::Ack { nonce }]
}

#[tokio::test]
async fn one_stream_carries_many_lists_in_order() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let ours = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (theirs, _) = listener.accept().await.unwrap();
    let sending = async {
        let mut stream = Socket(Box::new(ours));
        for nonce in 0..100 {
            stream = send(stream, list(nonce)).await.unwrap();
        }
    };
    let ((), received) =
        tokio::join!(sending, receive(Socket(Box::new(theirs))).collect::<Vec<_>>());
    assert_eq!(received, (0..100).map(list).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_stream_is_not_used_again_after_the_answer_of_an_older_release_or_none() {
    let written = vec![9; 4 + protocol::wire::encode(&list(1)).unwrap().len()];
    for (answer, again) in [(&[1][..], true), (&[0], false), (&[], false)] {
        let stream = Cursor::new([&written, answer].concat());
        assert_eq!(send(stream, list(1)).await.is_some(), again);
    }
}

#[test]
fn random_bytes_end_a_stream() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let runtime = std::panic::AssertUnwindSafe(runtime);
    bolero::check!().for_each(|bytes| {
        let lists = receive(Cursor::new(bytes.to_vec())).count();
        assert!(runtime.block_on(lists) <= bytes.len() / 5);
    });
}
