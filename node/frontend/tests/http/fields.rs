//! Every request field of the published APIs and of other servers acts, is refused, or is listed as rejected.

use crate::cluster::{CHAT, COMPLETIONS, Fake, MESSAGES, RESPONSES, posted, say};
use crate::node::{Node, hello};
use crate::sse::{events, response_body};
use crate::templates::switched;
use frontend::{Limits, Want};
use protocol::prompt::Prompt;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

const DIALECTS: [(char, &str); 4] =
    [('c', CHAT), ('t', COMPLETIONS), ('r', RESPONSES), ('m', MESSAGES)];
const PUBLISHED: &str = include_str!("../fields.txt");
/// A response object repeats these as the client's own data, not as settings.
const LABELS: [&str; 3] = ["metadata", "safety_identifier", "prompt_cache_key"];

/// A dialect's lines of a list: the field and its value.
fn samples(list: &str, dialect: char) -> impl Iterator<Item = (&str, &str)> {
    list.lines().filter(|line| !line.starts_with('#')).filter_map(move |line| {
        let (dialects, sample) = line.split_once(' ')?;
        sample.split_once(' ').filter(|_| dialects.contains(dialect))
    })
}

/// The fields in the first column of a table of the manual.
fn documented(heading: &str) -> BTreeSet<&'static str> {
    let manual = include_str!("../../../../docs/frontend.md");
    let section = manual.split_once(heading).unwrap().1.lines();
    let rows = section.take_while(|line| !line.starts_with('#'));
    let cells = rows.filter_map(|row| row.split('|').nth(1));
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect()
}

fn body(path: &str, field: &str, value: &str) -> Value {
    let tool =
        json!({"type": "function", "name": "w", "input_schema": {}, "function": {"name": "w"}});
    let mut body = hello(path, json!({"stream": true, "tools": [tool], "stop": "END"}));
    if path == MESSAGES {
        body["stop_sequences"] = json!([body["stop"].take()]);
    }
    let place = field.split('.').fold(&mut body, |place, key| match key.strip_suffix("[]") {
        Some(list) => &mut place[list][0],
        None => &mut place[key],
    });
    *place = serde_json::from_str(value).unwrap();
    body
}

#[derive(PartialEq, Debug)]
struct Observed {
    /// What a request does: its prompt, its wishes, its answer and the number of stored records.
    effect: (Prompt, Want, Value, usize),
    /// The settings that its response repeats.
    echo: Value,
}

/// Moves the names of rejected hints out of a part of a response.
fn take_rejected(value: &mut Value, names: &mut BTreeSet<String>) {
    let Some(object) = value.as_object_mut() else { return };
    if let Some(nvext) = object.get_mut("nvext").and_then(Value::as_object_mut) {
        let hints = nvext.remove("hints").unwrap_or_default();
        let rejected =
            hints.as_array().into_iter().flatten().filter(|it| it["outcome"] == "rejected");
        names.extend(rejected.map(|it| it["hint"].as_str().unwrap().to_owned()));
        if nvext.is_empty() {
            object.remove("nvext");
        }
    }
    object.values_mut().for_each(|inner| take_rejected(inner, names));
}

/// What a request does, and what its response lists as rejected.
async fn observe(path: &str, body: &Value) -> (Observed, BTreeSet<String>) {
    let call = r#"<tool_call>{"name": "w", "arguments": {}}</tool_call>"#;
    let text = format!("why</think>a b c<|im_start|>{call}{call} END d");
    let node = Node::new(Fake { model: switched(), ..Fake::new(say(&text)) }, Limits::default());
    // Something for `previous_response_id` to name.
    node.serve(RESPONSES, &json!({"input": "earlier"})).await;
    let reply = node.send(posted(path, body.to_string())).await;
    assert_eq!(reply.status, 200, "{path} {body}: {}", reply.text);
    let (prompt, want) = node.fake.prompts.lock().unwrap().pop().unwrap();
    let stored = node.fake.records.lock().unwrap().len();
    let is_stream = body["stream"] == true;
    let mut parts: Vec<Value> = match path {
        _ if !is_stream => vec![reply.json()],
        RESPONSES => vec![response_body(&reply.text)],
        _ => events(&reply.text).iter().filter_map(|it| serde_json::from_str(&it.1).ok()).collect(),
    };
    let mut rejected = BTreeSet::new();
    parts.iter_mut().for_each(|part| take_rejected(part, &mut rejected));
    if path != RESPONSES || !is_stream {
        return (
            Observed { effect: (prompt, want, parts.into(), stored), echo: Value::Null },
            rejected,
        );
    }
    let mut echo = parts.remove(0);
    let answer = json!([echo["output"].take(), echo["model"].take()]);
    LABELS.iter().chain(&["completed_at"]).for_each(|label| echo[label] = Value::Null);
    // What stands in for a grammar.
    echo["tools"].get_mut(0).and_then(Value::as_object_mut).map(|tool| tool.remove("format"));
    (Observed { effect: (prompt, want, answer, stored), echo }, rejected)
}

