//! Tool search, deferred tools, and the other newer content of Messages and Responses.

use crate::cluster::{MESSAGES, RESPONSES};
use crate::node::{Node, hello, with};
use crate::sse::response_body;
use protocol::constraint::Form;
use serde_json::{Value, json};

const CALL: &str = "<tool_call><function=late><parameter=id>7</parameter></function></tool_call>";

/// A tool that both dialects can read.
fn tool(name: &str, deferred: bool) -> Value {
    let schema = json!({"type": "object", "properties": {"id": {"type": "string"}}});
    json!({
        "type": "function", "name": name, "description": format!("About {name}"),
        "input_schema": schema, "parameters": schema, "defer_loading": deferred,
    })
}

fn tools() -> Value {
    json!({"tools": [tool("find", false), tool("late", true)]})
}

/// A Messages conversation that ends with this tool result.
fn after(result: Value) -> Value {
    let messages = json!([
        {"role": "user", "content": "hi"},
        {"role": "assistant", "content": [{"type": "tool_use", "id": "t", "name": "find"}]},
        {"role": "user", "content": [
            {"type": "tool_result", "tool_use_id": "t", "content": result},
        ]},
    ]);
    with(&json!({"messages": messages}), tools())
}

fn reference(name: &str) -> Value {
    json!({"type": "tool_reference", "tool_name": name})
}

/// The tools that a required call may use.
async fn callable(node: &Node, path: &str, body: &Value) -> Vec<String> {
    let choice = if path == MESSAGES { json!({"type": "any"}) } else { json!("required") };
    let (_, prompt) = node.serve(path, &with(body, json!({"tool_choice": choice}))).await;
    let Form::Calls(calls) = prompt.constraint.unwrap().form else { panic!("no call") };
    calls.tools.into_iter().map(|tool| tool.name).collect()
}

/// K1.
#[tokio::test]
async fn a_referenced_tool_is_written_in_place_once_and_can_be_called() {
    let node = Node::saying(CALL);
    let first =
        node.text(MESSAGES, &hello(MESSAGES, json!({"tools": [tool("find", false)]}))).await;
    let body = after(json!([reference("late"), reference("late"), reference("gone")]));
    let text = node.text(MESSAGES, &body).await;
    assert_eq!(text.strip_prefix(&first).unwrap().matches("About late").count(), 1);
    assert!(text.contains("gone is not available"), "{text}");
    let (reply, prompt) = node.serve(MESSAGES, &body).await;
    assert_eq!(reply.json()["content"][0]["input"], json!({"id": "7"}), "typed by its schema");
    let counted = node.post("/v1/messages/count_tokens", &body).await.json();
    assert_eq!(counted["input_tokens"], prompt.tokens.len());
    assert_eq!(callable(&node, MESSAGES, &body).await, ["find", "late"]);
}

/// K2.
#[tokio::test]
async fn a_deferred_tool_is_hidden_unless_it_is_chosen_or_cannot_be_found() {
    let node = Node::saying("ok");
    for (path, kind, hosted) in
        [(MESSAGES, "tool", "tool_search_tool_bm25"), (RESPONSES, "function", "tool_search")]
    {
        let mut body = hello(path, tools());
        let text = node.text(path, &body).await;
        assert!(!text.contains("late"), "{text}");
        assert_eq!(callable(&node, path, &body).await, ["find"]);
        let chosen = with(&body, json!({"tool_choice": {"type": kind, "name": "late"}}));
        let head = text.strip_suffix("assistant\n").unwrap();
        assert!(node.text(path, &chosen).await.strip_prefix(head).unwrap().contains("About late"));
        body["tools"][0] = json!({"type": hosted});
        assert!(node.text(path, &body).await.contains("About late"));
    }
}

#[tokio::test]
async fn a_cached_history_gets_the_definitions_of_the_current_request() {
    let node = Node::saying("ok");
    // Only large bodies are cached.
    let large = |result| with(&after(result), json!({"padding": " ".repeat(20_000)}));
    let mut body = large(json!([reference("late")]));
    node.serve(MESSAGES, &body).await;
    body["tools"][1]["description"] = "Changed".into();
    for body in [body, large(json!("no reference"))] {
        assert_eq!(
            node.text(MESSAGES, &body).await,
            Node::saying("ok").text(MESSAGES, &body).await
        );
    }
}

