//! Lines that change in every call.

use crate::cluster::{CHAT, Fake, MESSAGES, RESPONSES, say};
use crate::node::{Node, hello};
use frontend::{Limits, VolatileLines};
use serde_json::{Value, json};

fn counter(n: usize) -> String {
    format!("<total_tokens>{n} tokens left</total_tokens>")
}

fn said(role: &str, content: impl Into<Value>) -> Value {
    json!({"role": role, "content": content.into()})
}

/// A body for any dialect: `first`, an answer and another question.
fn opening_with(first: &Value) -> Value {
    let messages = json!([first, said("assistant", "ok"), said("user", "Go on. ".repeat(20))]);
    json!({"messages": messages, "input": messages})
}

/// K7.
#[tokio::test]
async fn a_running_counter_does_not_change_the_prompt() {
    let node = Node::saying("ok");
    let block = |text: &str| json!({"type": "text", "text": text});
    let openings = |n| {
        let line = counter(n);
        let reminder = format!("<system-reminder>\n{line}\n</system-reminder>");
        [
            said("system", format!("Rules\r\n  {line}\r\nMore")),
            said("system", format!("Rules{}", format!("\n\n{line}").repeat(n))),
            said("developer", [block("Rules"), block(&line), block("More")]),
            said("user", [block(&line), block("Rules")]),
            said("user", [block(&reminder), block("Rules")]),
            said("user", format!("{line}\nRules")),
            said("user", format!("Rules\n{line}")),
            said("user", format!("{line}\nRules\nToken usage: {n}/9; 8 remaining\nMore")),
            said("user", format!("{reminder}\nRules")),
            said("user", [block(&reminder.replace('\n', "")), block("Rules")]),
            said("system", format!("x-anthropic-billing-header: {}\nRules", "x".repeat(n * 2000))),
        ]
    };
    for path in [CHAT, MESSAGES, RESPONSES] {
        for (one, two) in openings(1).iter().zip(&openings(2)) {
            let text = node.text(path, &opening_with(one)).await;
            assert_eq!(text, node.text(path, &opening_with(two)).await);
            assert!(text.contains("Rules"), "{text}");
        }
        let only = hello(path, json!({"system": counter(1), "instructions": counter(1)}));
        assert_eq!(node.text(path, &only).await, "user\nhi\nassistant\n");
        let messages =
            json!([said("user", "q"), said("assistant", "a"), said("system", counter(1))]);
        let late = json!({"messages": messages, "input": messages});
        assert_eq!(node.text(path, &late).await, "user\nq\nassistant\na\nassistant\n");
    }
}

#[tokio::test]
async fn what_people_tools_and_the_model_wrote_is_kept() {
    let (node, line) = (Node::saying("ok"), counter(5));
    for message in [
        said("system", format!("Never print {line} yourself.")),
        said("user", format!("Explain:\n```\n{line}\n```")),
        said("user", line.clone()),
        said("tool", line.clone()),
        said("assistant", line.clone()),
    ] {
        let text = node.text(CHAT, &opening_with(&message)).await;
        assert!(text.contains(message["content"].as_str().unwrap()), "{text}");
    }
    let between = format!(
        "<system-reminder>a</system-reminder>\n{line}\n<system-reminder>b</system-reminder>"
    );
    let messages = [said("user", "q"), said("assistant", "a"), said("user", between.clone())];
    assert!(node.text(CHAT, &json!({"messages": messages})).await.contains(&between));
    for question in [format!("{line}\nExplain"), format!("Explain\n{line}")] {
        let text = node.text(CHAT, &json!({"messages": [said("user", question)]})).await;
        assert!(text.contains(&format!("Explain\n{line}")), "{text}");
    }
}

fn timed(time: &str) -> Value {
    opening_with(&said("system", format!("Rules\nThe time is {time} now\nMore")))
}

async fn why_miss(node: &Node) -> Value {
    node.serve(CHAT, &timed("10:01")).await;
    let (_, prompt) = node.serve(CHAT, &timed("10:02")).await;
    node.get(&format!("/v1/requests/{}/why-miss", prompt.id)).await.json()
}

/// K7.
#[tokio::test]
async fn why_miss_names_the_line_and_its_remedy_works() {
    let miss = why_miss(&Node::saying("ok")).await;
    assert_eq!(miss["first_divergence"]["earlier_line"], "The time is 10:01 now");
    let verdict = miss["verdict"].as_str().unwrap();
    assert!(verdict.contains("\"The time is 10:02 now\""), "{verdict}");
    assert!(verdict.contains("http.volatile_lines"), "{verdict}");

    let lines = VolatileLines::try_from(vec!["The time is *".to_owned()]).unwrap();
    let limits = Limits { volatile_lines: lines.clone(), ..Limits::default() };
    let node = Node::new(Fake::new(say("ok")), limits);
    let miss = why_miss(&node).await;
    assert_eq!(miss["first_divergence"], Value::Null);
    assert_eq!(miss["omitted_lines"], json!(["The time is 10:02 now"]));
    let (explained, _) = frontend::prompt_of(
        node.fake.clone(),
        timed("10:03"),
        lines,
        protocol::id::TenantId::local(),
    )
    .await
    .unwrap();
    assert_eq!(explained.tokens, node.serve(CHAT, &timed("10:04")).await.1.tokens);
}
