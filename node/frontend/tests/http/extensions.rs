//! What the fields and headers of vLLM, SGLang, llama.cpp, Dynamo and their clients do.

use crate::cluster::{CHAT, COMPLETIONS, Fake, posted, say};
use crate::node::{Node, hello};
use crate::sse::events;
use crate::templates::{switched, variant};
use frontend::{Limits, Want};
use protocol::hash::Token;
use protocol::prompt::{Patience, Prompt};
use protocol::time::Span;
use serde_json::{Value, json};

fn outcome<'a>(response: &'a Value, hint: &str) -> &'a str {
    let hints = response["nvext"]["hints"].as_array().into_iter().flatten();
    hints.rev().find(|it| it["hint"] == hint).map_or("", |it| it["outcome"].as_str().unwrap())
}

async fn with_headers(fields: Value, headers: &[(&'static str, &str)]) -> (Value, Prompt, Want) {
    let node = Node::saying("ok");
    let mut request = posted(CHAT, hello(CHAT, fields).to_string());
    for (name, value) in headers {
        request.headers_mut().insert(*name, value.parse().unwrap());
    }
    let reply = node.send(request).await;
    assert_eq!(reply.status, 200, "{}", reply.text);
    let (prompt, want) = node.fake.prompts.lock().unwrap().pop().unwrap();
    (serde_json::from_str(&reply.text).unwrap_or_default(), prompt, want)
}

#[tokio::test]
async fn the_hints_of_the_nemo_agent_toolkit_act_and_none_is_rejected() {
    let hints = json!({
        "latency_sensitivity": 0.0, "osl": 512, "priority": 0, "prefix_id": "run-d1", "total_requests": 10, "iat": 250,
    });
    let nvext = json!({"agent_hints": hints, "cache_control": {"type": "ephemeral", "ttl": "3s"}});
    let (response, prompt, _) = with_headers(json!({"nvext": nvext}), &[]).await;
    assert_eq!(response["nvext"], Value::Null);
    assert_eq!(prompt.session, protocol::id::SessionId::new("run-d1"));
    assert_eq!(prompt.hints.tool_latency, Some(Span::millis(250)));
    assert_eq!(
        prompt.hints.claims.iter().map(|it| it.claim.ttl).collect::<Vec<_>>(),
        [Some(Span::secs(3))]
    );
}

#[tokio::test]
async fn headers_set_the_priority_the_session_the_class_and_the_tools_time() {
    let headers = [
        ("x-dynamo-request-priority", "-5"),
        ("x-session-affinity", "a"),
        ("x-claude-code-request-class", "subagent"),
        ("x-claude-code-prev-tool-durations", "Bash=742;Read=9"),
        ("x-dynamo-dp-rank", "1"),
    ];
    let body = json!({"nvext": {"agent_hints": {"priority": -1}}});
    let (response, prompt, want) = with_headers(body, &headers).await;
    assert_eq!((prompt.hints.priority, prompt.hints.tool_latency), (-5, Some(Span::millis(742))));
    assert_eq!(prompt.session, protocol::id::SessionId::new("a"));
    assert_eq!(want.usual_class.as_deref(), Some("subagent"));
    assert_eq!(outcome(&response, "x-dynamo-dp-rank"), "rejected");
}

#[tokio::test]
async fn a_timeout_header_is_the_patience_unless_it_is_absurd() {
    let (header, some) = ("x-stainless-timeout", Some(Span::secs(5)));
    for (stream, patience) in [
        (false, Patience { first_token: None, answer: some }),
        (true, Patience { first_token: some, answer: None }),
    ] {
        let (_, prompt, _) = with_headers(json!({"stream": stream}), &[(header, "5")]).await;
        assert_eq!(prompt.hints.patience, patience);
    }
    for absurd in ["0", "-1", "NaN", "inf", "1e300", "soon", ""] {
        let (response, prompt, _) = with_headers(json!({}), &[(header, absurd)]).await;
        assert_eq!(prompt.hints.patience, Patience::default(), "{absurd}");
        assert_eq!(outcome(&response, header), "rejected", "{absurd}");
    }
}

#[tokio::test]
async fn a_fixed_length_has_no_stop_token_and_its_minimum_stays_within_the_limit() {
    let fields = json!({"ignore_eos": true, "min_tokens": 300, "max_tokens": 200});
    let (response, prompt, _) = with_headers(fields, &[]).await;
    assert_eq!((prompt.limits.max_tokens, prompt.controls.options.min_tokens), (200, 200));
    assert!(prompt.controls.options.ignore_eos && prompt.limits.stop_tokens.is_empty());
    assert_eq!(outcome(&response, "min_tokens"), "clipped");
}

#[tokio::test]
async fn a_value_of_the_wrong_type_is_listed_because_earlier_releases_ignored_it() {
    let fields =
        json!({"ignore_eos": "yes", "min_tokens": -1, "stop_regex": "(", "top_n_sigma": []});
    let (response, prompt, _) = with_headers(fields, &[]).await;
    assert_eq!(prompt.controls, Default::default());
    for field in ["ignore_eos", "min_tokens", "stop_regex"] {
        assert_eq!(outcome(&response, field), "rejected", "{field}");
    }
}

#[tokio::test]
async fn a_value_that_cannot_act_is_listed() {
    let begun = json!([{"role": "user", "content": "hi"}, {"role": "assistant", "content": "So"}]);
    let continued = json!({"messages": begun, "continue_final_message": true});
    for (field, value, mut fields, expected) in [
        ("truncation_side", json!("up"), json!({}), "rejected"),
        ("truncate_prompt_tokens", json!(0), json!({}), "rejected"),
        ("add_generation_prompt", json!(true), continued, "rejected"),
        ("stop_token_ids", json!([7, 999_999]), json!({}), "clipped"),
        ("allowed_token_ids", json!([7, 999_999]), json!({}), "clipped"),
        ("logit_bias", json!({"999999": 5}), json!({}), "clipped"),
    ] {
        fields[field] = value;
        assert_eq!(outcome(&with_headers(fields, &[]).await.0, field), expected, "{field}");
    }
}

#[tokio::test]
async fn a_stop_string_does_not_count_within_the_minimum() {
    let node = Node::saying("one; two; three; four");
    let min_tokens = node.fake.model.tokenizer().encode("one; two", false).len();
    let body = hello(CHAT, json!({"stop": ";", "min_tokens": min_tokens}));
    assert_eq!(node.post(CHAT, &body).await.json()["choices"][0]["message"]["content"], "one; two");
}

#[tokio::test]
async fn stops_of_every_kind_end_the_text() {
    let many: Vec<String> = (0..64).map(|n| format!("stop {n};")).chain(["two".into()]).collect();
    for (fields, text) in [
        (json!({"stop": many}), "one "),
        (json!({"stop": "two", "include_stop_str_in_output": true}), "one two"),
        (json!({"stop_regex": "t[a-z]o"}), "one two"),
    ] {
        let reply =
            Node::saying("one two three").post(CHAT, &hello(CHAT, fields.clone())).await.json();
        let said = reply["choices"][0]["message"]["content"].as_str().unwrap();
        assert!(said.starts_with(text) && !said.contains("three"), "{fields}: {said:?}");
    }
    let body = hello(CHAT, json!({"stop": vec!["a"; 257]}));
    assert!(Node::saying("ok").post(CHAT, &body).await.text.contains("stop: at most 256"));
}

#[tokio::test]
async fn the_last_message_is_continued_on_request() {
    let messages =
        json!([{"role": "user", "content": "hi"}, {"role": "assistant", "content": "Once upon"}]);
    let body = json!({"messages": messages, "continue_final_message": true, "add_generation_prompt": false});
    assert!(Node::saying("a time").text(CHAT, &body).await.ends_with("Once upon"));
    let (response, ..) = with_headers(json!({"continue_final_message": true}), &[]).await;
    assert_eq!(outcome(&response, "continue_final_message"), "rejected");
}

#[tokio::test]
async fn a_prompt_is_cut_at_the_side_that_was_asked_for() {
    for (side, kept) in [("left", [8, 9]), ("right", [6, 7])] {
        let body =
            json!({"prompt": [6, 7, 8, 9], "truncate_prompt_tokens": 2, "truncation_side": side});
        assert_eq!(*Node::saying("ok").serve(COMPLETIONS, &body).await.1.tokens, kept.map(Token));
    }
}

#[tokio::test]
async fn the_tokenizer_adds_its_first_token_as_the_request_says() {
    let adds = [
        (r#""single": ["#, r#""single": [{"SpecialToken": {"id": "s", "type_id": 0}},"#),
        (
            r#""special_tokens": {}"#,
            r#""special_tokens": {"s": {"id": "s", "ids": [0], "tokens": ["s"]}}"#,
        ),
    ];
    let model = variant("{{ messages[0].content }}", &adds);
    let node = Node::new(Fake { model, ..Fake::new(say("ok")) }, Limits::default());
    for (path, field, added) in [
        (CHAT, Value::Null, false),
        (CHAT, true.into(), true),
        (COMPLETIONS, Value::Null, true),
        (COMPLETIONS, false.into(), false),
    ] {
        let (_, prompt) =
            node.serve(path, &hello(path, json!({"add_special_tokens": field}))).await;
        assert_eq!(prompt.tokens[0] == Token(0), added, "{path} {field}");
    }
}

#[tokio::test]
async fn reasoning_stays_in_the_text_on_request() {
    let node =
        Node::new(Fake { model: switched(), ..Fake::new(say("why</think>so")) }, Limits::default());
    for fields in [json!({"separate_reasoning": false}), json!({"reasoning_format": "none"})] {
        let message =
            node.post(CHAT, &hello(CHAT, fields)).await.json()["choices"][0]["message"].take();
        assert!(message["content"].as_str().unwrap().starts_with("why"), "{message}");
    }
}

#[tokio::test]
async fn several_choices_have_their_own_seeds_and_one_usage() {
    let node = Node::saying("one two");
    let single = node.post(CHAT, &hello(CHAT, json!({}))).await.json()["usage"].take();
    node.fake.prompts.lock().unwrap().clear();
    let whole = node.post(CHAT, &hello(CHAT, json!({"n": 3, "seed": 5}))).await.json();
    let seeds: std::collections::BTreeSet<_> =
        node.fake.prompts.lock().unwrap().iter().map(|it| it.0.sampling.seed).collect();
    assert_eq!((seeds.len(), whole["choices"][2]["index"].as_u64()), (3, Some(2)));
    let usage = &whole["usage"];
    assert_eq!(usage["prompt_tokens"], single["prompt_tokens"]);
    assert_eq!(usage["completion_tokens"], 3 * single["completion_tokens"].as_u64().unwrap());

    let fields = json!({"n": 3, "stream": true, "stream_options": {"include_usage": true}});
    let mut chunks = events(&node.post(CHAT, &hello(CHAT, fields)).await.text);
    assert_eq!(chunks.pop().unwrap().1, "[DONE]");
    let mut chunks: Vec<Value> =
        chunks.iter().map(|it| serde_json::from_str(&it.1).unwrap()).collect();
    assert_eq!(&chunks.pop().unwrap()["usage"], usage);
    for index in 0..3 {
        let own = chunks.iter().map(|it| &it["choices"][0]).filter(|it| it["index"] == index);
        assert_eq!(
            own.filter_map(|it| it["delta"]["content"].as_str()).collect::<String>(),
            "one two"
        );
    }
    for n in [0, 129] {
        assert_eq!(node.post(CHAT, &hello(CHAT, json!({"n": n}))).await.status, 400);
    }
}