#[tokio::test]
async fn tools_are_added_and_removed_within_a_conversation() {
    let node = Node::saying(&CALL.replace("late", "find"));
    let (user, new) = (json!({"role": "user", "content": "hi"}), tool("new", false));
    let messages = json!({"messages": [user, {"role": "system", "content": [
        {"type": "tool_addition", "tool": {"type": "tool_reference", "name": "late"}},
        {"type": "tool_addition", "tool": {"type": "tool_definition", "definition": new}},
        {"type": "tool_removal", "tool": {"type": "tool_reference", "name": "find"}},
    ]}]});
    let late = json!({"reference": {"type": "function", "name": "late"}});
    let update = |tools| json!({"type": "configuration_update", "tools": tools});
    let added = json!({"input": [
        user, {"type": "additional_tools", "role": "developer", "tools": [new]},
        update(json!({"add": [late], "remove": [{"type": "function", "name": "find"}]})),
    ]});
    let replaced =
        json!({"input": [user, update(json!({"replace": [late, {"definition": new}]}))]});
    for (path, body) in [(MESSAGES, messages), (RESPONSES, added), (RESPONSES, replaced)] {
        let (first, body) = (node.text(path, &hello(path, tools())).await, with(&body, tools()));
        let text = node.text(path, &body).await;
        let rest = text.strip_prefix(first.strip_suffix("assistant\n").unwrap()).unwrap();
        assert!(rest.contains("About late") && rest.contains("About new"), "{rest}");
        assert_eq!(callable(&node, path, &body).await, ["late", "new"]);
        assert!(node.post(path, &body).await.text.contains("<function=find>"), "text, not a call");
    }
}

