use super::dialect::{
    Dialect, llama_cpp::LlamaCpp, ollama::Ollama, openai::OpenAi, sglang::Sglang, trtllm::TrtLlm,
    vllm::Vllm,
};
use super::reply::{Error, Reply};
use model::{Matcher, ModelText};
use proptest::prelude::*;
use protocol::controls::Logprobs;
use protocol::hash::Token;
use std::sync::{Arc, LazyLock};

/// For a model whose tokens are bytes.
fn reply() -> Reply {
    static MATCHER: LazyLock<Option<Arc<Matcher>>> =
        LazyLock::new(|| Matcher::new(ModelText::stand_in("m").unwrap().tokenizer()).map(Arc::new));
    Reply::new(MATCHER.clone(), Default::default())
}

fn text(reply: &Reply) -> String {
    String::from_utf8(reply.tokens.iter().map(|token| token.0 as u8).collect()).unwrap()
}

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
        for (stream, dialect, cached) in [(EVENTS, &OpenAi::default() as &dyn Dialect, Some(32)), (LINES, &Ollama::default(), None)] {
            let mut reply = reply();
            stream.as_bytes().chunks(size).try_for_each(|chunk| reply.push(chunk, dialect)).unwrap();
            prop_assert_eq!(text(&reply), "Grüße");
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
            Reply::default().push(line.as_bytes(), &OpenAi::default()),
            Err(Error::new("no room"))
        );
    }
    assert!(Reply::default().push(&vec![b'x'; 65 << 20], &OpenAi::default()).is_err());
}

const VLLM: Vllm = Vllm { generate: true, priority: true };
const SGLANG: Sglang = Sglang { direction: None };

fn read(stream: &str, dialect: &dyn Dialect) -> Result<Reply, Error> {
    let mut reply = reply();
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
    let trtllm = r#"data: {"choices":[{"token_ids":[7],"logprobs":{"token_logprobs":[-2],"top_logprobs":[{"\u0007":-2,"\t":-1}]}}]}"#;
    let trtllm = read(trtllm, &TrtLlm::default());
    for reply in [read(generate, &VLLM), read(completions, &VLLM), read(sglang, &SGLANG), trtllm] {
        let Reply { tokens, logprobs, .. } = reply.unwrap();
        let top = vec![(Token(9), -1.0), (Token(7), -2.0)];
        assert_eq!((tokens, logprobs), (vec![Token(7)], vec![Logprobs { chosen: -2.0, top }]));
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
    assert_eq!(refused.err(), Some(Error { message: "bad".into(), status: 400 }));
}

#[test]
fn parsed_reasoning_and_calls_whose_pieces_alternate_are_written_in_one_form() {
    let deltas = [
        r#"{"reasoning":"Hm"}"#,
        r#"{"reasoning_content":".","content":"So:"}"#,
        r#"{"tool_calls":[{"index":0,"function":{"name":"a","arguments":"{\"x\""}},{"index":1,"function":{"name":"b"}}]}"#,
        r#"{"tool_calls":[{"index":0,"function":{"arguments":":1}"}}]},"finish_reason":"tool_calls""#,
    ];
    let events = deltas.map(|delta| format!("data: {{\"choices\":[{{\"delta\":{delta}}}]}}"));
    let lines = r#"{"message":{"thinking":"Hm.","content":"So:"}}
        {"message":{"tool_calls":[{"function":{"name":"a","arguments":{"x":1}}},{"function":{"name":"b","arguments":{}}}]},"done_reason":"stop"}"#;
    for reply in [read(&events.join("\n"), &OpenAi::default()), read(lines, &Ollama::default())] {
        let reply = reply.unwrap();
        let calls = "<tool_call>\n{\"name\": \"a\", \"arguments\": {\"x\":1}}\n</tool_call>\n\
                     <tool_call>\n{\"name\": \"b\", \"arguments\": {}}\n</tool_call>";
        assert_eq!(
            (text(&reply), reply.has_ended()),
            (format!("<think>Hm.</think>So:{calls}"), true)
        );
    }
}

#[test]
fn fuzz_streams() {
    let openai = OpenAi::default();
    let (ollama, trtllm) = (Ollama::default(), TrtLlm::default());
    let starts: [(&dyn Dialect, &[u8]); 7] = [
        (&openai, b"data: {\"choices\":[{\"delta\":{\"tool_calls\":"),
        (&ollama, b"{\"done_reason\":\"stop\",\"message\":"),
        (&LlamaCpp, b"data: {\"tokens\":[1],\"tokens_predicted\":"),
        (&trtllm, b"data: {\"choices\":[{\"token_ids\":[1],\"logprobs\":"),
        (&openai, b"data: {\"choices\":"),
        (&VLLM, b"data: {\"choices\":[{\"token_ids\":[1],\"logprobs\":"),
        (&SGLANG, b"data: {\"output_ids\":[1],\"meta_info\":"),
    ];
    let starts = std::panic::AssertUnwindSafe(starts);
    bolero::check!().for_each(|bytes: &[u8]| {
        for (dialect, start) in *starts {
            let (mut whole, mut bytewise) = (reply(), reply());
            let stream = [start, bytes, b"\n"].concat();
            let cut = stream.chunks(1).try_for_each(|byte| bytewise.push(byte, dialect));
            assert_eq!(whole.push(&stream, dialect), cut);
            let said = |it: Reply| (it.tokens, it.logprobs, it.reason, it.output_tokens);
            assert_eq!(said(whole), said(bytewise));
        }
    });
}
