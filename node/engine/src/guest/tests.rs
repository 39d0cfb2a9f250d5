use super::reply::Reply;
use proptest::prelude::*;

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
            stream.as_bytes().chunks(size).try_for_each(|chunk| reply.push(chunk)).unwrap();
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
        assert_eq!(Reply::default().push(line.as_bytes()), Err("no room".into()));
    }
    assert!(Reply::default().push(&vec![b'x'; 5 << 20]).is_err());
}

#[test]
fn fuzz_streams() {
    bolero::check!().for_each(|bytes: &[u8]| {
        let (mut whole, mut bytewise) = (Reply::default(), Reply::default());
        let stream = [b"data: {\"choices\":", bytes, b"\n"].concat();
        assert_eq!(whole.push(&stream), stream.chunks(1).try_for_each(|byte| bytewise.push(byte)));
        assert_eq!(whole, bytewise);
    });
}
