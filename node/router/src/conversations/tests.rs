use super::*;
use crate::index::granules;
use crate::testing::{prompt, query, report, view};

/// Looks a prompt up, and notes that node 1 has answered it with so many tokens.
fn turn(all: &mut Conversations, names: &[PrefixHash], osl: Option<u32>, answer: u32) -> Turn {
    let turn =
        all.turn(&Query { osl, ..query(names, names.len() as u32 * 16) }, &granules(names), 256);
    all.placed(turn.last().unwrap(), view(1).target(report().engine));
    all.answered(&turn, answer);
    turn
}

#[test]
fn an_answer_is_expected_to_be_like_those_of_its_conversation_its_class_or_all() {
    let mut all = Conversations::default();
    let first = turn(&mut all, &prompt(1, 640, 1_000), None, 1_000);
    assert_eq!((first.output, first.home), (256, None));
    assert_eq!(turn(&mut all, &prompt(2, 0, 1_000), None, 20).output, 1_000, "another class");
    let sibling = turn(&mut all, &prompt(3, 640, 1_000), None, 100);
    assert_eq!((sibling.output, sibling.home), (1_000, None));
    let second = turn(&mut all, &prompt(3, 640, 2_000), None, 100);
    assert_eq!((second.output, second.home), (505, Some(view(1).target(report().engine))));
    assert_eq!(turn(&mut all, &prompt(2, 0, 2_000), None, 20).output, 20);
    let names = prompt(1, 640, 2_000);
    assert_eq!(
        all.turn(&Query { max_tokens: 50, ..query(&names, 2_000) }, &granules(&names), 256).output,
        50
    );
}

#[test]
fn a_hint_counts_until_its_class_has_shown_it_wrong() {
    for hint in [2, 200, 20_000] {
        let mut all = Conversations::default();
        assert_eq!(turn(&mut all, &prompt(1, 640, 1_000), Some(hint), 200).output, hint);
        assert_eq!(turn(&mut all, &prompt(2, 640, 1_000), Some(hint * 3), 600).output, 600);
    }
}

#[test]
fn one_absurd_hint_spoils_no_others() {
    for (absurd, before) in [1, 1_000_000_000].into_iter().flat_map(|it| [(it, 0), (it, 3)]) {
        let mut all = Conversations::default();
        let mut ask = |hint| turn(&mut all, &prompt(1, 640, 1_000), Some(hint), 650).output;
        (0..before).for_each(|_| _ = ask(650));
        ask(absurd);
        let later = [650; 12].map(ask);
        assert_eq!(later[usize::from(before == 0)..], [650; 12][usize::from(before == 0)..]);
    }
}

#[test]
fn later_turns_count_only_where_conversations_go_on() {
    let mut all = Conversations::default();
    let mut ask = |id, tokens| turn(&mut all, &prompt(id, 640, tokens), None, 100).continuing;
    assert_eq!(ask(1, 2_000), 1.0);
    let unrelated: Vec<_> = (2..200).map(|id| ask(id, 2_000)).collect();
    assert_eq!(unrelated[24], 1.0, "a team of agents that has just begun");
    assert!(unrelated[197] < 0.05, "{unrelated:?}");
    let turns: Vec<_> = (1..50).map(|number| ask(1, 2_000 + number * 500)).collect();
    assert_eq!(turns[48], 1.0, "{turns:?}");
}

#[test]
fn memory_is_bounded() {
    let mut all = Conversations::default();
    for id in 1..REMEMBERED as u64 + 100 {
        turn(&mut all, &prompt(id, 0, 64), None, 1);
    }
    assert_eq!(
        [all.prompts.known.len(), all.classes.known.len(), all.prompts.order.len()],
        [REMEMBERED; 3]
    );
}
