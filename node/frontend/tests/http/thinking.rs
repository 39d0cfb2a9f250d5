//! The thinking switch, the reasoning effort and other template variables.

use crate::cluster::{CHAT, Fake, MESSAGES, RESPONSES, say};
use crate::node::{Node, hello};
use crate::templates::{switched, variant};
use frontend::Limits;
use protocol::constraint::Lead;
use serde_json::{Value, json};

fn node() -> Node {
    Node::new(Fake { model: switched(), ..Fake::new(say("ok")) }, Limits::default())
}

/// K3.
#[tokio::test]
async fn every_dialect_switches_thinking_off() {
    let node = node();
    let kwargs = json!({"chat_template_kwargs": {"enable_thinking": false}});
    for (path, count, answer, fields) in [
        (CHAT, "/tokenize", "/choices/0/message/content", json!({"reasoning_effort": "none"})),
        (
            RESPONSES,
            "/v1/responses/input_tokens",
            "/output/0/content/0/text",
            json!({"reasoning": {"effort": "none"}}),
        ),
        (
            MESSAGES,
            "/v1/messages/count_tokens",
            "/content/0/text",
            json!({"thinking": {"type": "disabled"}}),
        ),
    ] {
        assert!(node.text(path, &hello(path, json!({}))).await.ends_with("<think>\n"));
        for body in [hello(path, fields), hello(path, kwargs.clone())] {
            assert!(node.text(path, &body).await.ends_with("</think>\n\n"), "{body}");
            let (reply, prompt) = node.serve(path, &body).await;
            assert_eq!(reply.json().pointer(answer), Some(&json!("ok")), "text, not reasoning");
            let counted = node.post(count, &body).await.json();
            assert_eq!(
                counted.get("count").unwrap_or(&counted["input_tokens"]),
                prompt.tokens.len()
            );
        }
    }
}

#[tokio::test]
async fn without_thinking_a_format_applies_from_the_first_token() {
    let fields = json!({"reasoning_effort": "none", "response_format": {"type": "json_object"}});
    let (_, prompt) = node().serve(CHAT, &hello(CHAT, fields)).await;
    assert_eq!(prompt.constraint.unwrap().lead, Lead::None);
}

/// K3.
#[tokio::test]
async fn the_nearest_effort_that_the_template_accepts_is_applied_and_repeated() {
    for (asked, applied) in
        [("low", "low"), ("minimal", "low"), ("medium", "high"), ("max", "high")]
    {
        let body = json!({"input": "hi", "reasoning": {"effort": asked}});
        assert!(node().text(RESPONSES, &body).await.starts_with(&format!("effort {applied}")));
        assert_eq!(node().post(RESPONSES, &body).await.json()["reasoning"]["effort"], applied);
        let ignored = Node::saying("ok").post(RESPONSES, &body).await.json();
        assert_eq!(ignored["reasoning"]["effort"], Value::Null);
    }
}

/// K3.
#[tokio::test]
async fn the_callers_variables_win_unless_they_break_the_template() {
    let kwargs =
        json!({"mood": "calm", "enable_thinking": true, "reasoning_effort": 5, "messages": []});
    let body = hello(CHAT, json!({"reasoning_effort": "none", "chat_template_kwargs": kwargs}));
    assert_eq!(node().text(CHAT, &body).await, "effort low calm user\nhi\nassistant\n<think>\n");
}

#[tokio::test]
async fn templates_get_the_variables_under_their_own_names() {
    let thinking = json!({"type": "enabled", "budget_tokens": 1024});
    let body = hello(MESSAGES, json!({"thinking": thinking, "output_config": {"effort": "low"}}));
    for (expression, value) in [
        ("'on' if thinking else 'off'", "on"),
        ("thinking_mode", "enabled"),
        ("thinking_budget", "1024"),
        ("thinking_effort", "low"),
        ("reasoning_strength", "low"),
    ] {
        let model = variant(&["{{ messages[0].content }} {{ ", expression, " }}"].concat(), &[]);
        let node = Node::new(Fake { model, ..Fake::new(say("ok")) }, Limits::default());
        assert_eq!(node.text(MESSAGES, &body).await, format!("hi {value}"));
    }
}

#[tokio::test]
async fn a_speculative_prefill_keeps_the_variables_and_drops_the_controls() {
    let (node, nvext) = (node(), json!({"agent_hints": {"speculative_prefill": true}}));
    let fields = json!({"reasoning_effort": "low", "logprobs": true, "nvext": nvext});
    node.post(CHAT, &hello(CHAT, fields)).await;
    node.fake.came.acquire_many(2).await.unwrap().forget();
    let (ahead, _) = node.fake.prompts.lock().unwrap().pop().unwrap();
    assert!(switched().tokenizer().decode(&ahead.tokens).starts_with("effort low"));
    assert_eq!(ahead.controls.logprobs, None);
}

#[tokio::test]
async fn a_level_is_not_repeated_if_the_template_only_switches() {
    let model = variant("{{ messages[0].content }} {{ reasoning_effort == 'none' }}", &[]);
    let node = Node::new(Fake { model, ..Fake::new(say("ok")) }, Limits::default());
    for (asked, applied) in [("none", json!("none")), ("high", Value::Null)] {
        let body = json!({"input": "hi", "reasoning": {"effort": asked}});
        assert_eq!(node.post(RESPONSES, &body).await.json()["reasoning"]["effort"], applied);
    }
}

#[tokio::test]
async fn the_switch_works_on_templates_that_know_only_efforts() {
    for thinks in [
        "reasoning_effort != 'none'",
        "reasoning_effort not in ['low', 'minimal']",
        "reasoning_effort | default('no_think') != 'no_think'",
    ] {
        let source = ["{{ messages[0].content }} {{ 'adaptive' if ", thinks, " else 'disabled' }}"];
        let model = variant(&source.concat(), &[]);
        let node = Node::new(Fake { model, ..Fake::new(say("ok")) }, Limits::default());
        for (kind, effort) in [("disabled", Some("high")), ("disabled", None), ("adaptive", None)] {
            let fields = json!({"thinking": {"type": kind}, "output_config": {"effort": effort}});
            assert_eq!(
                node.text(MESSAGES, &hello(MESSAGES, fields)).await,
                format!("hi {kind}"),
                "{thinks}"
            );
        }
    }
}

#[tokio::test]
async fn a_switch_that_only_counts_with_tools_is_found() {
    let source = "{% for m in messages %}{{ m | tojson }}{% endfor %}\
        {% if tools %}{{ tools | tojson }} thinks: {{ enable_thinking }}{% endif %}";
    let node =
        Node::new(Fake { model: variant(source, &[]), ..Fake::new(say("ok")) }, Limits::default());
    let fields = json!({"reasoning": {"effort": "none"}, "tools": [{"type": "function", "function": {"name": "w"}}]});
    assert!(node.text(CHAT, &hello(CHAT, fields)).await.ends_with("thinks: False"));
}
