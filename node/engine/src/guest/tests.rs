use super::dialect::{Dialect, OpenAi, sglang::Sglang, vllm::Vllm};
use super::reply::{Error, Reply};
use proptest::prelude::*;
use protocol::controls::Logprobs;
use protocol::hash::Token;

const EVENTS: &str = ": ping\r\n\r\n\
    data: {\"choices\":[{\"text\":\"Grü\",\"finish_reason\":null}],\"usage\":null}\r\n\r\n\
    data:{\"choices\":[{\"text\":\"ße\",\"finish_reason\":\"length\"}]}\n\n\
    data: {\"choices\":[],\"usage\":{\"completion_tokens\":2,\"prompt_tokens_details\":{\"cached_tokens\":32}}}\n\n\
    data: [DONE]\n\n";
const LINES: &str = "{\"response\":\"Grü\",\"done\":false}\n{\"response\":\"ße\",\"done\":false}\n\
    {\"response\":\"\",\"done\":true,\"done_reason\":\"length\",\"eval_count\":2}\n";

proptest! {
    #[test]
    fn a_stream_says_the_same_however_it_is_cut(size in 1..200usize) {
        for (stream, cached) in [(EVENTS, Some(32)), (LINES, None)] {
            let mut reply = Reply::default();
            stream.as_bytes().chunks(size).try_for_each(|chunk| reply.push(chunk, &OpenAi::Plain)).unwrap();
            prop_assert_eq!(&reply.pieces, &["Grü", "ße"]);
            let end = (reply.reason.as_deref(), reply.output_tokens, reply.cached_tokens);
            prop_assert_eq!(end, (Some("length"), Some(2), cached));
        }
    }
}

#[test]
fn an_error_in_a_stream_gives_its_message() {
    for line in [
        "data: {\"error\":{\"message\":\"no\\nroom\"}}\n",
        "data: {\"object\":\"error\",\"message\":\"no room\"}\n",
        "error: {\"message\":\"no room\"}\n",
        "{\"error\":\"no room\"}\n",
    ] {
        assert_eq!(
            Reply::default().push(line.as_bytes(), &OpenAi::Plain),
            Err(Error::new("no room"))
        );
    }
    assert!(Reply::default().push(&vec![b'x'; 65 << 20], &OpenAi::Plain).is_err());
}

const VLLM: Vllm = Vllm { generate: true, priority: true };
const SGLANG: Sglang = Sglang { direction: None };

fn read(stream: &str, dialect: &dyn Dialect) -> Result<Reply, Error> {
    let mut reply = Reply::default();
    reply.push(format!("{stream}\n").as_bytes(), dialect).map(|()| reply)
}

#[test]
fn a_recorded_stream_of_vllm_gives_its_token_ids() {
    let reply = read(include_str!("../../tests/fixtures/vllm/generate.sse"), &VLLM).unwrap();
    assert_eq!(reply.tokens, [546, 39, 329, 651, 460, 1378, 1134, 1019].map(Token));
    let end = (reply.reason.as_deref(), reply.output_tokens, reply.cached_tokens);
    assert_eq!(end, (Some("length"), Some(8), Some(0)));
}

#[test]
fn every_form_of_log_probabilities_says_the_same() {
    let generate = r#"data: {"choices":[{"token_ids":[7],"logprobs":{"content":[{"token_id":7,"logprob":-2,"top_logprobs":[{"token_id":7,"logprob":-2},{"token_id":9,"logprob":-1}]}]}}]}"#;
    let completions = r#"data: {"choices":[{"text":"x","token_ids":[7],"logprobs":{"token_logprobs":[-2],"top_logprobs":[{"token_id:7":-2,"token_id:9":-1}]}}]}"#;
    let sglang = r#"data: {"output_ids":[7],"meta_info":{"completion_tokens":1,"output_token_logprobs":[[-2,7,null]],"output_top_logprobs":[[[-1,9,null],[-2,7,null]]]}}"#;
    for reply in [read(generate, &VLLM), read(completions, &VLLM), read(sglang, &SGLANG)] {
        let Reply { pieces, tokens, logprobs, .. } = reply.unwrap();
        let top = vec![(Token(9), -1.0), (Token(7), -2.0)];
        assert_eq!(
            (pieces.len(), tokens, logprobs),
            (0, vec![Token(7)], vec![Logprobs { chosen: -2.0, top }])
        );
    }
}

#[test]
fn sglang_gives_each_token_once_whether_or_not_it_repeats_the_answer() {
    let event = |ids: &str, total: u32, end: &str| {
        format!(
            "data: {{\"output_ids\":[{ids}],\"meta_info\":{{\"completion_tokens\":{total},\"finish_reason\":{end}}}}}\n"
        )
    };
    for last in ["5,6,7", "6,7"] {
        let stream = event("5", 1, "null") + &event(last, 3, r#"{"type":"length"}"#);
        let reply = read(&stream, &SGLANG).unwrap();
        assert_eq!(
            (reply.tokens, reply.reason),
            ([5, 6, 7].map(Token).into(), Some("length".into()))
        );
    }
    assert!(read(&event("5", 2, "null"), &SGLANG).is_err(), "a token is missing");
    let refused =
        read(&event("", 0, r#"{"type":"abort","message":"bad","status_code":400}"#), &SGLANG);
    assert_eq!(refused, Err(Error { message: "bad".into(), status: 400 }));
}

#[test]
fn fuzz_streams() {
    let starts: [(&dyn Dialect, &[u8]); 3] = [
        (&OpenAi::Plain, b"data: {\"choices\":"),
        (&VLLM, b"data: {\"choices\":[{\"token_ids\":[1],\"logprobs\":"),
        (&SGLANG, b"data: {\"output_ids\":[1],\"meta_info\":"),
    ];
    let starts = std::panic::AssertUnwindSafe(starts);
    bolero::check!().for_each(|bytes: &[u8]| {
        for (dialect, start) in *starts {
            let (mut whole, mut bytewise) = (Reply::default(), Reply::default());
            let stream = [start, bytes, b"\n"].concat();
            let cut = stream.chunks(1).try_for_each(|byte| bytewise.push(byte, dialect));
            assert_eq!(whole.push(&stream, dialect), cut);
            assert_eq!(whole, bytewise);
        }
    });
}
