use super::*;

const REQUESTS: &str = r#"{"timestamp": 500, "input_length": 1030, "output_length": 7, "hash_ids": [1, 2, 3]}
{"timestamp": 0, "input_length": 1100, "output_length": 9, "hash_ids": [1, 2, 4], "session_id": "a", "stop": "tool_use"}
"#;
const SESSIONS: &str = r#"{"session":"s","block_size":64,"tool_tokens":5,"reqs":[{"t":0.0,"i":130,"o":3,"h":[[1,2],[9,1]]},{"t":4.5,"n":1,"sub":[]}]}"#;

#[test]
fn both_formats_are_read() {
    let trace = Trace::parse(REQUESTS).unwrap();
    assert_eq!(trace.len(), 2);
    assert_eq!(trace.requests[0].session.as_deref(), Some("a"), "sorted by time");
    let trace = Trace::parse(SESSIONS).unwrap();
    assert_eq!(trace.requests[0].pieces, [(1, 1), (1, 2), (1, 9)]);
    assert_eq!(trace.len(), 1, "sub-agents without text are left out");
}

#[test]
fn equal_numbers_give_equal_tokens_and_lengths_shrink() {
    let trace = Trace::parse(REQUESTS).unwrap();
    let [a, b] = [0, 1].map(|at| tokens(&trace.requests[at], 1));
    assert_eq!((a.len(), b.len()), (1100, 1030));
    assert_eq!(a[..1024], b[..1024]);
    assert_ne!(a[1024..1030], b[1024..1030]);
    assert_eq!(tokens(&trace.requests[0], 10).len(), 110);
}

#[test]
fn a_wrong_line_is_named() {
    let error = Trace::parse("{\"timestamp\": 1}\n").unwrap_err();
    assert_eq!(error.line, 1);
    assert!(
        Trace::parse(&format!("{SESSIONS}\nnonsense")).unwrap_err().to_string().contains("line 2")
    );
    for (text, word) in [
        ("\n\n", "no request"),
        (r#"{"timestamp":-5,"input_length":1,"output_length":1,"hash_ids":[]}"#, "time"),
        (r#"{"timestamp":0,"input_length":4294967295,"output_length":1,"hash_ids":[]}"#, "length"),
        (r#"{"session":"a","block_size":0,"reqs":[]}"#, "block_size"),
        (r#"{"session":"a","block_size":4294967295,"reqs":[]}"#, "block_size"),
    ] {
        let error = Trace::parse(text).unwrap_err().to_string();
        assert!(error.contains(word), "{text}: {error}");
    }
}

#[test]
fn a_length_in_csv_is_a_whole_number_with_one_meaning() {
    let read = |length| {
        let trace = Trace::parse(&format!("TIMESTAMP,ContextTokens,GeneratedTokens\n0,{length},1"));
        trace.ok().map(|trace| trace.requests[0].input)
    };
    assert_eq!(["2000", "2000.0", "2.0E+03"].map(read), [Some(2000); 3]);
    assert_eq!(["2.000", "2.5", "-1", "nan", "1e99"].map(read), [None; 5]);
}

#[test]
fn empty_lines_do_not_move_sessions() {
    let parse = |gap| Trace::parse(&[SESSIONS; 2].join(gap)).unwrap();
    assert_eq!(parse("\n"), parse("\n\n\n"));
}

/// F3
#[test]
fn every_request_that_is_not_played_as_recorded_is_counted() {
    let mut scenario = Scenario::default();
    scenario.workload.trace_requests = 2;
    scenario.cluster.context = 512;
    let fit = Trace::parse(&format!("{SESSIONS}\n{REQUESTS}")).unwrap().fit(&scenario);
    assert_eq!((fit.total, fit.over_limit, fit.without_hashes, fit.shortened), (4, 1, 1, 1));
}

#[test]
fn fuzz_any_text_is_a_trace_that_plays_or_an_error() {
    let heads = [
        "",
        "TIMESTAMP,ContextTokens,GeneratedTokens\n",
        "timestamp;contexttokens;generatedtokens\n1;",
        REQUESTS,
    ];
    bolero::check!().with_type::<(u8, String)>().for_each(|(head, text)| {
        let Ok(trace) = Trace::parse(&format!("{}{text}", heads[usize::from(head % 4)])) else {
            return;
        };
        let started = Player::new(&trace, &Scenario::default()).start().len();
        assert_eq!(started, trace.len());
    });
}

#[test]
fn in_a_closed_loop_a_turn_follows_its_answer_and_a_session_the_one_that_ended() {
    let line = |(at, session, pause)| {
        format!(
            r#"{{"timestamp":{at},"session_id":"{session}",{pause}"input_length":9,"output_length":1,"hash_ids":[]}}"#
        )
    };
    let lines =
        [(0, "a", ""), (10, "b", ""), (900, "a", r#""think_ms":70,"#), (1000, "a", "")].map(line);
    let mut scenario = Scenario::default();
    scenario.workload.trace_sessions = 1;
    let mut player = Player::new(&Trace::parse(&lines.join("\n")).unwrap(), &scenario);
    assert_eq!(player.start(), [(Span::ZERO, 0)]);
    let next =
        [0, 2, 3, 1].map(|number| player.ended(number).map(|(pause, next)| (pause.as_ms(), next)));
    assert_eq!(next, [Some((70.0, 2)), Some((100.0, 3)), Some((0.0, 1)), None]);
}
