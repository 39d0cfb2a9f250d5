//! Which node of a site fetches a model from outside, when several lack it.

use protocol::id::NodeId;

/// Whether this node leaves that to one of the `others`, each with whether it has said that it fetches.
///
/// A node that need not wait says so and asks once more, because two may have asked at the same time. One that must
/// wait takes that back.
pub fn must_wait(
    me: NodeId,
    has_said: bool,
    mut others: impl Iterator<Item = (NodeId, bool)>,
) -> bool {
    others.any(|(other, fetches)| other < me || fetches && !has_said)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn exactly_one_node_fetches_in_whatever_order_they_come_and_ask(turns in proptest::collection::vec(0..4u8, 1..30)) {
            let (mut said, mut fetching) = (BTreeMap::new(), Vec::new());
            for me in turns.into_iter().chain((0..4).cycle().take(16)).map(|it| NodeId([it; 32])) {
                let has_said = *said.entry(me).or_insert(false);
                if !fetching.contains(&me) {
                    let others = said.iter().map(|(node, it)| (*node, *it)).filter(|it| it.0 != me);
                    let goes_on = !must_wait(me, has_said, others);
                    said.insert(me, goes_on);
                    fetching.extend((goes_on && has_said).then_some(me));
                }
            }
            prop_assert_eq!(fetching.len(), 1);
        }
    }
}