/// Sends every sample of a list. Returns the fields that act and those that do not.
async fn walk(list: &str) -> (BTreeSet<&str>, BTreeSet<&str>) {
    let (mut inert, mut acting, mut wrong) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
    for (dialect, path) in DIALECTS {
        let (plain, _) = observe(path, &body(path, "stream", "true")).await;
        let (unknown, rejected) = observe(path, &body(path, "unknown.field", "[1]")).await;
        assert!(unknown == plain && rejected.contains("unknown"), "{path}: {rejected:?}");
        for (field, value) in samples(list, dialect).filter(|it| !it.1.ends_with(" elsewhere")) {
            if let Some(value) = value.strip_suffix(" refused") {
                let reply = Node::saying("ok").post(path, &body(path, field, value)).await;
                assert!(reply.status == 400 && reply.text.contains(field), "{}", reply.text);
                continue;
            }
            let (seen, rejected) = observe(path, &body(path, field, value)).await;
            let acts = seen.effect != plain.effect;
            // These are done as asked: returned, or not stored.
            let is_done = field == "store"
                || path == RESPONSES && ["metadata", "safety_identifier"].contains(&field);
            if acts == rejected.contains(field) && !is_done {
                wrong.push(format!("{path} {field}: acts {acts}, rejected {rejected:?}"));
            }
            assert!(acts || seen.echo == plain.echo, "{path} repeats {field} without applying it");
            if acts { &mut acting } else { &mut inert }.insert(field);
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    (acting, inert)
}

#[tokio::test]
async fn every_published_field_acts_or_is_refused_or_is_listed() {
    let (acting, inert) = walk(PUBLISHED).await;
    assert_eq!(inert, documented("### Fields without effect"));
    assert_eq!(&inert & &acting, BTreeSet::from(["store"]), "fields that depend on the dialect");
}

#[tokio::test]
async fn every_field_of_other_servers_acts_as_documented_or_is_listed() {
    let list = include_str!("../server_fields.txt");
    let (mut acting, _) = walk(list).await;
    acting.extend(samples(list, 'c').filter(|it| it.1.ends_with(" elsewhere")).map(|it| it.0));
    assert_eq!(acting, documented("### Fields of other servers"));
}

#[tokio::test]
async fn other_spellings_act_like_the_usual_ones() {
    let call = json!({"name": "w", "arguments": "{}"});
    let history = |calls: Value| {
        let user = json!({"role": "user", "content": "Hi"});
        let result = json!({"role": "function", "name": "w", "content": "ok"});
        json!({"messages": [user, crate::node::with(&json!({"role": "assistant"}), calls), result]})
    };
    let off = json!({"reasoning_effort": "none"});
    for (path, usual, other) in [
        (MESSAGES, json!({"nvext": {"cache_salt": "a"}}), json!({"cache_salt": "a"})),
        (CHAT, off.clone(), json!({"reasoning_effort": "off"})),
        (CHAT, off, json!({"reasoning": {"enabled": false}})),
        (
            CHAT,
            history(json!({"tool_calls": [{"function": call}]})),
            history(json!({"function_call": call})),
        ),
    ] {
        let prompt = async |fields| observe(path, &hello(path, fields)).await.0.effect.0;
        assert_eq!(prompt(usual).await, prompt(other.clone()).await, "{other}");
    }
}

fn properties<'a>(spec: &'a Value, schema: &'a Value) -> BTreeMap<&'a String, &'a Value> {
    if let Some(reference) = schema["$ref"].as_str() {
        return properties(spec, spec.pointer(&reference[1..]).unwrap());
    }
    let parts = ["allOf", "anyOf", "oneOf"].into_iter().filter_map(|key| schema[key].as_array());
    let inherited = parts.flatten().flat_map(|part| properties(spec, part));
    inherited.chain(schema["properties"].as_object().into_iter().flatten()).collect()
}

/// `tests/outside/clients/anthropic_sdk.py` checks the same for Messages, from the SDK's types.
#[test]
fn every_published_field_has_a_sample() {
    let Some(folder) = skip::unless_shared("suites") else { return };
    let [openai, open] = ["openai-2.3.0.openapi.json.gz", "openresponses-2026-04-24.openapi.json"]
        .map(|name| std::fs::read(folder.join(name)).unwrap());
    let openai = std::io::read_to_string(flate2::read::GzDecoder::new(&openai[..])).unwrap();
    let openai: Value = serde_json::from_str(&openai).unwrap();
    let open: Value = serde_json::from_slice(&open).unwrap();
    for (dialect, spec, name) in [
        ('c', &openai, "CreateChatCompletionRequest"),
        ('t', &openai, "CreateCompletionRequest"),
        ('r', &openai, "CreateResponse"),
        ('r', &open, "CreateResponseBody"),
    ] {
        let sampled = |field: &str| samples(PUBLISHED, dialect).any(|(known, _)| known == field);
        let fields = properties(spec, &spec["components"]["schemas"][name]);
        assert!(!fields.is_empty(), "{name}");
        for (field, schema) in fields.into_iter().filter(|(field, _)| !sampled(field)) {
            let parts = properties(spec, schema);
            let all = parts.keys().all(|part| sampled(&format!("{field}.{part}")));
            assert!(all && !parts.is_empty(), "{name}.{field} is missing from fields.txt");
        }
    }
}
