use super::*;

fn by_backtracking(pattern: &[char], line: &[char]) -> bool {
    match pattern.split_first() {
        None => line.is_empty(),
        Some(('*', rest)) => (0..=line.len()).any(|at| by_backtracking(rest, &line[at..])),
        Some((first, rest)) => line.first() == Some(first) && by_backtracking(rest, &line[1..]),
    }
}

#[test]
fn any_pattern_matches_as_a_backtracking_matcher_does() {
    bolero::check!().with_iterations(5000).with_max_len(12).for_each(|bytes: &[u8]| {
        let chars: Vec<char> = bytes.iter().map(|b| ['a', 'é', '*'][*b as usize % 3]).collect();
        for (pattern, line) in (0..chars.len()).map(|at| chars.split_at(at)) {
            let found = matches(&String::from_iter(pattern), &String::from_iter(line));
            assert_eq!(found, by_backtracking(pattern, line), "{pattern:?} {line:?}");
        }
    });
}

#[test]
fn a_pattern_for_every_line_or_for_several_is_refused() {
    for pattern in ["", "*", "* *", "a\nb"] {
        assert!(VolatileLines::try_from(vec![pattern.to_owned()]).is_err(), "{pattern:?}");
    }
}