#[tokio::test]
async fn a_responses_client_runs_the_tool_search() {
    let search = r#"<tool_call>{"name": "tool_search", "arguments": {"q": "x"}}</tool_call>"#;
    let node = Node::saying(&format!("{search}{CALL}"));
    let tools = json!([{"type": "tool_search", "execution": "client"}]);
    let body = json!({"input": "hi", "tools": tools, "stream": true});
    let response = response_body(&node.post(RESPONSES, &body).await.text);
    let call = &response["output"][0];
    assert_eq!(call["type"], "tool_search_call");
    assert_eq!(call["arguments"], json!({"q": "x"}));
    let next = json!({"tools": tools, "previous_response_id": response["id"], "input": [{
        "type": "tool_search_output", "execution": "client", "call_id": call["call_id"],
        "tools": [{"type": "namespace", "name": "n", "tools": [tool("late", true)]}],
    }]});
    let (first, text) = (node.text(RESPONSES, &body).await, node.text(RESPONSES, &next).await);
    assert!(text.strip_prefix(&(first + search)).unwrap().contains("About late"));
    let call = &node.post(RESPONSES, &next).await.json()["output"][1];
    assert_eq!([&call["namespace"], &call["arguments"]], ["n", r#"{"id":"7"}"#]);
}

/// Where a block stands, what the prompt shows of it, and the block.
const BLOCKS: &str = r#"
user | T/U/X | {"type": "search_result", "source": "U", "title": "T", "content": [{"type": "text", "text": "X"}]}
user | T/C/X | {"type": "document", "title": "T", "context": "C", "source": {"type": "text", "data": "X"}}
user | X | {"type": "document", "source": {"type": "content", "content": [{"type": "text", "text": "X"}]}}
user | X | {"type": "document", "source": {"type": "content", "content": "X"}}
user | [container_upload | {"type": "container_upload", "file_id": "f"}
user | | {"type": "mcp_tool_result", "tool_use_id": "m", "content": "x"}
result | [document | {"type": "document", "source": {"type": "base64", "data": "AA=="}}
result | [browser_state | {"type": "browser_state", "tabs": []}
assistant | X | {"type": "compaction", "content": "X"}
assistant | About late | {"type": "compaction", "content": null, "tool_changes": [{"type": "tool_addition", "tool": {"type": "tool_reference", "name": "late"}}]}
assistant | About late | {"type": "tool_search_tool_result", "content": {"type": "tool_search_tool_search_result", "tool_references": [{"type": "tool_reference", "tool_name": "late"}]}}
assistant | | {"type": "web_search_tool_result", "content": {"type": "web_search_tool_result_error", "error_code": "unavailable"}}
assistant | | {"type": "web_fetch_tool_result", "content": {"type": "web_fetch_result", "content": {"type": "document", "source": {"type": "url"}}}}
assistant | | {"type": "bash_code_execution_tool_result", "content": {"type": "bash_code_execution_result", "content": [], "stdout": "x"}}
assistant | | {"type": "mcp_tool_listing", "mcp_server_name": "s", "tools": []}
assistant | | {"type": "fallback", "to": {"model": "m"}}
item | 2026-01-01 | {"type": "current_time_reminder", "current_time": "2026-01-01T00:00:00Z"}
item | [compaction | {"type": "compaction", "encrypted_content": "x"}
item | [input_file | {"type": "function_call_output", "output": [{"type": "input_file"}]}
item | found_tool | {"type": "tool_search_output", "execution": "server", "tools": [{"type": "function", "name": "found_tool"}]}
item | | {"type": "tool_search_call", "execution": "server", "arguments": {}}
item | | {"type": "computer_call_output", "output": {"type": "computer_screenshot"}}
item | | {"type": "mcp_list_tools", "tools": []}
item | | {"type": "mcp_approval_response", "approve": true}
item | | {"type": "program_output", "result": "x"}
item | | {"type": "reasoning_deadline", "deadline": "2026-01-01T00:00:00Z"}
"#;

fn blocks() -> impl Iterator<Item = (&'static str, String, Value)> {
    BLOCKS.trim().lines().map(|row| {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        (cells[0], cells[1].replace('/', "\n"), serde_json::from_str(cells[2]).unwrap())
    })
}

fn holding(place: &str, blocks: &[Value]) -> (&'static str, Value) {
    let user = json!({"role": "user", "content": "hi"});
    match place {
        "item" => (RESPONSES, json!({"input": ([&[user], blocks].concat())})),
        "result" => (MESSAGES, after(blocks.into())),
        role => {
            let messages = json!([user, {"role": role, "content": blocks}, user]);
            (MESSAGES, with(&tools(), json!({"messages": messages})))
        }
    }
}

#[tokio::test]
async fn newer_blocks_and_items_are_shown_or_skipped() {
    let node = Node::saying("ok");
    for (place, shown, block) in blocks() {
        let (path, body) = holding(place, &[block]);
        let text = node.text(path, &body).await;
        let without = node.text(path, &holding(place, &[]).1).await;
        assert!(text.contains(&shown) && (text == without) == shown.is_empty(), "{body}: {text}");
    }
}

#[tokio::test]
async fn any_block_in_any_place_with_any_field_mistyped_is_served_or_refused() {
    let node = Node::saying("ok");
    for (_, _, block) in blocks() {
        for key in block.as_object().unwrap().keys() {
            for odd in [json!(null), json!(5), json!([{}])] {
                for place in ["assistant", "result", "item"] {
                    let (path, body) = holding(place, &[with(&block, json!({key: odd}))]);
                    let status = node.post(path, &body).await.status;
                    assert!(status == 200 || status == 400, "{status}: {body}");
                }
            }
        }
    }
}

#[tokio::test]
async fn the_first_loaded_tool_brings_the_call_syntax() {
    let added = json!({"type": "additional_tools", "tools": [{"type": "function", "name": "w"}]});
    let body = json!({"input": [{"role": "user", "content": "q"}, added]});
    assert!(Node::saying("ok").text(RESPONSES, &body).await.contains("\"arguments\""));
}

#[tokio::test]
async fn a_response_with_many_deferred_tools_is_stored() {
    let tool = |n| {
        json!({
            "type": "function", "name": format!("t{n}"), "description": "x".repeat(4000), "defer_loading": true,
        })
    };
    let body = json!({"input": "q", "tools": (0..600).map(tool).collect::<Vec<_>>()});
    assert_eq!(Node::saying("ok").post(RESPONSES, &body).await.json()["store"], true);
}
