use super::*;
use proptest::prelude::*;
use tokio::io::DuplexStream;

fn end(pipe: DuplexStream, is_holder: bool, plain: bool) -> Records {
    Records { plain, ..Records::new(Box::new(pipe), &[7; 32], is_holder, Duration::from_secs(60)) }
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(work)
}

/// What a holder puts on the wire for a frame and a block.
async fn sent(block: &[u8], plain: bool) -> Vec<u8> {
    let (near, mut far) = tokio::io::duplex(4 * RECORD);
    let mut holder = end(near, true, plain);
    holder.write(&"a tenant's name").await.unwrap();
    holder.write_block(block, &mut Vec::new(), None).await.unwrap();
    drop(holder);
    let mut bytes = Vec::new();
    far.read_to_end(&mut bytes).await.unwrap();
    bytes
}

async fn received(
    bytes: &[u8],
    length: usize,
    is_holder: bool,
    plain: bool,
) -> Result<(Vec<u8>, ContentDigest), FrameError> {
    let (near, mut far) = tokio::io::duplex(bytes.len() + 1);
    far.write_all(bytes).await.unwrap();
    drop(far);
    let (mut reader, mut block) = (end(near, is_holder, plain), vec![0; length]);
    reader.read::<String>().await?;
    reader.read_block(&mut block).await.map(|digest| (block, digest))
}

fn lengths() -> impl Strategy<Value = usize> {
    (0..3usize, 0..4 * TAG)
        .prop_map(|(records, more)| (records * RECORD + more).saturating_sub(2 * TAG).max(1))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_block_of_any_length_arrives_with_its_digest(length in lengths(), plain: bool) {
        let block: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
        let got = block_on(async { received(&sent(&block, plain).await, length, false, plain).await.unwrap() });
        prop_assert!(got == (block.clone(), ContentDigest::of(&block)));
    }

    #[test]
    fn any_changed_bit_is_noticed(length in lengths(), at: prop::sample::Index, bit in 0..8u8) {
        let mut bytes = block_on(sent(&vec![1; length], false));
        *at.get_mut(&mut bytes) ^= 1 << bit;
        prop_assert!(block_on(received(&bytes, length, false, false)).is_err());
    }
}

#[tokio::test]
async fn only_block_bytes_of_a_plain_connection_can_be_read_on_the_wire() {
    let shows = |bytes: &[u8], text: &[u8]| bytes.windows(text.len()).any(|it| it == text);
    for plain in [false, true] {
        let bytes = sent(b"keys and values", plain).await;
        assert_eq!((shows(&bytes, b"keys and values"), shows(&bytes, b"tenant")), (plain, false));
    }
}

#[tokio::test]
async fn records_cannot_be_swapped_or_sent_back() {
    let mut bytes = sent(&vec![1; 2 * RECORD], false).await;
    assert!(received(&bytes, 2 * RECORD, true, false).await.is_err());
    let first = bytes.len() - 2 * (RECORD + TAG);
    bytes[first..].rotate_left(RECORD + TAG);
    assert!(received(&bytes, 2 * RECORD, false, false).await.is_err());
}

#[test]
fn both_ends_change_the_key_after_the_same_record() {
    let [mut sending, mut receiving, mut unchanged] =
        [(); 3].map(|()| Keys::new(&[7; 32], "holder"));
    unchanged.next().unwrap();
    for number in 0..RECORDS_PER_KEY + 2 {
        let mut sealed = vec![5];
        sending.seal(&[], &mut sealed).unwrap();
        let (record, tag) = sealed.split_last_chunk_mut().unwrap();
        if number == RECORDS_PER_KEY + 1 {
            unchanged.records = number;
            assert!(unchanged.open(&[], &mut record.to_vec(), *tag).is_err());
        }
        receiving.open(&[], record, *tag).unwrap();
    }
}

#[test]
fn fuzz_records() {
    bolero::check!()
        .for_each(|bytes: &[u8]| assert!(block_on(received(bytes, 40, false, false)).is_err()));
}
