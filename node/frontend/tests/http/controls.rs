//! Penalties, logit bias and log probabilities.

use crate::cluster::{CHAT, COMPLETIONS, Fake, RESPONSES, logprob, say, tiny};
use crate::node::{Node, hello, with};
use crate::sse::{events, response_body};
use frontend::Limits;
use protocol::controls::Controls;
use protocol::hash::Token;
use serde_json::{Value, json};

/// K4.
#[tokio::test]
async fn penalties_and_bias_reach_the_engine_clamped() {
    let fields = json!({
        "frequency_penalty": 2, "presence_penalty": -7, "repetition_penalty": 1.5,
        "logit_bias": {"9": -1000, "7": 1, "word": 1, "8": "x", "4000000": 1},
    });
    let expected = Controls {
        frequency_penalty: 2.0,
        presence_penalty: -2.0,
        repetition_penalty: Some(1.5),
        logit_bias: vec![(Token(7), 1.0), (Token(9), -100.0)],
        ..Controls::default()
    };
    for path in [CHAT, COMPLETIONS, RESPONSES] {
        let (_, prompt) = Node::saying("ok").serve(path, &hello(path, fields.clone())).await;
        assert_eq!(prompt.controls, expected, "{path}");
    }
}

#[tokio::test]
async fn neutral_and_mistyped_values_change_nothing() {
    for fields in [
        json!({"frequency_penalty": 0, "repetition_penalty": 1, "logit_bias": {"7": 0}}),
        json!({"frequency_penalty": "1", "presence_penalty": [], "repetition_penalty": -1}),
        json!({"logit_bias": [7, 1], "top_logprobs": "x", "presence_penalty": null}),
        json!({"reasoning_effort": 5, "chat_template_kwargs": "x"}),
    ] {
        for path in [CHAT, COMPLETIONS] {
            let (_, prompt) = Node::saying("ok").serve(path, &hello(path, fields.clone())).await;
            assert_eq!(prompt.controls, Controls::default(), "{fields}");
        }
    }
}

/// K4.
#[tokio::test]
async fn a_response_repeats_only_what_was_applied() {
    let body = json!({
        "input": "hi", "frequency_penalty": 0.3, "presence_penalty": 9, "top_logprobs": 99,
        "tools": [{"type": "web_search"}],
    });
    for (old, expected) in [(false, json!([0.3, 2.0, 20, []])), (true, json!([0.0, 0.0, 0, []]))] {
        let node =
            Node::new(Fake { without_controls: old, ..Fake::new(say("ok")) }, Limits::default());
        let whole = node.post(RESPONSES, &body).await.json();
        let rejected = whole["nvext"]["hints"].as_array().unwrap();
        assert_eq!(rejected.iter().any(|it| it["hint"] == "controls"), old);
        assert_eq!(whole["output"][0]["content"][0]["logprobs"] == json!([]), old);
        let stream = node.post(RESPONSES, &with(&body, json!({"stream": true}))).await;
        let stored = node.get(&format!("{RESPONSES}/{}", whole["id"].as_str().unwrap())).await;
        for response in [whole, response_body(&stream.text), stored.json()] {
            let fields = ["frequency_penalty", "presence_penalty", "top_logprobs", "tools"];
            assert_eq!(json!(fields.map(|field| &response[field])), expected);
        }
    }
}

/// The lists at `pointer` in the events of a stream, joined.
async fn streamed(node: &Node, path: &str, body: &Value, pointer: &str) -> Value {
    let reply = node.post(path, &with(body, json!({"stream": true}))).await;
    let events = events(&reply.text).into_iter().filter(|(name, _)| !name.ends_with(".done"));
    let list = |(_, data): (_, String)| {
        serde_json::from_str::<Value>(&data).ok()?.pointer(pointer)?.as_array().cloned()
    };
    events.filter_map(list).flatten().collect()
}

#[tokio::test]
async fn log_probabilities_cover_exactly_the_text() {
    let call = r#"<tool_call>{"name": "w", "arguments": {}}</tool_call>"#;
    for (said, text) in [
        ("a 🦀 << é".to_owned(), "a 🦀 << é"),
        ("<think>\nt t\n</think>\n\nt".to_owned(), "t"),
        (format!("name{call}"), "name"),
        (format!("{call}name"), "name"),
        (call.to_owned(), ""),
        ("1#2#!3".to_owned(), "1#2"),
    ] {
        let node = Node::saying(&said);
        let tools = json!([{"type": "function", "function": {"name": "w"}}]);
        let fields = json!({"logprobs": true, "top_logprobs": 2, "tools": tools, "stop": "#!"});
        let body = hello(CHAT, fields);
        let choice = &node.post(CHAT, &body).await.json()["choices"][0];
        assert_eq!(choice["message"]["content"].as_str().unwrap_or_default(), text);
        let entries = &choice["logprobs"]["content"];
        assert_eq!(&streamed(&node, CHAT, &body, "/choices/0/logprobs/content").await, entries);
        let entries = entries.as_array().unwrap();
        let bytes = entries.iter().flat_map(|entry| entry["bytes"].as_array().unwrap().clone());
        assert_eq!(bytes.collect::<Value>(), json!(text.as_bytes()), "{said}");
        for (entry, token) in entries.iter().zip(tiny().tokenizer().encode(text, false)) {
            assert_eq!(entry["logprob"], logprob(token));
            assert_eq!(entry["top_logprobs"][0]["token"], entry["token"]);
            assert_eq!(entry["top_logprobs"][1]["logprob"], -9999.0);
        }
    }
}

#[tokio::test]
async fn each_dialect_has_its_form_of_log_probabilities() {
    let node = Node::saying("1#2");
    let chat = node.post(CHAT, &hello(CHAT, json!({"logprobs": true}))).await.json();
    let entries = &chat["choices"][0]["logprobs"]["content"];

    let body = json!({"input": "hi", "include": ["message.output_text.logprobs"]});
    let whole = node.post(RESPONSES, &body).await.json();
    assert_eq!(&whole["output"][0]["content"][0]["logprobs"], entries);
    assert_eq!(&streamed(&node, RESPONSES, &body, "/logprobs").await, entries);

    let body = json!({"prompt": "hi", "logprobs": 0});
    let [a, b, c] = [0, 1, 2].map(|i| &entries[i]["logprob"]);
    let expected = json!({
        "tokens": ["1", "#", "2"], "token_logprobs": [a, b, c], "text_offset": [0, 1, 2],
        "top_logprobs": [{"1": a}, {"#": b}, {"2": c}],
    });
    assert_eq!(node.post(COMPLETIONS, &body).await.json()["choices"][0]["logprobs"], expected);
    for (name, column) in expected.as_object().unwrap() {
        let pointer = format!("/choices/0/logprobs/{name}");
        assert_eq!(&streamed(&node, COMPLETIONS, &body, &pointer).await, column);
    }
}
