use super::*;
use protocol::block::StorageNamespace;
use protocol::hash::PrefixHash;

/// The usable blocks and the rounds, for a bucket with so many of 1,000 blocks and these checkpoints.
fn search(held: u128, checkpoints: Option<&[u128]>) -> (usize, u32) {
    let plain = StorageNamespace {
        block_tokens: 16,
        kv_dtype: "f32".into(),
        layout: "test".into(),
        block_bytes: 16,
        parts: Vec::new(),
        groups: Vec::new(),
    };
    let storage = plain.with_checkpoints(checkpoints.map_or(0, |_| 2)).id();
    let keys: Vec<_> = (1..=1000).map(|at| BlockKey { prefix: PrefixHash(at), storage }).collect();
    let has = |key: &BlockKey| {
        let mut checkpoints = checkpoints.into_iter().flatten();
        key.prefix.0 <= held || checkpoints.any(|at| PrefixHash(*at).checkpoint() == key.prefix)
    };
    let (mut search, mut rounds) = (Search::new(&keys), 0);
    while let wanted @ [_, ..] = &search.wanted()[..] {
        assert!(wanted.len() <= AT_ONCE && search.usable() as u128 <= held);
        search.answer(&wanted.iter().map(has).collect::<Vec<_>>());
        rounds += 1;
    }
    (search.usable(), rounds)
}

#[test]
fn any_number_of_blocks_is_found_in_four_rounds_and_a_new_prompt_takes_one() {
    assert_eq!(search(0, None), (0, 1));
    for held in 1..=1000 {
        let (found, rounds) = search(held, None);
        assert!(found as u128 == held && rounds <= 4, "{found} of {held} in {rounds} rounds");
    }
}

#[test]
fn a_prefix_ends_at_the_last_checkpoint_that_has_its_blocks() {
    let cases: [(u128, &[u128], usize); 6] = [
        (700, &[], 0),
        (700, &[700], 700),
        (700, &[600, 683, 701], 683),
        (700, &[445], 445),
        (700, &[444], 0),
        (0, &[5], 0),
    ];
    for (held, checkpoints, usable) in cases {
        assert_eq!(search(held, Some(checkpoints)).0, usable, "{held} {checkpoints:?}");
    }
}
