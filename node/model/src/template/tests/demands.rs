//! Small templates of our own with the habits of published ones: no conversation gets stuck on them.

use super::published::History;
use super::template;
use crate::template::{ChatTemplate, sources};

const TOOLS: &str = "{{ tools | tojson if tools }}";
const CALLS: &str = "{% for c in m.tool_calls %}<{{ c.function.name }} {{ c.function.arguments | tojson }}>{% endfor %}";

/// `head`, then `turn` for each message `m`.
fn source(head: &str, turn: &str) -> String {
    [head, "{% for m in messages %}[{{ m.role }}]", turn, "{% endfor %}"].concat()
}

/// Refuses a message `m` under this condition.
fn refusing(condition: &str) -> ChatTemplate {
    let turn = ["{{ raise_exception('no') if ", condition, " }}{{ m.content }}", CALLS].concat();
    template(&source(TOOLS, &turn))
}

/// No history fails or loses a word, and the prompt of the named one holds `part`.
#[track_caller]
fn check(template: &ChatTemplate, name: &str, part: &str) {
    for history in History::all() {
        let text = history.prompt(template).unwrap_or_else(|e| panic!("{}: {e}", history.name));
        assert!(history.lost(&text).is_empty(), "{}: {text}", history.name);
    }
    let text = History::named(name).prompt(template).unwrap();
    assert!(text.contains(part), "{text}");
}

/// M1.
#[test]
fn two_calls_are_split_for_a_template_that_refuses_them() {
    let split = "\"keep3\"}>[tool]keep5\n\"line\"[assistant]<find";
    check(&refusing("m.tool_calls | length > 1"), "two-calls", split);
}

#[test]
fn turns_are_joined_where_roles_must_alternate() {
    let template = refusing("m.role != loop.cycle('user', 'assistant')");
    check(&template, "agent", "keep6</tool_response>\n\n<system>Be kind, keep8.</system>\n\nSure");
}

#[test]
fn an_answer_is_put_between_a_result_and_the_user() {
    let condition = "not loop.first and (m.role == 'system' or m.role == 'user' and loop.previtem.role == 'tool')";
    check(&refusing(condition), "agent", "keep6[assistant]OK.[user]");
}

#[test]
fn messages_get_the_form_that_the_template_demands() {
    let empty = refusing("m.role == 'assistant' and not m.content and not m.tool_calls");
    check(&empty, "empty-answer", "\n[user]Sure");
    check(&refusing("m.role == 'assistant' and m.reasoning_content is undefined"), "call", "<read");
    let objects = refusing("m.tool_calls and m.tool_calls[0].function.arguments is string");
    check(&objects, "broken-arguments", r#"<read {"arguments": "{\"path"#);
    check(&template(&source("", "{{ m.content[0].text }}")), "turns", "[assistant]It is");
}

#[test]
fn calls_survive_a_template_that_shows_text_or_calls() {
    let turn =
        ["{% if m.content is none %}", CALLS, "{% else %}{{ m.content }}{% endif %}"].concat();
    check(&template(&source("", &turn)), "text-and-call", "One moment.\n<tool_call>");
    check(&template(&source(TOOLS, &turn)), "text-and-call", "[assistant]<read");
}

#[test]
fn the_system_message_survives_a_tool_result() {
    let turn = "{{ messages[0].content if loop.last and m.role == 'user' and messages[0].role == 'system' }}\
        {{ m.content if m.role != 'system' }}";
    let template = template(&source(TOOLS, &[turn, CALLS].concat()));
    check(&template, "call", "[user]Be brief, keep1.\n\n  What");
}

#[test]
fn results_find_their_calls_by_id() {
    let turn = "{% for a in messages if m.role == 'tool' %}{% for c in a.tool_calls if c.id == m.tool_call_id %}\
        {{ c.function.name }}:{% endfor %}{% endfor %}{{ m.content }}";
    check(&template(&source(TOOLS, &[turn, CALLS].concat())), "two-calls", "[tool]find:keep6");
}

#[test]
fn optional_fields_of_tools_may_be_absent() {
    let head = "{% for t in tools or [] %}{{ t.function.name + t.function.description }}(\
        {% for name, p in t.function.parameters.properties.items() %}\
        {{ name + p.description + ':' + p.get('type', '') }} {% endfor %}){% endfor %}";
    let template = template(&source(head, "{{ m.content }}"));
    check(&template, "bare-tools", "keep0()now()read(path: list:array )");
    check(&template, "rich-tool", "The ratio:number");
}

/// M5.
#[test]
fn each_named_template_is_used_as_far_as_it_goes() {
    let head = [TOOLS, "{{ 1 + none if tools[0].function.name == 'edit' }}"].concat();
    let tool_use = source(&head, &["{{ m.content }}", CALLS].concat());
    let template = template(&sources::joined(&source("", "{{ m.content }}"), &tool_use));
    check(&template, "call", "[assistant]<read");
    check(&template, "call-without-tools", "[assistant]<tool_call>");
    check(&template, "rich-tool", "[system]# Tools");
}

/// The frontend relies on the refusal to find the values that a template accepts.
#[test]
fn variables_reach_the_template_and_may_be_refused() {
    let template = template("{{ raise_exception('no') if reasoning_effort }}{{ enable_thinking }}");
    assert_eq!(History::named("thinking-off").prompt(&template).unwrap(), "False");
    assert!(History::named("thinking-on").prompt(&template).is_err());
}
